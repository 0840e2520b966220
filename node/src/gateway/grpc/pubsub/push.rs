//! `PubSub.Push`: one message, whose outcome is the status of the call.

use broky_proto::error::{Cause, RETRY_KEY_REUSED_REASON, Refusal};
use broky_proto::id::{ProducerId, Sequence};
use broky_proto::pubsub_v1::{PushRequest, PushResponse};
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use super::status_of;
use crate::gateway::retry_key::{Kind, Numbers, RetryKey};
use crate::gateway::trace::add_trace;
use crate::worker::{PushTurn, Session};

const RETRY_KEY_BYTES_MAX: usize = 256;

pub(super) async fn push(
    turn: &PushTurn,
    request: PushRequest,
    trace: &[(String, Bytes)],
) -> Result<PushResponse, Status> {
    let has_key = !request.retry_key.is_empty();
    if has_key {
        accept_key(turn.session(), &request.retry_key, request.encoded_len()).await?;
    }
    let (encoded, other_form) = encode(turn.session(), request, trace);
    let mut response = turn.push(encoded, other_form).await.map_err(|refusal| status_of(&refusal))?;
    let Some(outcome) = response.outcomes.pop() else { unreachable!("a message has an outcome") };
    answer(outcome, has_key)
}

/// The encoded request, and the numbers that an earlier attempt may have had.
fn encode(session: &Session, request: PushRequest, trace: &[(String, Bytes)]) -> (Bytes, Option<Numbers>) {
    let (mut message, retry_key) = message_of(request);
    let numbers = (!retry_key.is_empty()).then(|| {
        let mut retry_key = RetryKey::new(session, Kind::Message(&message), retry_key.as_bytes());
        retry_key.add_message(&message);
        retry_key.numbers()
    });
    let ((ProducerId(producer_id), Sequence(sequence)), other_form) = numbers.unwrap_or_default();
    add_trace(&mut message, trace, session.topology().borrow().message_bytes_max as usize);
    let request = v1::PushRequest { messages: vec![message], producer_id, sequence, ..v1::PushRequest::default() };
    (request.encode_to_vec().into(), other_form)
}

/// The message, and its retry key.
pub(super) fn message_of(request: PushRequest) -> (v1::Message, String) {
    let PushRequest { key, payload, retry_key, key_partition, headers, retain, ttl_ms } = request;
    let (key, key_partition) = (key.into(), key_partition.into());
    (v1::Message { key, key_partition, payload, headers, retain, ttl_ms, ..v1::Message::default() }, retry_key)
}

/// Checks a retry key, and waits until the cluster can take it.
pub(super) async fn accept_key(session: &Session, retry_key: &str, request_bytes: usize) -> Result<(), Status> {
    if retry_key.len() > RETRY_KEY_BYTES_MAX {
        let reason = format!("the retry_key has {} bytes; the limit is {RETRY_KEY_BYTES_MAX}", retry_key.len());
        return Err(status_of(&Refusal::new(ErrorCode::LimitExceeded, reason)));
    }
    session.await_retry_keys(request_bytes).await.map_err(|refusal| status_of(&refusal))
}

/// Refuses a write without a retry key that gRPC repeats by itself. The caller never learns of that repeat.
pub(super) fn check_repeat(is_repeat: bool, retry_key: &str) -> Result<(), Status> {
    if is_repeat && retry_key.is_empty() {
        return Err(Status::unknown(
            "gRPC has repeated this call, and an earlier attempt may be stored; with a retry_key, a repeat is safe",
        ));
    }
    Ok(())
}

pub(super) fn retry_key_reused() -> Refusal {
    Refusal::new(ErrorCode::SequenceTooLow, RETRY_KEY_REUSED_REASON).with_cause(Cause::RetryKeyReused)
}

fn answer(outcome: v1::Outcome, has_key: bool) -> Result<PushResponse, Status> {
    let code = outcome.code();
    match outcome.kind() {
        OutcomeKind::Committed => Ok(PushResponse { duplicate: outcome.duplicate }),
        OutcomeKind::Rejected if code == ErrorCode::SequenceTooLow => Err(status_of(&retry_key_reused())),
        OutcomeKind::Rejected => Err(status_of(&Refusal::of_outcome(&outcome))),
        OutcomeKind::Unknown | OutcomeKind::Unspecified if has_key => {
            Err(Status::unavailable(format!("{}; repeat the push with the same retry_key", outcome.reason)))
        }
        OutcomeKind::Unknown | OutcomeKind::Unspecified => {
            Err(Status::unknown(format!("{}; the message may be stored, and has no retry_key", outcome.reason)))
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn unknown_outcome_invites_a_retry_only_with_a_key() {
        let unknown = v1::Outcome { kind: OutcomeKind::Unknown.into(), ..v1::Outcome::default() };
        let codes = [true, false].map(|has_key| answer(unknown.clone(), has_key).unwrap_err().code());
        assert_eq!(codes, [Code::Unavailable, Code::Unknown]);
    }
}

//! `PubSub.Push`: one message, whose outcome is the status of the call.

use broky_proto::error::{RETRY_KEY_REUSED_REASON, Refusal};
use broky_proto::id::Sequence;
use broky_proto::pubsub_v1::{PushRequest, PushResponse};
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use broky_ring::level::Level;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use super::status_of;
use crate::gateway::retry_key::producer_of;
use crate::gateway::trace::add_trace;
use crate::worker::{PushTurn, Session};

const RETRY_KEY_BYTES_MAX: usize = 256;

pub(super) async fn push(
    turn: &PushTurn,
    request: PushRequest,
    trace: &[(String, Bytes)],
) -> Result<PushResponse, Status> {
    let has_key = !request.retry_key.is_empty();
    let encoded = encode(turn.session(), request, trace).map_err(|refusal| status_of(&refusal))?;
    if has_key {
        turn.await_retry_keys(encoded.len()).await.map_err(|refusal| status_of(&refusal))?;
    }
    let mut response = turn.push(encoded).await.map_err(|refusal| status_of(&refusal))?;
    let Some(outcome) = response.outcomes.pop() else { unreachable!("a message has an outcome") };
    answer(outcome, has_key)
}

fn encode(session: &Session, request: PushRequest, trace: &[(String, Bytes)]) -> Result<Bytes, Refusal> {
    let (mut message, retry_key) = message_of(request);
    let mut request = v1::PushRequest::default();
    if !retry_key.is_empty() {
        check_key(&retry_key)?;
        (request.producer_id, request.sequence) = numbers(session.user_name(), &retry_key, &message);
        // The subjects of a table share these numbers while a node of 0.6.0 runs. With the epoch, a leader finds either form.
        request.producer_epoch = session.subject_hash();
        if request.producer_epoch != 0 && session.has_level(Level::PUBSUB) {
            request.producer_id ^= u64::from(request.producer_epoch);
        }
    }
    add_trace(&mut message, trace, session.topology().borrow().message_bytes_max as usize);
    request.messages.push(message);
    Ok(request.encode_to_vec().into())
}

/// The message, and its retry key.
pub(super) fn message_of(request: PushRequest) -> (v1::Message, String) {
    let PushRequest { key, payload, retry_key, key_partition, headers, retain, ttl_ms } = request;
    let (key, key_partition) = (key.into(), key_partition.into());
    (v1::Message { key, key_partition, payload, headers, retain, ttl_ms, ..v1::Message::default() }, retry_key)
}

pub(super) fn check_key(retry_key: &str) -> Result<(), Refusal> {
    if retry_key.len() > RETRY_KEY_BYTES_MAX {
        let reason = format!("the retry_key has {} bytes; the limit is {RETRY_KEY_BYTES_MAX}", retry_key.len());
        return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
    }
    Ok(())
}

/// The producer id and the sequence. All nodes must compute the same ones, also during an upgrade.
///
/// A retry key counts for one user, key and key_partition. Another key can have another vbucket, which does not know the retry key.
fn numbers(user: &str, retry_key: &str, message: &v1::Message) -> (u64, u64) {
    let scope = v1::Message {
        key: message.key.clone(),
        key_partition: message.key_partition.clone(),
        payload: Bytes::copy_from_slice(user.as_bytes()),
        ..v1::Message::default()
    };
    // No HTTP header has a line end, so this id differs from that of each `Idempotency-Key`.
    let producer = producer_of(&[b"\n", retry_key.as_bytes()].concat(), &[scope]);
    let [a, b, c, d, ..] = producer_of(b"", std::slice::from_ref(message)).to_le_bytes();
    (producer, Sequence::of_retry_key(u32::from_le_bytes([a, b, c, d])).0)
}

fn answer(outcome: v1::Outcome, has_key: bool) -> Result<PushResponse, Status> {
    let code = outcome.code();
    match outcome.kind() {
        OutcomeKind::Committed => Ok(PushResponse { duplicate: outcome.duplicate }),
        OutcomeKind::Rejected if code == ErrorCode::SequenceTooLow => {
            Err(status_of(&Refusal::new(code, RETRY_KEY_REUSED_REASON)))
        }
        OutcomeKind::Rejected => Err(status_of(&Refusal::new(code, outcome.reason))),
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
    fn numbers_of_a_retry_key_never_change() {
        let message = v1::Message { key: "k".into(), payload: "p".into(), ..v1::Message::default() };
        assert_eq!(numbers("shop", "order-17", &message), (0xc070_5a67_d7d3_cb0a, 0xf3b5_9e27_25dc_ebf2));
    }

    #[test]
    fn unknown_outcome_invites_a_retry_only_with_a_key() {
        let unknown = v1::Outcome { kind: OutcomeKind::Unknown.into(), ..v1::Outcome::default() };
        let codes = [true, false].map(|has_key| answer(unknown.clone(), has_key).unwrap_err().code());
        assert_eq!(codes, [Code::Unavailable, Code::Unknown]);
    }
}

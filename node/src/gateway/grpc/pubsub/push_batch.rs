//! `PubSub.PushBatch`: several messages with one retry key. The status is OK only when all of them are stored.
//!
//! The retry key names a producer, and the number of a batch is its epoch. So a late attempt cannot follow a newer batch, and a
//! batch that was given up holds no later one back.
//!
//! A vbucket remembers only a few ranges of a producer's sequences. So the messages are numbered in the order of their vbuckets.

use broky_proto::error::Refusal;
use broky_proto::id::Token;
use broky_proto::pubsub_v1::{PushBatchRequest, PushRequest, PushResponse};
use broky_proto::v1::{self, ErrorCode, Outcome, OutcomeKind};
use bytes::Bytes;
use tonic::{Code, Status};

use super::push::{accept_key, message_of, retry_key_reused};
use super::status_of;
use crate::gateway::batch::Batch;
use crate::gateway::retry_key::{Kind, Numbers, RetryKey};
use crate::worker::{PushTurn, Session};

const STORED_METADATA: &str = "broky-stored";
const OVERTAKEN: &str =
    "an earlier attempt has stored later messages of this partition: push those with - as a new batch";
const UNPROVEN: &str = "the node no longer knows whether an earlier attempt has stored this message";

pub(super) async fn push(
    turn: &PushTurn,
    request: PushBatchRequest,
    trace: &[(String, Bytes)],
) -> Result<PushResponse, Status> {
    let has_key = !request.retry_key.is_empty();
    if has_key {
        let payload_bytes = request.messages.iter().map(|message| message.payload.len()).sum();
        accept_key(turn.session(), &request.retry_key, payload_bytes).await?;
    }
    let Encoded { request, other_form, places } =
        encode(turn.session(), request, trace).map_err(|refusal| status_of(&refusal))?;
    let response = turn.push(request, other_form).await.map_err(|refusal| status_of(&refusal))?;
    let mut unproven = Outcome { reason: UNPROVEN.to_owned(), ..Outcome::default() };
    unproven.set_code(ErrorCode::SequenceForgotten);
    let mut outcomes: Vec<_> = places.into_iter().zip(outcomes_of(&response, &unproven)).collect();
    outcomes.sort_unstable_by_key(|(place, _)| *place);
    answer(&Vec::from_iter(outcomes.into_iter().map(|(_, outcome)| outcome)), has_key)
}

struct Encoded {
    request: Bytes,
    other_form: Option<Numbers>,
    /// The place that each message of the request has in the batch.
    places: Vec<usize>,
}

fn encode(session: &Session, request: PushBatchRequest, trace: &[(String, Bytes)]) -> Result<Encoded, Refusal> {
    let PushBatchRequest { mut messages, retry_key, number } = request;
    let malformed = |reason| Err(Refusal::new(ErrorCode::Malformed, reason));
    if messages.is_empty() {
        return malformed("the batch has no message");
    }
    if messages.iter().any(|message| !message.retry_key.is_empty()) {
        return malformed("give the retry_key to the batch, and none to its messages");
    }
    if number > 0 && retry_key.is_empty() {
        return malformed("a number needs a retry_key");
    }
    let retry_key = (!retry_key.is_empty()).then(|| RetryKey::new(session, Kind::Batch(number), retry_key.as_bytes()));
    let mut batch = Batch::new(session, trace.to_vec(), retry_key);
    let vbuckets = session.vbuckets();
    let vbucket_of = |it: &PushRequest| vbuckets.vbucket_of(Token::of(it.key_partition.as_bytes(), it.key.as_bytes()));
    let mut order: Vec<_> = messages.iter().map(vbucket_of).zip(0_usize..).collect();
    order.sort_unstable();
    let places = Vec::from_iter(order.into_iter().map(|(_, place)| place));
    for place in &places {
        batch.add(message_of(messages.get_mut(*place).map(std::mem::take).unwrap_or_default()).0);
    }
    let ((producer, sequence), other_form) = batch.retry_key().map(RetryKey::numbers).unwrap_or_default();
    let options = v1::PushRequest {
        producer_id: producer.0,
        producer_epoch: number,
        want_positions: producer.0 != 0,
        sequence: sequence.0,
        ..v1::PushRequest::default()
    };
    Ok(Encoded { request: batch.finish(&options), other_form, places })
}

/// The outcome of each message. A duplicate without a position is only an old sequence, which may have been rejected.
fn outcomes_of<'a>(response: &'a v1::PushResponse, unproven: &'a Outcome) -> impl Iterator<Item = &'a Outcome> {
    let v1::PushResponse { outcomes, positions, .. } = response;
    let has_position = |index: u32| {
        let next = positions.get(positions.partition_point(|it| it.first + it.count <= index));
        next.is_some_and(|it| it.first <= index)
    };
    let each = outcomes.iter().flat_map(|outcome| std::iter::repeat_n(outcome, outcome.count as usize));
    (0..).zip(each).map(move |(index, it)| if it.duplicate && !has_position(index) { unproven } else { it })
}

/// A failure that a retry can mend comes first. So the last answer tells the outcome of each message.
fn answer(outcomes: &[&Outcome], has_key: bool) -> Result<PushResponse, Status> {
    let failures = (1..).zip(outcomes).filter(|(_, it)| it.kind() != OutcomeKind::Committed);
    let Some((number, failure)) = failures.min_by_key(|(_, it)| (is_behind_another(it), !it.retry)) else {
        return Ok(PushResponse { duplicate: outcomes.iter().all(|it| it.duplicate) });
    };
    let stored: String = outcomes.iter().map(|it| sign_of(it)).collect();
    let refusal = match failure.code() {
        ErrorCode::SequenceTooLow if outcomes.iter().any(|it| it.duplicate) => {
            Refusal::new(ErrorCode::SequenceTooLow, OVERTAKEN)
        }
        // A retry has all messages again. So only one with other content, or an outdated one, stays behind.
        code if code == ErrorCode::SequenceTooLow || is_behind_another(failure) => retry_key_reused(),
        _ => Refusal::of_outcome(failure),
    };
    let status = status_of(&refusal);
    let is_retry_unsafe = !has_key && status.code() == Code::Unavailable && stored.contains(['+', '?']);
    let code =
        if is_retry_unsafe || refusal.code == ErrorCode::SequenceForgotten { Code::Unknown } else { status.code() };
    let count = stored.matches('+').count();
    let text = format!("{refusal} (message {number}); {count} of {} messages are stored", stored.len());
    let mut metadata = status.metadata().clone();
    stored.parse().into_iter().for_each(|stored| drop(metadata.insert(STORED_METADATA, stored)));
    Err(Status::with_metadata(code, text, metadata))
}

fn is_behind_another(outcome: &Outcome) -> bool {
    outcome.kind() == OutcomeKind::Rejected && outcome.code() == ErrorCode::OutOfSequence
}

fn sign_of(outcome: &Outcome) -> char {
    match outcome.kind() {
        OutcomeKind::Committed => '+',
        OutcomeKind::Rejected => '-',
        OutcomeKind::Unknown | OutcomeKind::Unspecified => '?',
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_names_its_first_cause_and_invites_only_a_safe_retry() {
        let kinds = [
            (OutcomeKind::Rejected, ErrorCode::Denied),
            (OutcomeKind::Rejected, ErrorCode::OutOfSequence),
            (OutcomeKind::Committed, ErrorCode::Unspecified),
            (OutcomeKind::Unknown, ErrorCode::TimedOut),
        ];
        let outcome = |(first, (kind, code)): (u32, (OutcomeKind, ErrorCode))| {
            let retry = code.is_retryable();
            Outcome { first, count: 1, kind: kind.into(), code: code.into(), retry, ..Outcome::default() }
        };
        let outcomes: Vec<_> = (0..).zip(kinds).map(outcome).collect();
        let [with_key, without] = [true, false].map(|has_key| answer(&Vec::from_iter(&outcomes), has_key).unwrap_err());
        assert_eq!([with_key.code(), without.code()], [Code::Unavailable, Code::Unknown]);
        assert_eq!(with_key.message(), "TIMED_OUT:  (message 4); 1 of 4 messages are stored");
        assert_eq!(with_key.metadata().get(STORED_METADATA).unwrap(), "--+?");
    }
}

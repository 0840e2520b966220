//! Pushes one batch in one call, for applications that push rarely and need no producer.

use std::num::NonZeroU64;
use std::sync::Arc;

use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{ProducerEpoch, ProducerId, Sequence};
use broky_proto::limits::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX};
use broky_proto::v1::{Acks, ErrorCode, OutcomeKind, PushResponse};
use bytes::Bytes;
use prost::Message as _;

use super::answer::check_coverage;
use super::error::{PushError, rejection};
use super::ticket::{Outcomes, Receipt, Settled, Ticket};
use crate::client::Shared;
use crate::encode::{Encoder, Options, finish_request};
use crate::message::AsMessage;
use crate::transport::{CallError, Dialing, Method, RequestBody};

/// The producer id, epoch and first sequence of a batch. The broker uses them to detect duplicates. See
/// `Client::push_numbered`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PushNumbers {
    /// The id of the producer. Messages with the same id and sequence in one vbucket are the same message.
    pub producer_id: NonZeroU64,
    /// The epoch of the producer. Use a higher one for each retry, and after a restart.
    pub epoch: u32,
    /// The sequence of the first message, at least 1. Each further message of the batch has the next sequence.
    pub sequence: u64,
}

/// The outcome of each message of a batch.
pub(crate) type Results = Vec<Result<Receipt, PushError>>;

/// Pushes a batch in one call, without retries. The broker deduplicates only if `numbers` is given. Without `numbers`,
/// a retry by the caller could store the batch twice.
pub(crate) async fn push(
    shared: &Arc<Shared>,
    numbers: Option<PushNumbers>,
    messages: &[impl AsMessage],
) -> Result<Results, PushError> {
    if shared.is_closed() {
        return Err(PushError::Closed);
    }
    if messages.is_empty() {
        return Ok(Vec::new());
    }
    let request = request(numbers, messages)?;
    let response = match exchange(shared, request.clone()).await {
        // The next connection has a fresh token.
        Err(PushError::Rejected { code: ErrorCode::Unauthenticated, retry: true, .. }) => {
            exchange(shared, request).await
        }
        response => response,
    };
    results(messages.len(), response?)
}

async fn exchange(shared: &Shared, request: Bytes) -> Result<PushResponse, PushError> {
    let found = shared.pool.connection(Dialing::Shared, None, None).await;
    let (connection, place) = found.map_err(|error| PushError::NotSent { reason: error.to_string().into() })?;
    let call = async {
        let body = RequestBody::Once(request);
        let mut responses = connection.call(Method::Push, body, place).await?;
        let response = responses.next().await.ok_or_else(|| CallError::invalid("no answer in the response"))?;
        PushResponse::decode(response?).map_err(CallError::invalid)
    };
    connection.life().while_working(shared.pool.connect_timeout(), call).await.map_err(|error| {
        shared.pool.handle_call_error(&connection, &error);
        failed(&error)
    })
}

fn request(numbers: Option<PushNumbers>, messages: &[impl AsMessage]) -> Result<Bytes, PushError> {
    let bytes: usize = messages.iter().map(|message| Encoder::of(message).field_len()).sum();
    if bytes > BATCH_BYTES_MAX || messages.len() > BATCH_MESSAGES_MAX {
        return Err(PushError::MessageTooLarge { bytes, bytes_max: BATCH_BYTES_MAX });
    }
    let mut buffer = Vec::with_capacity(PREFIX_LEN + bytes + crate::encode::OPTIONS_BYTES_MAX);
    buffer.extend_from_slice(&[0; PREFIX_LEN]);
    messages.iter().for_each(|message| Encoder::of(message).append(&mut buffer));
    let (producer, epoch, sequence) = match numbers {
        Some(PushNumbers { producer_id, epoch, sequence }) => {
            (ProducerId(producer_id.get()), ProducerEpoch(epoch), Sequence(sequence))
        }
        None => (ProducerId(0), ProducerEpoch(0), Sequence(0)),
    };
    let (acks, want_positions) = (Acks::Committed, true);
    Ok(finish_request(buffer, Options { acks, producer, sequence, want_positions, is_silent: false, epoch }))
}

/// Converts the error of a failed call into the outcome of all its messages.
fn failed(error: &CallError) -> PushError {
    match error {
        CallError::Refused { code, message, .. } if *code != ErrorCode::Unspecified => {
            PushError::Rejected { code: *code, reason: message.as_str().into(), retry: error.is_retryable() }
        }
        CallError::Refused { .. } | CallError::Connection(_) | CallError::Invalid(_) | CallError::TimedOut(_) => {
            PushError::Unknown { reason: error.to_string().into() }
        }
    }
}

fn results(messages: usize, response: PushResponse) -> Result<Results, PushError> {
    let messages = u32::try_from(messages).unwrap_or(u32::MAX);
    check_coverage(&response, messages).map_err(|error| PushError::Unknown { reason: error.to_string().into() })?;
    let outcomes = Arc::new(Outcomes::default());
    outcomes.add_positions(response.positions);
    for outcome in response.outcomes {
        let settled = match outcome.kind() {
            OutcomeKind::Committed => Settled::Committed { duplicate: outcome.duplicate },
            OutcomeKind::Rejected => Settled::Failed(rejection(&outcome)),
            OutcomeKind::Unknown | OutcomeKind::Unspecified => {
                Settled::Failed(PushError::Unknown { reason: outcome.reason.into() })
            }
        };
        outcomes.settle(outcome.first, outcome.count, messages, &settled);
    }
    // This fallback is never used: `check_coverage` has verified that each message has an outcome.
    let missing = || Err(PushError::Unknown { reason: "no outcome".into() });
    Ok((0..messages).map(|index| Ticket::new(&outcomes, index).outcome().unwrap_or_else(missing)).collect())
}

//! `PubSub.Request`, and the replies in a `PubSub.Settle`.

use std::time::Duration;

use broky_proto::error::{CAUSE_METADATA, Refusal};
use broky_proto::pubsub_v1::{Reply, RequestMessage, RequestResponse};
use broky_proto::request::{CORRELATION_ID, ERROR, INBOX_PREFIX, REPLY_TO, TRACE_HEADERS};
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use bytes::Bytes;
use futures_util::FutureExt as _;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::{status_of, status_with};
use crate::gateway::batch::Batch;
use crate::gateway::request::{
    self as shared, FAILED, NO_RESPONDER, NO_RESPONDER_REASON, RequestError, TIMEOUT_MS_DEFAULT,
};
use crate::memory::account::Purpose;
use crate::worker::{PushTurn, Session};

/// A reply needs only to outlast a failover of its inbox, because that inbox was open before the request.
const REPLY_TTL_MS: u32 = 60_000;

/// `charge` holds the memory of the request.
pub(super) async fn request(
    turn: &PushTurn,
    (request, charge): (RequestMessage, http::Extensions),
    trace: &[(String, Bytes)],
    timeout: Option<Duration>,
) -> Result<RequestResponse, Status> {
    let RequestMessage { key, payload, key_partition, headers } = request;
    if key.is_empty() {
        return Err(status_of(&Refusal::new(ErrorCode::Malformed, "the request has no key")));
    }
    let message = v1::Message {
        key: key.into(),
        key_partition: key_partition.into(),
        payload,
        headers,
        ..v1::Message::default()
    };
    let timeout_ms = timeout.map_or(TIMEOUT_MS_DEFAULT, |it| it.as_millis().try_into().unwrap_or(u32::MAX));
    let push = |message| {
        let mut batch = Batch::new(turn.session(), trace.to_vec(), None);
        batch.add(message);
        turn.push(batch.finish(&v1::PushRequest::default()), None).inspect(|_| drop(charge))
    };
    let reply = shared::request(turn.session(), message, timeout_ms.max(1), push).await.map_err(failure)?;
    Ok(RequestResponse { payload: reply.payload })
}

fn failure(error: RequestError) -> Status {
    let (code, cause, reason) = match error {
        RequestError::Refused(refusal) | RequestError::Interrupted(refusal) => return status_of(&refusal),
        RequestError::Late(refusal) => return status_with(Code::DeadlineExceeded, &refusal),
        RequestError::NoResponder => (Code::NotFound, NO_RESPONDER, NO_RESPONDER_REASON.to_owned()),
        RequestError::Failed(reason) => (Code::Aborted, FAILED, reason),
    };
    let mut status = Status::new(code, format!("{cause}: {reason}"));
    status.metadata_mut().insert(CAUSE_METADATA, MetadataValue::from_static(cause));
    status
}

/// Pushes the replies of a responder, and waits for their commit. A requester ignores a repeated reply.
pub(super) async fn reply(session: &Session, replies: Vec<Reply>) -> Result<(), Refusal> {
    let bytes_max = session.topology().borrow().message_bytes_max as usize;
    let messages: Vec<_> = replies.into_iter().filter_map(|reply| message_of(reply, bytes_max)).collect();
    if messages.is_empty() {
        return Ok(());
    }
    let request = Bytes::from(v1::PushRequest { messages, ..v1::PushRequest::default() }.encode_to_vec());
    let _charge = session.account().take(Purpose::Request, request.len())?;
    let response = session.push_turn().await.push(request, None).await?;
    // A requester chooses the key and the headers of its reply. So a fault in these must not stop the responder.
    let is_void = |code| matches!(code, ErrorCode::MessageTooLarge | ErrorCode::LimitExceeded | ErrorCode::Malformed);
    match response.outcomes.iter().find(|it| it.kind() != OutcomeKind::Committed && !is_void(it.code())) {
        Some(failed) if failed.kind() == OutcomeKind::Rejected => Err(Refusal::of_outcome(failed)),
        Some(unknown) => Err(Refusal::new(ErrorCode::NotReady, format!("{}; repeat the call", unknown.reason))),
        None => Ok(()),
    }
}

/// `None` unless the reply goes to an inbox. Otherwise a requester could use the responder's permissions to push to any key.
fn message_of(Reply { mut to, payload, error }: Reply, bytes_max: usize) -> Option<v1::Message> {
    let key = to.remove(REPLY_TO).filter(|key| key.starts_with(INBOX_PREFIX.as_bytes()))?;
    let [parent, state] = TRACE_HEADERS;
    let headers = [CORRELATION_ID, parent, state].into_iter().filter_map(|name| to.remove_entry(name)).collect();
    let mut message = v1::Message { key, headers, ttl_ms: REPLY_TTL_MS, ..v1::Message::default() };
    if error.is_empty() {
        message.payload = payload;
    } else {
        message.headers.insert(ERROR.to_owned(), error.into());
    }
    // The requester learns the cause, instead of waiting for its deadline.
    if message.encoded_len() > bytes_max {
        let error = format!("the reply has {} bytes; the limit is {bytes_max}", message.encoded_len());
        message.payload = Bytes::new();
        message.headers.insert(ERROR.to_owned(), error.into());
    }
    Some(message)
}

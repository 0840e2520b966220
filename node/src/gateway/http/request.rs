//! `POST /v1/request/KEY`: pushes a request, and answers with its reply.

use broky_proto::error::Refusal;
use broky_proto::request::TRACE_HEADERS;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::answer::{Failure, HttpBody};
use super::push::{Repeats, envelope, push, with_payload};
use super::query::Query;
use super::read::{RequestBody, check_encoding};
use crate::gateway::request::{
    self as shared, FAILED, NO_RESPONDER, NO_RESPONDER_REASON, RequestError, TIMEOUT_MS_DEFAULT,
};
use crate::worker::Session;

pub(super) async fn request(
    session: Session,
    key: Bytes,
    mut query: Query,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    let timeout_ms = query.number("timeout_ms")?.unwrap_or(TIMEOUT_MS_DEFAULT);
    if timeout_ms == 0 {
        return Err(Failure::malformed("timeout_ms must be at least 1"));
    }
    let message = envelope(key, &mut query)?;
    query.finish("partition, priority, header and timeout_ms")?;
    check_encoding(headers)?;
    let body = (body, ErrorCode::MessageTooLarge);
    let send = |message| push(&session, headers, body, with_payload(message), Repeats::Unrecognised);
    let reply = shared::request(&session, message, timeout_ms, send).await.map_err(failure)?;
    let mut response = HttpBody::Whole(reply.payload).respond(StatusCode::OK, "application/octet-stream");
    let traced = |(name, value): (_, Option<Bytes>)| {
        Some((HeaderName::from_static(name), HeaderValue::from_maybe_shared(value?).ok()?))
    };
    response.headers_mut().extend(TRACE_HEADERS.into_iter().zip(reply.trace).filter_map(traced));
    Ok(response)
}

fn failure(error: RequestError) -> Failure {
    match error {
        RequestError::Refused(refusal) => refusal.into(),
        RequestError::Late(refusal) | RequestError::Interrupted(refusal) => unanswered(refusal),
        RequestError::NoResponder => {
            Failure { cause: Some(NO_RESPONDER), ..unanswered(Refusal::new(ErrorCode::TimedOut, NO_RESPONDER_REASON)) }
        }
        RequestError::Failed(reason) => Failure {
            code: FAILED,
            ..Failure::new(ErrorCode::Unspecified, reason).with_status(StatusCode::BAD_GATEWAY)
        },
    }
}

/// The failure of a request that a responder may have processed.
fn unanswered(refusal: Refusal) -> Failure {
    Failure { retry: false, ..Failure::from(refusal).with_status(StatusCode::GATEWAY_TIMEOUT) }
}

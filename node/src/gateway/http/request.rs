//! `POST /v1/request/KEY`: pushes a request, and answers with its reply.

use std::time::{Duration, Instant};

use broky_proto::error::Refusal;
use broky_proto::request::{RESPONDERS_AFTER, TRACE_HEADERS};
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::answer::{Failure, HttpBody};
use super::push::{Repeats, envelope, push, with_payload};
use super::query::Query;
use super::read::{RequestBody, check_encoding};
use crate::worker::{Reply, Session};

const TIMEOUT_MS_DEFAULT: u32 = 10_000;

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
    // No responder needs a request after its sender has given up.
    let message = v1::Message { ttl_ms: timeout_ms, ..envelope(key, &mut query)? };
    query.finish("partition, priority, header and timeout_ms")?;
    check_encoding(headers)?;
    let exchange =
        tokio::time::timeout(Duration::from_millis(timeout_ms.into()), exchange(&session, headers, message, body));
    let late = |_| unanswered(Refusal::new(ErrorCode::TimedOut, format!("no reply within {timeout_ms} ms")));
    let reply = exchange.await.map_err(late)??;
    if let Some(reason) = &reply.error {
        let failure = Failure::new(ErrorCode::Unspecified, String::from_utf8_lossy(reason));
        return Err(Failure { code: "FAILED", ..failure.with_status(StatusCode::BAD_GATEWAY) });
    }
    let mut response = HttpBody::Whole(reply.payload).respond(StatusCode::OK, "application/octet-stream");
    let traced = |(name, value): (_, Option<Bytes>)| {
        Some((HeaderName::from_static(name), HeaderValue::from_maybe_shared(value?).ok()?))
    };
    response.headers_mut().extend(TRACE_HEADERS.into_iter().zip(reply.trace).filter_map(traced));
    Ok(response)
}

async fn exchange(
    session: &Session,
    headers: &HeaderMap,
    mut message: v1::Message,
    body: RequestBody,
) -> Result<Reply, Failure> {
    let mut call = session.await_reply().await?;
    message.headers.extend(call.headers());
    let asked = v1::RespondersRequest {
        key: message.key.clone(),
        key_partition: message.key_partition.clone(),
        age_ms: 0,
        groups_only: false,
    };
    let begun = Instant::now();
    let messages = with_payload(message);
    let response = push(session, headers, (body, ErrorCode::MessageTooLarge), messages, Repeats::Unrecognised).await?;
    // A request with an unknown outcome may be stored, so its reply can still come.
    if let Some(outcome) = response.outcomes.iter().find(|outcome| outcome.kind() == OutcomeKind::Rejected) {
        return Err(Refusal::of_outcome(outcome).into());
    }
    let lacks_responders = async {
        tokio::time::sleep(RESPONDERS_AFTER).await;
        let age_ms = begun.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
        session.lacks_responders(v1::RespondersRequest { age_ms, ..asked }).await
    };
    tokio::select! {
        biased;
        reply = call.reply() => reply.map_err(unanswered),
        Ok(true) = lacks_responders => {
            let refusal = Refusal::new(ErrorCode::TimedOut, "no reply, because no subscription or group matches the key");
            Err(Failure { cause: Some("NO_RESPONDER"), ..unanswered(refusal) })
        }
    }
}

/// The failure of a request that a responder may have processed.
fn unanswered(refusal: Refusal) -> Failure {
    Failure { retry: false, ..Failure::from(refusal).with_status(StatusCode::GATEWAY_TIMEOUT) }
}

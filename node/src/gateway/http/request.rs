//! `POST /v1/request/KEY`: pushes a request, and answers with its reply.
//!
//! Each request has an inbox of its own ([`broky_proto::request`]), which is subscribed before the push.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use broky_net::tls::{new_token, short_hash};
use broky_proto::error::Refusal;
use broky_proto::request::{
    CORRELATION_ID, ERROR, INBOX_PREFIX, REPLY_TO, RESPONDERS_AFTER, SEALED_INBOX_PREFIX, TRACE_HEADERS,
};
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::answer::{Failure, HttpBody};
use super::push::{Repeats, envelope, push, with_payload};
use super::query::Query;
use super::read::{RequestBody, check_encoding};
use crate::gateway::deliveries::{Deliveries, Item};
use crate::memory::account::Purpose;
use crate::worker::Session;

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
    match reply.headers.get(ERROR) {
        Some(reason) => {
            let failure = Failure::new(ErrorCode::Unspecified, String::from_utf8_lossy(reason));
            Err(Failure { code: "FAILED", ..failure.with_status(StatusCode::BAD_GATEWAY) })
        }
        // The copy releases the shard's memory, which a client that does not read would hold.
        None => {
            session.account().check(Purpose::Answer, reply.payload.len()).map_err(unanswered)?;
            let payload = Bytes::copy_from_slice(&reply.payload);
            let mut response = HttpBody::Whole(payload).respond(StatusCode::OK, "application/octet-stream");
            let traced =
                |name| Some((HeaderName::from_static(name), HeaderValue::from_bytes(reply.headers.get(name)?).ok()?));
            response.headers_mut().extend(TRACE_HEADERS.into_iter().filter_map(traced));
            Ok(response)
        }
    }
}

async fn exchange(
    session: &Session,
    headers: &HeaderMap,
    mut message: v1::Message,
    body: RequestBody,
) -> Result<v1::Message, Failure> {
    let random = new_token().map_err(|error| Failure::new(ErrorCode::Unspecified, error.to_string()))?;
    let secret = Bytes::from(format!("{INBOX_PREFIX}{random}"));
    let key = Bytes::from(format!("{SEALED_INBOX_PREFIX}{}", short_hash(&secret)));
    let (patterns, key_partitions) = (vec![key.clone(), secret], vec![key.clone()]);
    let open = v1::Open { patterns, key_partitions, name: "HTTP request".to_owned(), ..v1::Open::default() };
    let (mut inbox, _) = Deliveries::open(session, open).await?;
    message.headers.extend([(REPLY_TO.to_owned(), key), (CORRELATION_ID.to_owned(), Bytes::from("1"))]);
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
    let reply = async {
        loop {
            if let Item::Message(_, reply) = poll_fn(|cx| inbox.poll_item(cx)).await.map_err(unanswered)? {
                return Ok(reply);
            }
        }
    };
    tokio::select! {
        biased;
        reply = reply => reply,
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

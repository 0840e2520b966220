//! `GET /v1/values`: the retained values as a JSON array. `GET /v1/values/KEY`: the payload of one value.

use std::collections::HashSet;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::task::{Context, Poll};

use broky_proto::error::Refusal;
use broky_proto::exact_pattern;
use broky_proto::limits::PATTERN_BYTES_MAX;
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_proto::wire::Part;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use prost::Message as _;

use super::answer::{Failure, HttpBody, JSON};
use super::events::open_of;
use super::json::Json;
use super::query::Query;
use crate::client_memory::Charge;
use crate::gateway::deliveries::{Deliveries, Item};
use crate::worker::Session;

/// The request fails after this many heartbeats without a value: another node does not send its values.
const IDLE_HEARTBEATS_MAX: u8 = 15;
/// The memory of a sent key, and the number of keys that the charge of the call covers.
const KEY_BYTES: usize = 11;
const UNCHARGED_KEYS_MAX: usize = 256;

pub(super) async fn values(
    session: &Session,
    mut query: Query,
    headers: &HeaderMap,
) -> Result<Response<HttpBody>, Failure> {
    let start = v1::Start { start: Some(Start::Latest(v1::Latest { all_keys: true })) };
    let open = v1::Open { start: Some(start), stale: query.switch("stale")?, ..open_of(&mut query, headers)? };
    query.finish("pattern, partition and stale")?;
    let (deliveries, _) = Deliveries::open(session, open).await?;
    let mut values = Values {
        deliveries: Some(deliveries),
        json: Json::default(),
        sent: HashSet::new(),
        session: session.clone(),
        charges: Vec::new(),
        hasher: RandomState::new(),
        idle_heartbeats: 0,
    };
    // Until the first chunk is sent, an error can still have its status.
    let first = values.next().await.transpose()?;
    Ok(HttpBody::charged_chunks(session.clone(), stream::iter(first.map(Ok)).chain(values))
        .respond(StatusCode::OK, JSON))
}

pub(super) async fn value(
    session: &Session,
    key: Bytes,
    mut query: Query,
    headers: &HeaderMap,
) -> Result<Response<HttpBody>, Failure> {
    let partition = query.one("partition")?.filter(|it| !it.is_empty()).unwrap_or_else(|| key.clone());
    let is_stale = query.switch("stale")?;
    query.finish("partition and stale")?;
    let request = v1::ValueRequest { key_partition: partition, key };
    let found = match is_stale {
        true => value_of_copy(session, request).await?,
        false => match session.value(request.clone()).await {
            Ok(response) => decode(response)?,
            Err(Refusal { code: ErrorCode::Unimplemented, .. }) => value_of_copy(session, request).await?,
            Err(refusal) => return Err(refusal.into()),
        },
    };
    let Some(value) = found else {
        let failure = Failure::new(ErrorCode::Unspecified, "the key has no value in this partition");
        return Err(Failure { code: "NO_VALUE", ..failure.with_status(StatusCode::NOT_FOUND) });
    };
    let tag = etag(value.offset);
    let (status, payload) = match has_tag(headers, &tag.1) {
        true => (StatusCode::NOT_MODIFIED, Bytes::new()),
        false => (StatusCode::OK, session.charged(Bytes::copy_from_slice(&value.payload))?),
    };
    let mut response = HttpBody::Whole(payload).respond(status, "application/octet-stream");
    response.headers_mut().extend([tag]);
    Ok(response)
}

fn decode(response: Bytes) -> Result<Option<v1::Message>, Refusal> {
    let invalid =
        |error| Refusal::new(ErrorCode::Unspecified, format!("the leader has sent an invalid value: {error}"));
    Ok(v1::ValueResponse::decode(response).map_err(invalid)?.value)
}

/// Reads a value from any in-sync copy, so it can be old.
async fn value_of_copy(
    session: &Session,
    v1::ValueRequest { key_partition, key }: v1::ValueRequest,
) -> Result<Option<v1::Message>, Refusal> {
    let start = Some(v1::Start { start: Some(Start::Latest(v1::Latest { all_keys: true })) });
    let open = v1::Open {
        patterns: vec![pattern_of(&key)],
        key_partitions: vec![key_partition],
        start,
        stale: true,
        name: "HTTP value".to_owned(),
        ..v1::Open::default()
    };
    let (mut deliveries, _) = Deliveries::open(session, open).await?;
    let mut idle_heartbeats = 0;
    while idle_heartbeats <= IDLE_HEARTBEATS_MAX {
        match poll_fn(|cx| deliveries.poll_item(cx)).await? {
            Item::Message(Part::Retained, value) if value.key != key => {}
            Item::Message(Part::Retained, value) => return Ok(Some(value)),
            Item::Rest(rest) if rest.has_latest => return Ok(None),
            Item::Rest(rest) => idle_heartbeats += u8::from(rest.heartbeat.is_some()),
            Item::Gaps(_) | Item::Message(Part::Messages, _) => {}
        }
    }
    Err(unavailable())
}

/// A pattern that matches the key. A key can be longer than a pattern, which then has only its beginning.
fn pattern_of(key: &Bytes) -> Bytes {
    let beginning = || [&exact_pattern(&key.slice(..PATTERN_BYTES_MAX / 2 - 1))[..], b"*"].concat().into();
    Some(exact_pattern(key)).filter(|pattern| pattern.len() <= PATTERN_BYTES_MAX).unwrap_or_else(beginning)
}

/// The header that names the offset of a value.
pub(super) fn etag(offset: u64) -> (HeaderName, HeaderValue) {
    let Ok(tag) = format!("\"{offset}\"").try_into() else { unreachable!("digits and quotes are a header") };
    (header::ETAG, tag)
}

/// Whether `If-None-Match` names this tag (RFC 9110, section 13.1.2).
fn has_tag(headers: &HeaderMap, tag: &HeaderValue) -> bool {
    let lists = headers.get_all(header::IF_NONE_MATCH).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim).any(|it| it == "*" || tag == it.trim_start_matches("W/"))
}

fn unavailable() -> Refusal {
    Refusal::new(
        ErrorCode::NotReady,
        "another node does not send its values: it is unavailable, or has an older version",
    )
}

/// The array, in full chunks.
struct Values {
    /// `None` after the last value.
    deliveries: Option<Deliveries>,
    json: Json,
    /// The hashes of the sent keys. A key comes again when its value is replaced during the request. The node's limit
    /// for retained values bounds the size.
    sent: HashSet<u64>,
    /// The session pays for each growth of `sent`.
    session: Session,
    charges: Vec<Charge>,
    hasher: RandomState,
    idle_heartbeats: u8,
}

impl Values {
    fn handle(&mut self, item: Item) -> Result<(), Refusal> {
        match item {
            Item::Message(Part::Retained, value) => {
                self.idle_heartbeats = 0;
                let partition = if value.key_partition.is_empty() { &value.key } else { &value.key_partition };
                if self.sent.len() == self.sent.capacity() && self.sent.len() > UNCHARGED_KEYS_MAX {
                    self.charges.push(self.session.charge_reader(self.sent.len() * KEY_BYTES)?);
                    self.sent.reserve(1);
                }
                if self.sent.insert(self.hasher.hash_one((&value.key, partition))) {
                    self.json.raw(if self.sent.len() == 1 { "[\n{" } else { ",\n{" }).message(value, "");
                }
            }
            Item::Rest(rest) if rest.has_latest => {
                self.json.raw(if self.sent.is_empty() { "[]\n" } else { "\n]\n" });
                self.deliveries = None;
            }
            Item::Rest(rest) => self.idle_heartbeats += u8::from(rest.heartbeat.is_some()),
            Item::Gaps(_) | Item::Message(Part::Messages, _) => {}
        }
        if self.idle_heartbeats > IDLE_HEARTBEATS_MAX {
            return Err(unavailable());
        }
        Ok(())
    }
}

impl Stream for Values {
    type Item = Result<Bytes, Refusal>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let values = self.get_mut();
        while values.json.fill()
            && let Some(deliveries) = &mut values.deliveries
        {
            let item = std::task::ready!(deliveries.poll_item(cx))?;
            values.handle(item)?;
        }
        Poll::Ready(Some(values.json.take()).filter(|chunk| !chunk.is_empty()).map(Ok))
    }
}

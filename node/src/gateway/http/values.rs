//! `GET /v1/values`: the retained values as a JSON array. `GET /v1/values/KEY`: the payload of one value.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::pin::Pin;
use std::task::{Context, Poll};

use broky_proto::error::Refusal;
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_proto::wire::Part;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use super::answer::{Failure, HttpBody, JSON};
use super::events::open_of;
use super::json::Json;
use super::query::Query;
use crate::gateway::deliveries::{Deliveries, Item};
use crate::gateway::value::{IDLE_HEARTBEATS_MAX, NO_VALUE, read_value, unavailable};
use crate::memory::account::{Charge, Purpose};
use crate::worker::Session;

/// The memory of a sent key.
const KEY_BYTES: usize = 11;

pub(super) async fn values(
    session: &Session,
    mut query: Query,
    headers: &HeaderMap,
) -> Result<Response<HttpBody>, Failure> {
    let start = v1::Start { start: Some(Start::Latest(v1::Latest { all_keys: true, only_values: true })) };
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
    Ok(HttpBody::checked_chunks(session.clone(), stream::iter(first.map(Ok)).chain(values))
        .respond(StatusCode::OK, JSON))
}

pub(super) async fn value(
    session: &Session,
    key: Bytes,
    mut query: Query,
    headers: &HeaderMap,
) -> Result<Response<HttpBody>, Failure> {
    let key_partition = query.one("partition")?.unwrap_or_default();
    let is_stale = query.switch("stale")?;
    query.finish("partition and stale")?;
    let found = read_value(session, v1::ValueRequest { key_partition, key }, is_stale).await?;
    let Some(value) = found else {
        let failure = Failure::new(ErrorCode::Unspecified, NO_VALUE);
        return Err(Failure { code: "NO_VALUE", ..failure.with_status(StatusCode::NOT_FOUND) });
    };
    let tag = etag(value.offset);
    let (status, payload) = match has_tag(headers, &tag.1) {
        true => (StatusCode::NOT_MODIFIED, Bytes::new()),
        false => (StatusCode::OK, Bytes::copy_from_slice(&value.payload)),
    };
    let mut response = HttpBody::Whole(payload).respond(status, "application/octet-stream");
    response.headers_mut().extend([tag]);
    Ok(response)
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
                if self.sent.len() == self.sent.capacity() {
                    self.charges.push(self.session.account().take(Purpose::Answer, self.sent.len() * KEY_BYTES)?);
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

//! `GET /v1/subscribe`: a subscription as server-sent events, or as JSON lines.
//!
//! `EventSource` reconnects by itself, and sends the id of the last event that it has dispatched. The id is the whole
//! [`Position`], so any node can continue. It can have kilobytes, so only some events carry it. After a reconnect, the
//! page gets the messages since that event again.
//!
//! **Invariant:** an id passes only messages and gaps that precede it in the stream. A subscription that starts with
//! the retained values has no id until it has them all, because a resumed one gets only messages.
//!
//! Source: <https://html.spec.whatwg.org/multipage/server-sent-events.html>.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use broky_proto::error::Refusal;
use broky_proto::limits::COUNTED_GAP_MAX;
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_proto::wire::Part;
use bytes::Bytes;
use futures_util::Stream;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use serde_json::json;

use super::answer::{CHUNK_BYTES, Failure, HttpBody, JSON_LINES};
use super::handover::Lasting;
use super::json::Json;
use super::progress::TICKET_HEADER;
use super::query::Query;
use super::recent::{Entry, Found, Recent};
use crate::gateway::deliveries::{Deliveries, Item, decode};
use crate::gateway::position::{Position, trimmed};
use crate::worker::{Session, client_name};

const EVENT_STREAM: &str = "text/event-stream";
const EVENTS: &str = "text/event-stream; charset=utf-8";
/// Makes a browser reconnect after one second, instead of three to five.
const RETRY: &str = "retry: 1000\n";
/// By default, a quiet stream sends something after this many heartbeats. Proxies close a connection that is silent for
/// a minute.
const QUIET_HEARTBEATS_MAX: u8 = 15;
/// A subscription gets a heartbeat at least this often.
const HEARTBEAT_MS: u32 = 1000;
/// Each heartbeat allows this many bytes of ids.
const ID_BYTES_PER_HEARTBEAT: usize = 512;
/// This many bytes of messages allow one byte of ids.
const MESSAGE_BYTES_PER_ID_BYTE: usize = 8;
/// Packing takes time for each vbucket of an id. So between two heartbeats, each one needs this many bytes of messages.
const BUSY_BYTES_PER_VBUCKET: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Events,
    Lines,
    LinesWithIds,
}

/// Opens a subscription. `session` is an error when the user is unknown, or has too many connections.
pub(super) async fn subscribe(
    session: Result<Session, Refusal>,
    headers: HeaderMap,
    mut query: Query,
) -> Result<Response<HttpBody>, Failure> {
    // An unknown user must not make the node unpack an id.
    let session = match session {
        Ok(session) => session,
        Err(refusal) => return Ok(refuse(&headers, refusal)),
    };
    let format = Format::of(&headers, query.switch("ids")?);
    let mut open = open_of(&mut query, &headers)?;
    if let Some(name) = query.one("name")? {
        open.name = String::from_utf8_lossy(&name).into_owned();
    }
    let start = start_of(&open, &headers, &mut query, session.vbuckets().len())?;
    let quiet_heartbeats_max = quiet_heartbeats_of(&mut query)?;
    query.finish("pattern, partition, from, after, ids, heartbeat_ms, name and token")?;
    let mut writer = Writer::new(format, Position::new(&open), matches!(start, Start::Latest(_)));
    writer.quiet_heartbeats_max = quiet_heartbeats_max;
    if let Start::Resume(resume) = &start {
        writer.resume(resume);
    }
    open.start = Some(v1::Start { start: Some(start) });
    let (mut deliveries, confirmed) = match Deliveries::open(&session, open).await {
        Ok(opened) => opened,
        Err(refusal) => return Ok(refuse(&headers, refusal)),
    };
    deliveries.leave_when_aside();
    let ticket = deliveries.issue_ticket().and_then(|ticket| HeaderValue::try_from(ticket.to_string()).ok());
    // Without a copy, the stream would keep the whole confirmation with its cursors.
    writer.cluster_id = Bytes::copy_from_slice(&confirmed.cluster_id);
    let content_type = if format == Format::Events { EVENTS } else { JSON_LINES };
    let recent = Recent::of_thread(session.account());
    let events = Events { deliveries: Some(deliveries), writer, recent, was_full: false };
    let mut response = HttpBody::checked_chunks(session, events).respond(StatusCode::OK, content_type);
    response.extensions_mut().insert(Lasting);
    response.headers_mut().extend(ticket.map(|ticket| (TICKET_HEADER, ticket)));
    // nginx then passes each event on at once, whatever its configuration.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Rejects a subscription. `EventSource` never retries after a status other than 200, so it gets an event `end` instead.
pub(super) fn refuse(headers: &HeaderMap, refusal: Refusal) -> Response<HttpBody> {
    if !refusal.code.is_retryable() || Format::of(headers, false) != Format::Events {
        return Failure::from(refusal).into_response();
    }
    let mut writer = Writer::new(Format::Events, Position::new(&v1::Open::default()), false);
    // As in `Writer::resume`, the event must not erase the client's id. A header has no line end.
    if let Some(id) = headers.get("last-event-id").and_then(|id| id.to_str().ok()) {
        writer.json.raw("id: ").raw(id).raw("\n");
    }
    writer.end(refusal);
    HttpBody::Whole(writer.json.take()).respond(StatusCode::OK, EVENTS)
}

/// A request to open a subscription, from the parameters `pattern` and `partition`.
pub(super) fn open_of(query: &mut Query, headers: &HeaderMap) -> Result<v1::Open, Failure> {
    let (patterns, key_partitions) = (query.all("pattern"), query.all("partition"));
    if patterns.is_empty() {
        return Err(Failure::new(ErrorCode::BadPattern, "give at least one pattern, such as ?pattern=orders.*"));
    }
    Ok(v1::Open { patterns, key_partitions, name: client_name(headers), ..v1::Open::default() })
}

fn start_of(open: &v1::Open, headers: &HeaderMap, query: &mut Query, vbuckets: usize) -> Result<Start, Failure> {
    let from = match query.one("from")?.as_deref() {
        None | Some(b"live") => Start::Live(v1::Live {}),
        Some(b"earliest") => Start::Earliest(v1::Earliest {}),
        Some(b"latest") => Start::Latest(v1::Latest::default()),
        Some(_) => return Err(Failure::malformed("from must be live, earliest or latest")),
    };
    let after = query.one("after")?;
    let ids = [headers.get("last-event-id").map(HeaderValue::as_bytes), after.as_deref()];
    match ids.into_iter().flatten().find(|id| !trimmed(id).is_empty()) {
        Some(id) => Position::resume(id, open, vbuckets)
            .map(Start::Resume)
            .map_err(|error| Failure::malformed(error.to_string())),
        None => Ok(from),
    }
}

/// The number of heartbeats that fit into the parameter `heartbeat_ms`.
fn quiet_heartbeats_of(query: &mut Query) -> Result<u8, Failure> {
    let Some(heartbeat_ms) = query.number::<u32>("heartbeat_ms")? else { return Ok(QUIET_HEARTBEATS_MAX) };
    if heartbeat_ms < HEARTBEAT_MS {
        return Err(Failure::malformed(format!("heartbeat_ms must be at least {HEARTBEAT_MS}")));
    }
    Ok(u8::try_from(heartbeat_ms / HEARTBEAT_MS).unwrap_or(u8::MAX).min(QUIET_HEARTBEATS_MAX))
}

impl Format {
    fn of(headers: &HeaderMap, has_ids: bool) -> Self {
        let mut accepted = headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
        match (accepted.any(|value| value.to_ascii_lowercase().contains(EVENT_STREAM)), has_ids) {
            (true, _) => Self::Events,
            (false, true) => Self::LinesWithIds,
            (false, false) => Self::Lines,
        }
    }

    /// The text between the object of an event and the next event.
    fn separator(self) -> &'static str {
        if self == Self::Events { "\n\n" } else { "\n" }
    }
}

/// The body of the response.
struct Events {
    /// `None` after the subscription has ended.
    deliveries: Option<Deliveries>,
    writer: Writer,
    recent: Arc<Mutex<Recent>>,
    /// Whether the latest chunk was full.
    was_full: bool,
}

impl Stream for Events {
    type Item = Result<Bytes, Refusal>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { deliveries, writer, recent, was_full } = self.get_mut();
        if *was_full {
            writer.json.reserve_chunk();
        }
        while writer.json.fill()
            && let Some(Poll::Ready(item)) = deliveries.as_mut().map(|deliveries| deliveries.poll_decodable(cx))
        {
            if let Err(refusal) = item.and_then(|item| writer.item(item, recent)) {
                *deliveries = None;
                writer.end(refusal);
            }
        }
        let chunk = writer.json.take();
        *was_full = chunk.len() >= CHUNK_BYTES;
        match (chunk.len(), deliveries) {
            (0, Some(_)) => Poll::Pending,
            (0, None) => Poll::Ready(None),
            (_, _) => Poll::Ready(Some(Ok(chunk))),
        }
    }
}

/// Converts the items of deliveries to events, and decides which events carry an id.
struct Writer {
    format: Format,
    json: Json,
    /// Empty until the subscription is confirmed.
    cluster_id: Bytes,
    position: Position,
    /// Whether retained values are still to come.
    awaits_values: bool,
    /// Whether the position has changed since the last id.
    has_moved: bool,
    /// How many bytes the stream must still earn before its next id.
    id_debt_bytes: usize,
    /// How many bytes of messages must precede the next id, unless a heartbeat comes first.
    busy_bytes: usize,
    /// Heartbeats since the last event.
    quiet_heartbeats: u8,
    /// The stream sends a heartbeat of its own after this many.
    quiet_heartbeats_max: u8,
}

impl Writer {
    fn new(format: Format, position: Position, awaits_values: bool) -> Self {
        let mut json = Json::default();
        json.raw(if format == Format::Events { RETRY } else { "" });
        let cluster_id = Bytes::new();
        Self {
            format,
            json,
            cluster_id,
            position,
            awaits_values,
            has_moved: false,
            id_debt_bytes: 0,
            busy_bytes: 0,
            quiet_heartbeats: 0,
            quiet_heartbeats_max: QUIET_HEARTBEATS_MAX,
        }
    }

    /// Continues at the position of an id.
    fn resume(&mut self, resume: &v1::Resume) {
        self.position.advance_all(&resume.cursors);
        // In some clients, an event before the first id of a stream erases the id of the previous stream.
        if self.format == Format::Events {
            self.json.raw("id: ").raw(&self.position.id(&resume.cluster_id)).raw("\n");
        }
    }

    fn item(&mut self, item: Item<Bytes>, recent: &Mutex<Recent>) -> Result<(), Refusal> {
        match item {
            Item::Gaps(gaps) => self.gaps(gaps),
            Item::Rest(rest) => self.rest(&rest),
            Item::Message(part, encoded) => {
                let mut recent = recent.lock().unwrap_or_else(PoisonError::into_inner);
                match recent.find(&encoded) {
                    Found::Text(entry) => self.converted(part, entry),
                    Found::Shared => self.converted(part, recent.keep(&encoded, decode(encoded.clone())?)),
                    Found::Nothing => {
                        drop(recent);
                        self.message(part, decode(encoded)?);
                    }
                }
            }
        }
        Ok(())
    }

    fn converted(&mut self, part: Part, entry: &Entry) {
        let before = self.json.len();
        self.begin_message(part, entry.vbucket, entry.offset);
        self.json.raw(&entry.text).raw(self.format.separator());
        self.earn(self.json.len() - before);
    }

    fn message(&mut self, part: Part, message: v1::Message) {
        let before = self.json.len();
        let payload_bytes = message.payload.len();
        self.begin_message(part, message.vbucket, message.offset);
        self.json.message(message, self.format.separator());
        self.earn(self.json.len() - before + payload_bytes);
    }

    fn begin_message(&mut self, part: Part, vbucket: u32, offset: u64) {
        if part == Part::Messages {
            self.advance(vbucket, offset.saturating_add(1));
        }
        // Values and messages have no event name, so that `onmessage` gets both.
        self.json.raw(if self.format == Format::Events { "data: {" } else { "{" });
        self.json.raw(if part == Part::Messages { r#""type":"message""# } else { r#""type":"value""# });
    }

    /// Counts a message of this size towards the next id.
    fn earn(&mut self, bytes: usize) {
        self.id_debt_bytes = self.id_debt_bytes.saturating_sub(bytes / MESSAGE_BYTES_PER_ID_BYTE);
        self.busy_bytes = self.busy_bytes.saturating_sub(bytes);
        self.quiet_heartbeats = 0;
    }

    /// Writes one event for all gaps with the same reason, because one loss usually concerns many vbuckets.
    fn gaps(&mut self, mut gaps: Vec<v1::Gap>) {
        gaps.iter().for_each(|gap| self.advance(gap.vbucket, gap.to));
        gaps.sort_by_key(|gap| gap.reason);
        for gaps in gaps.chunk_by(|one, other| one.reason == other.reason) {
            let counted = |gap: &v1::Gap| Some(gap.to.saturating_sub(gap.from)).filter(|it| *it < COUNTED_GAP_MAX);
            let range =
                |gap: &v1::Gap| json!({"vbucket": gap.vbucket, "from": gap.from.to_string(), "to": gap.to.to_string()});
            let reason = gaps.first().map(|gap| gap.reason().as_str_name().trim_start_matches("GAP_REASON_"));
            self.event("gap", false, |json| {
                json.field("reason", &reason).field("messages", &gaps.iter().map(counted).sum::<Option<u64>>());
                json.field("ranges", &gaps.iter().map(range).collect::<Vec<_>>());
            });
        }
        // An id follows at once, so that a reconnect does not report the gaps again.
        self.id_debt_bytes = 0;
        self.busy_bytes = 0;
    }

    fn rest(&mut self, rest: &v1::Delivery) {
        if rest.expired > 0 {
            self.event("expired", false, |json| {
                json.field("messages", &rest.expired);
            });
        }
        // The node sends cursors before it evicts the offsets that they pass. With an older id, a reconnect would
        // report a gap of messages that the subscription never wanted.
        if !rest.cursors.is_empty() && self.format != Format::Lines && self.position.advance_all(&rest.cursors) {
            (self.has_moved, self.id_debt_bytes) = (true, 0);
            self.busy_bytes = 0;
        }
        if rest.confirmed.is_some() {
            self.event("ready", true, |_| ());
        }
        if rest.has_latest {
            self.awaits_values = false;
            self.event("latest", true, |_| ());
        }
        if rest.heartbeat.is_some() {
            self.id_debt_bytes = self.id_debt_bytes.saturating_sub(ID_BYTES_PER_HEARTBEAT);
            self.busy_bytes = 0;
            self.quiet_heartbeats += 1;
        }
        // Firefox ignores the id of an event without data, so the id gets an event of its own.
        if self.has_moved && self.id_debt_bytes == 0 && self.busy_bytes == 0 && !self.awaits_values {
            self.event("position", true, |_| ());
        }
        if self.quiet_heartbeats >= self.quiet_heartbeats_max {
            self.quiet_heartbeats = 0;
            self.json.raw(if self.format == Format::Events { ":\n\n" } else { "{\"type\":\"heartbeat\"}\n" });
        }
    }

    fn end(&mut self, refusal: Refusal) {
        self.event("end", !self.cluster_id.is_empty(), |json| Failure::from(refusal).describe(json));
    }

    fn advance(&mut self, vbucket: u32, offset: u64) {
        if self.format != Format::Lines {
            self.position.advance(vbucket, offset);
            self.has_moved = true;
        }
    }

    /// Writes an event that is no message. `fields` adds to its object.
    fn event(&mut self, name: &str, wants_id: bool, fields: impl FnOnce(&mut Json)) {
        let has_id = wants_id && !self.awaits_values && self.format != Format::Lines;
        let id = has_id.then(|| self.position.id(&self.cluster_id));
        if let Some(id) = &id {
            (self.has_moved, self.id_debt_bytes) = (false, id.len());
            self.busy_bytes = self.position.vbuckets() * BUSY_BYTES_PER_VBUCKET;
        }
        if self.format == Format::Events {
            if let Some(id) = &id {
                self.json.raw("id: ").raw(id).raw("\n");
            }
            self.json.raw("event: ").raw(name).raw("\ndata: ");
        }
        fields(self.json.raw("{").field("type", name));
        if let Some(id) = id.filter(|_| self.format == Format::LinesWithIds) {
            self.json.field("id", &id);
        }
        self.json.raw("}").raw(self.format.separator());
        self.quiet_heartbeats = 0;
    }
}

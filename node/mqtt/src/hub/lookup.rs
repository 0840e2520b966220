//! Fetches the retained values for new filters, by a *lookup*: a subscription that starts with `latest`.
//!
//! The session fetches a page only when it has sent the last one, so no limit of a queue drops a value. But an open
//! subscription holds memory, and streams to other nodes. So a worker has only a few places for *long* lookups, which go
//! beyond their first page. A lookup without a place is *parked*: it closes, and later skips the values that it has had.
//! Full memory parks a lookup too, also after its last page.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Delivery, Latest, start::Start};
use broky_records::Action;
use bytes::Bytes;

use super::Common;
use super::session::MqttSession;
use super::source::{RETRY_PAUSE, Scanned, open, scan};
use crate::driver::{Context, Ticket};
use crate::records::Number;
use crate::report::Note;
use crate::topic::{has_wildcard, patterns};

/// The most lookups of a hub that read their first page. They never wait for a client.
pub(super) const BUSY_MAX: usize = 8;
const FILTERS_PER_LOOKUP: usize = 64;
const FIRST_PAGE_BYTES: usize = 32 << 10;
/// The most long lookups of a node, and the room for sessions that it needs for each.
const LONG_MAX: usize = 32;
const LONG_BYTES: usize = 1 << 20;
/// How long a lookup stays open for a client that takes no page: when all places are taken, and otherwise.
const PATIENCE_MIN: Duration = Duration::from_millis(100);
const PATIENCE_MAX: Duration = Duration::from_secs(5);

pub(super) enum Lookup {
    /// The session is in [`Common::asking`].
    Waiting,
    /// Waits for this time, and until the session has sent its values.
    Paused(Timestamp),
    /// Waits until the client can take further values, and the worker has a place.
    Parked,
    Open(Box<Reading>),
    /// Has read all values of these filters, and waits until the session has sent them.
    Complete(Vec<Number>),
}

pub(super) struct Reading {
    ticket: Ticket,
    filters: Vec<Number>,
    /// The bytes of the first page so far. `None` for a long lookup.
    first_bytes: Option<usize>,
    /// When the last frame came. `None` while the next one is requested.
    read_at: Option<Timestamp>,
}

impl MqttSession {
    pub(super) fn ask_for_values(&mut self, hub: &mut Common) {
        if self.lookup.is_none() && self.filters.all.iter().any(|(_, filter)| filter.lacks_values) {
            self.lookup = Some(Lookup::Waiting);
            hub.asking.push_back(self.key);
        }
    }

    /// Call this when the session leaves [`Common::asking`].
    pub(super) fn begin_lookup(&mut self, cx: &mut Context<'_>, hub: &mut Common) {
        if self.lookup.take_if(|lookup| matches!(lookup, Lookup::Waiting)).is_none() {
            return;
        }
        if self.values.bytes > 0 {
            self.lookup = Some(Lookup::Paused(cx.now));
        } else if self.open_lookup(cx, hub, Some(0)) {
            hub.busy.insert(self.key);
        } else {
            self.wake(hub);
        }
    }

    /// Returns false when no filter lacks values.
    fn open_lookup(&mut self, cx: &mut Context<'_>, hub: &Common, first_bytes: Option<usize>) -> bool {
        self.forget_ended_lookup();
        let due = self.filters.all.iter().filter(|(_, filter)| filter.lacks_values);
        // An interrupted lookup ends before that of newer filters, or its values would repeat.
        let due = due.filter(|(number, _)| self.looked_up.as_ref().is_none_or(|it| it.filters.contains(number)));
        let (filters, texts): (Vec<_>, Vec<_>) =
            due.take(FILTERS_PER_LOOKUP).map(|(number, filter)| (*number, &*filter.text)).unzip();
        if texts.is_empty() {
            return false;
        }
        let mut open = open(texts.iter().flat_map(|text| patterns(text)).collect(), Start::Latest(Latest::default()));
        if !texts.iter().any(|text| has_wildcard(text)) {
            open.key_partitions = texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect();
        }
        let ticket = cx.ticket(hub.changes.host, Some(self.key));
        cx.act(Action::Open(ticket, open));
        cx.act(Action::Read(ticket));
        self.lookup = Some(Lookup::Open(Box::new(Reading { ticket, filters, first_bytes, read_at: None })));
        true
    }

    /// Returns when to call this again.
    pub(super) fn continue_lookup(&mut self, cx: &mut Context<'_>, hub: &mut Common) -> Option<Timestamp> {
        let has_sent_all = self.values.bytes == 0;
        if has_sent_all && self.lookup.is_none() {
            self.forget_ended_lookup();
        }
        match self.lookup.as_mut()? {
            Lookup::Paused(until) if cx.now < *until => return Some(*until),
            Lookup::Paused(_) if has_sent_all => {
                self.lookup = Some(Lookup::Waiting);
                hub.asking.push_back(self.key);
            }
            Lookup::Parked if has_sent_all => return self.resume_lookup(cx, hub),
            Lookup::Complete(filters) if has_sent_all => {
                let filters = std::mem::take(filters);
                self.lookup = None;
                self.finish_values(hub, &filters);
                self.ask_for_values(hub);
                // Live messages and changes have waited for the values, and need a further step.
                hub.ready.push(self.key);
            }
            Lookup::Open(reading) => {
                let waited = cx.now.since(reading.read_at?);
                if has_sent_all || reading.first_bytes.is_some() {
                    reading.read_at = None;
                    cx.act(Action::Read(reading.ticket));
                } else if waited < if has_place(cx) { PATIENCE_MAX } else { PATIENCE_MIN } {
                    return Some(cx.now.plus(PATIENCE_MIN));
                } else {
                    self.close_lookup(cx, hub);
                    self.lookup = Some(Lookup::Parked);
                }
            }
            Lookup::Paused(_) | Lookup::Parked | Lookup::Waiting | Lookup::Complete(_) => {}
        }
        None
    }

    fn resume_lookup(&mut self, cx: &mut Context<'_>, hub: &Common) -> Option<Timestamp> {
        if !self.can_send(cx) {
            return None;
        }
        if !has_place(cx) {
            return Some(cx.now.plus(RETRY_PAUSE));
        }
        if self.open_lookup(cx, hub, None) {
            cx.out.long_lookups += 1;
            return None;
        }
        self.lookup = None;
        Some(cx.now)
    }

    pub(super) fn close_lookup(&mut self, cx: &mut Context<'_>, hub: &mut Common) {
        if let Some(Lookup::Open(reading)) = self.lookup.take() {
            hub.busy.remove(&self.key);
            cx.out.long_lookups -= usize::from(reading.first_bytes.is_none());
            cx.act(Action::Close(reading.ticket));
        }
    }

    pub(super) fn handle_values(
        &mut self,
        cx: &mut Context<'_>,
        hub: &mut Common,
        ticket: Ticket,
        frame: &Result<Bytes, Refusal>,
    ) {
        let numbers = match &self.lookup {
            Some(Lookup::Open(reading)) if reading.ticket == ticket => reading.filters.clone(),
            Some(Lookup::Open(_) | Lookup::Waiting | Lookup::Paused(_) | Lookup::Parked | Lookup::Complete(_))
            | None => return,
        };
        self.wake(hub);
        let scanned: Scanned<'_, Delivery> = match scan(frame) {
            Ok(scanned) => scanned,
            Err(refusal) => {
                self.close_lookup(cx, hub);
                self.lookup = Some(Lookup::Paused(cx.now.plus(RETRY_PAUSE)));
                return cx.note(Note::Retries(refusal));
            }
        };
        self.filters.prolong_wait(cx.now);
        if !scanned.messages.is_empty() {
            self.enqueue_values(cx, hub, &numbers, &scanned);
        }
        if !scanned.rest.has_latest {
            return self.count_frame(cx, hub, scanned.messages.iter().map(|(stored, _)| stored.len()).sum());
        }
        self.close_lookup(cx, hub);
        self.lookup = Some(Lookup::Complete(numbers));
    }

    /// After its first page, the lookup takes a place, or is parked.
    fn count_frame(&mut self, cx: &mut Context<'_>, hub: &mut Common, bytes: usize) {
        let Some(Lookup::Open(reading)) = &mut self.lookup else { unreachable!("a closed lookup has a frame") };
        reading.read_at = Some(cx.now);
        let Some(first_bytes) = &mut reading.first_bytes else { return };
        *first_bytes += bytes;
        if *first_bytes <= FIRST_PAGE_BYTES.min(cx.settings.queue_bytes_max / 16) {
            return;
        }
        if has_place(cx) {
            reading.first_bytes = None;
            cx.out.long_lookups += 1;
            hub.busy.remove(&self.key);
        } else {
            self.close_lookup(cx, hub);
            self.lookup = Some(Lookup::Parked);
        }
    }
}

fn has_place(cx: &Context<'_>) -> bool {
    cx.out.long_lookups
        < (cx.node.shard().room().share_bytes / LONG_BYTES).clamp(1, LONG_MAX).div_ceil(cx.settings.workers)
}

//! Fetches the retained values for new filters, by a short subscription that starts with `latest`.
//!
//! The session reads the next frame only when it has sent the last one, so no limit of a queue drops a value. The filter
//! is active before the lookup begins. A value that is newer than the filter comes as a live message, and the lookup omits it.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Delivery, Latest, start::Start};
use bytes::Bytes;

use super::session::MqttSession;
use super::source::{RETRY_PAUSE, Scanned, open, scan};
use super::{Common, copy};
use crate::codec::Header;
use crate::driver::{Action, Context, MESSAGE_BYTES_MAX, Ticket};
use crate::message::Message;
use crate::records::{Kind, Lane, Number};
use crate::report::{Loss, Note};
use crate::topic::{has_wildcard, matches, patterns};

/// A hub opens no lookup while this many wait for the node. Lookups that wait for their clients do not count.
pub(super) const BUSY_MAX: usize = 8;
const FILTERS_PER_LOOKUP: usize = 64;

pub(super) enum Lookup {
    /// The session is in [`Common::asking`].
    Waiting,
    Paused(Timestamp),
    Open(Box<(Ticket, Vec<Number>)>),
}

/// Lets an interrupted lookup for the same filters skip the values that the session has had. They come by rising offsets.
pub(super) struct Progress {
    filters: Vec<Number>,
    next: BTreeMap<u32, u64>,
}

impl MqttSession {
    pub(super) fn ask_for_values(&mut self, hub: &mut Common) {
        if self.lookup.is_none() && self.filters.all.iter().any(|(_, filter)| filter.lacks_values) {
            self.lookup = Some(Lookup::Waiting);
            hub.asking.push_back(self.key);
        }
    }

    pub(super) fn open_lookup(&mut self, cx: &mut Context<'_>, hub: &mut Common) {
        if self.lookup.take_if(|lookup| matches!(lookup, Lookup::Waiting)).is_none() {
            return;
        }
        let due = self.filters.all.iter().filter(|(_, filter)| filter.lacks_values).take(FILTERS_PER_LOOKUP);
        let (numbers, texts): (Vec<_>, Vec<_>) = due.map(|(number, filter)| (*number, &*filter.text)).unzip();
        if texts.is_empty() {
            return self.wake(hub);
        }
        let mut open = open(texts.iter().flat_map(|text| patterns(text)).collect(), Start::Latest(Latest::default()));
        if !texts.iter().any(|text| has_wildcard(text)) {
            open.key_partitions = texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect();
        }
        let ticket = cx.ticket(hub.changes.host, Some(self.key));
        cx.act(Action::Open(ticket, open));
        self.lookup = Some(Lookup::Open(Box::new((ticket, numbers))));
        self.continue_lookup(cx, hub);
    }

    /// Returns the end of a pause.
    pub(super) fn continue_lookup(&mut self, cx: &mut Context<'_>, hub: &mut Common) -> Option<Timestamp> {
        match self.lookup.as_ref()? {
            Lookup::Paused(until) if cx.now < *until => return Some(*until),
            Lookup::Paused(_) => {
                self.lookup = Some(Lookup::Waiting);
                hub.asking.push_back(self.key);
            }
            Lookup::Open(open) if self.values.bytes == 0 && hub.busy.insert(self.key) => cx.act(Action::Read(open.0)),
            Lookup::Open(_) | Lookup::Waiting => {}
        }
        None
    }

    pub(super) fn close_lookup(&mut self, cx: &mut Context<'_>, hub: &mut Common) {
        if let Some(Lookup::Open(open)) = self.lookup.take() {
            hub.busy.remove(&self.key);
            cx.act(Action::Close(open.0));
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
            Some(Lookup::Open(open)) if open.0 == ticket => open.1.clone(),
            Some(Lookup::Open(_) | Lookup::Waiting | Lookup::Paused(_)) | None => return,
        };
        hub.busy.remove(&self.key);
        self.wake(hub);
        let scanned: Scanned<'_, Delivery> = match scan(frame) {
            Ok(scanned) => scanned,
            Err(refusal) => {
                self.close_lookup(cx, hub);
                self.lookup = Some(Lookup::Paused(cx.now.plus(RETRY_PAUSE)));
                return cx.note(Note::Retries(refusal));
            }
        };
        if !scanned.messages.is_empty() {
            self.enqueue_values(cx, hub, &numbers, &scanned);
        }
        if scanned.rest.has_latest {
            self.looked_up = None;
            for (number, filter) in self.filters.all.iter_mut().filter(|(number, _)| numbers.contains(number)) {
                filter.lacks_values = false;
                hub.changes.put(Kind::Filter, *number, filter);
            }
            self.close_lookup(cx, hub);
            self.ask_for_values(hub);
        }
    }

    fn enqueue_values(
        &mut self,
        cx: &mut Context<'_>,
        hub: &mut Common,
        numbers: &[Number],
        scanned: &Scanned<'_, Delivery>,
    ) {
        let filters = self.filters.all.iter().filter(|(number, _)| numbers.contains(number));
        let filters: Vec<_> = filters.map(|(_, filter)| (filter.text.clone(), filter.options)).collect();
        let live: Vec<_> = self.live.entries().iter().map(|entry| hub.pool.of(entry).message.clone()).collect();
        let mut queued = BTreeMap::<_, Vec<&Message>>::new();
        live.iter().for_each(|message| queued.entry((message.place.0, message.topic())).or_default().push(message));
        let progress = self.looked_up.take().filter(|it| it.filters == numbers);
        let mut progress =
            progress.unwrap_or_else(|| Box::new(Progress { filters: numbers.to_vec(), next: BTreeMap::new() }));
        for (stored, fields) in &scanned.messages {
            let matching = filters.iter().filter(|(text, options)| matches(text, options, fields.key.of(stored)));
            let mut matching: Vec<_> = matching.map(|(_, options)| *options).collect();
            let next = progress.next.entry(fields.vbucket).or_default();
            if matching.is_empty() || !(*next..hub.source.positions.of(fields.vbucket).0).contains(&fields.offset) {
                continue;
            }
            *next = fields.offset + 1;
            let Some(value) = copy(cx, stored, fields).filter(|it| it.retain) else { continue };
            let of_topic = queued.get(&(value.place.0, value.topic())).map_or(&[][..], Vec::as_slice);
            let Some(lane) = lane_of(&value, of_topic) else { continue };
            matching.retain(|options| !options.no_local || value.publisher != self.publisher);
            match Header::merge(&value, Lane::Values, matching.iter()) {
                Some(_) if stored.len() > MESSAGE_BYTES_MAX => self.lose(cx, hub, Loss::TooLarge, 1),
                Some(header) if lane == Lane::Live => {
                    let key = hub.keep(Arc::new(value), lane, [(self.number, &header)].into_iter());
                    self.enqueue(cx, hub, key, header);
                }
                Some(header) => self.enqueue_value(hub, Arc::new(value), header),
                None => {}
            }
        }
        self.looked_up = Some(progress);
    }
}

/// The lane of a value, given the live messages of its topic in the queue. `None` when one of them replaces the value.
///
/// Older messages can remain from a removed filter. The value follows them, or the client would end with a stale one.
fn lane_of(value: &Message, queued: &[&Message]) -> Option<Lane> {
    let has_older = queued.iter().any(|it| it.place < value.place);
    let replaces = |it: &&Message| it.place == value.place || has_older && it.retain && it.place > value.place;
    (!queued.iter().any(replaces)).then_some(if has_older { Lane::Live } else { Lane::Values })
}

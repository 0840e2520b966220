//! Queues the retained values that a [lookup](super::lookup) has found.
//!
//! The filter is active before the lookup begins. A value that is newer than the filter comes as a live message instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::Offset;
use broky_proto::v1::{Delivery, SettleKind};

use super::lookup::Lookup;
use super::session::MqttSession;
use super::source::Scanned;
use super::{Common, copy};
use crate::codec::Header;
use crate::driver::{Context, MESSAGE_BYTES_MAX};
use crate::message::Message;
use crate::records::{Kind, Lane, Number};
use crate::report::Loss;
use crate::topic::{GAPS, matches};

/// Lets an interrupted lookup skip the values that the session has had. They come by rising offsets.
/// It outlasts the lookup until the session has sent them all.
pub(super) struct Progress {
    pub(super) filters: Vec<Number>,
    next: BTreeMap<u32, u64>,
}

impl MqttSession {
    /// Whether the latest lookup could fetch its unsent values again, because all its filters remain.
    pub(super) fn can_return_values(&self) -> bool {
        let remains = |number: &Number| self.filters.all.iter().any(|(it, _)| it == number);
        self.values.bytes > 0 && self.looked_up.as_ref().is_some_and(|it| it.filters.iter().all(remains))
    }

    /// Drops the unsent values of the latest lookup, and parks it, so that it fetches them again. Returns whether there were any.
    pub(super) fn return_values(&mut self, cx: &mut Context<'_>, hub: &mut Common) -> bool {
        let Some(mut progress) = self.looked_up.take() else { return false };
        let unsent = self.values.extract(&hub.pool, |it| hub.pool.of(it).message.topic() != GAPS.as_bytes());
        let has_unsent = !unsent.is_empty();
        for entry in unsent {
            let (vbucket, offset) = hub.pool.of(&entry).message.place;
            progress.next.entry(vbucket.0.into()).and_modify(|next| *next = offset.0.min(*next));
            self.release(hub, entry, SettleKind::Ack);
        }
        if has_unsent {
            self.set_lacks_values(hub, &progress.filters, true);
            self.close_lookup(cx, hub);
            self.lookup = Some(Lookup::Parked);
            self.wake(hub);
        }
        self.looked_up = Some(progress);
        has_unsent
    }

    pub(super) fn set_lacks_values(&mut self, hub: &mut Common, numbers: &[Number], lacks_values: bool) {
        for (number, filter) in &mut self.filters.all {
            if numbers.contains(number) && filter.lacks_values != lacks_values {
                filter.lacks_values = lacks_values;
                hub.changes.put(Kind::Filter, *number, filter);
            }
        }
    }

    /// Forgets the progress of a lookup that has ended. Call this only when the session has sent all values.
    pub(super) fn forget_ended_lookup(&mut self) {
        let mut due = self.filters.all.iter().filter(|(_, filter)| filter.lacks_values);
        self.looked_up.take_if(|it| !due.any(|(number, _)| it.filters.contains(number)));
    }

    pub(super) fn enqueue_values(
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
        let mut progress = self
            .looked_up
            .take()
            .unwrap_or_else(|| Box::new(Progress { filters: numbers.to_vec(), next: BTreeMap::new() }));
        for (stored, fields) in &scanned.messages {
            let next = progress.next.entry(fields.vbucket).or_default();
            if fields.offset < *next {
                continue;
            }
            let matching = filters.iter().filter(|(text, options)| matches(text, options, fields.key.of(stored)));
            let mut matching: Vec<_> = matching.map(|(_, options)| *options).collect();
            if matching.is_empty() || !self.may_read(fields.key.of(stored)) {
                continue;
            }
            if hub.source.positions.of(fields.vbucket).0 <= fields.offset {
                self.filters.coming.insert(fields.vbucket, Offset(fields.offset));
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

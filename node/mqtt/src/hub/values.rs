//! Queues the retained values that a [lookup](super::lookup) has found.
//!
//! The filter is active before the lookup begins. A value that is newer than the filter comes as a live message instead.
//!
//! **Invariant:** a filter *lacks values* until the session has sent the last one, and its record says so. So the session can
//! always *return* its unsent values: it drops them, and a lookup fetches them again, also at the next host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broky_proto::id::Offset;
use broky_proto::v1::{Delivery, SettleKind};

use super::lookup::Lookup;
use super::queue::{Entry, Keeper};
use super::session::MqttSession;
use super::source::Scanned;
use super::{Common, copy};
use crate::codec::Header;
use crate::driver::{Context, MESSAGE_BYTES_MAX};
use crate::message::Message;
use crate::records::{Kind, Lane, Number};
use crate::report::Loss;
use crate::topic::matches;

/// Lets an interrupted lookup skip the values that the session has had. They come by rising offsets.
pub(super) struct Progress {
    pub(super) filters: Vec<Number>,
    next: BTreeMap<u32, u64>,
}

impl MqttSession {
    /// Drops the unsent values, and parks their lookup, so that it fetches them again. Returns whether there were any.
    pub(super) fn return_values(&mut self, cx: &mut Context<'_>, hub: &mut Common) -> bool {
        let has_unsent = self.drop_unsent_values(hub);
        if has_unsent {
            self.close_lookup(cx, hub);
            self.lookup = Some(Lookup::Parked);
            self.wake(hub);
        }
        has_unsent
    }

    /// Drops the unsent values that a filter lacks, and returns whether there were any. The lookup must not be open afterwards.
    ///
    /// Other values are rare: a failover has cut a batch between a filter and the deliveries of its last values.
    pub(super) fn drop_unsent_values(&mut self, hub: &mut Common) -> bool {
        if self.values.bytes == 0 {
            return false;
        }
        let due: Vec<_> = self.filters.all.iter().map(|(_, filter)| filter).filter(|it| it.lacks_values).collect();
        let unsent = self.values.extract(&hub.pool, |entry| {
            let message = &hub.pool.of(entry).message;
            !message.is_notice() && due.iter().any(|filter| matches(&filter.text, &filter.options, message.topic()))
        });
        let has_unsent = !unsent.is_empty();
        for entry in unsent {
            let (vbucket, offset) = hub.pool.of(&entry).message.place;
            if let Some(progress) = &mut self.looked_up {
                progress.next.entry(vbucket.0.into()).and_modify(|next| *next = offset.0.min(*next));
            }
            self.release(hub, entry, SettleKind::Ack);
        }
        has_unsent
    }

    /// Call this when the session has sent all values of these filters.
    pub(super) fn finish_values(&mut self, hub: &mut Common, numbers: &[Number]) {
        for (number, filter) in self.filters.all.iter_mut().filter(|(number, _)| numbers.contains(number)) {
            filter.lacks_values = false;
            hub.changes.put(Kind::Filter, *number, filter);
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
        let topics: BTreeSet<_> = scanned.messages.iter().map(|(stored, fields)| fields.key.of(stored)).collect();
        let live = self.live.entries().iter().map(|entry| &hub.pool.of(entry).message);
        let live: Vec<_> = live.filter(|message| topics.contains(message.topic())).cloned().collect();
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
                Some(header) if lane == Lane::Live => self.enqueue_among_live(cx, hub, Arc::new(value), header),
                Some(header) => self.enqueue_value(hub, Arc::new(value), header),
                None => {}
            }
        }
        self.looked_up = Some(progress);
    }

    /// Queues a value behind the older messages of its topic, and before the newer ones.
    fn enqueue_among_live(&mut self, cx: &mut Context<'_>, hub: &mut Common, value: Arc<Message>, header: Header) {
        let is_newer = |entry: &Entry| {
            let message = &hub.pool.of(entry).message;
            message.place.0 == value.place.0 && message.place > value.place && message.topic() == value.topic()
        };
        let Some((index, newer)) = self.live.entries().iter().enumerate().find(|(_, entry)| is_newer(entry)) else {
            let key = hub.keep(value, Lane::Live, [(self.number, &header)].into_iter());
            return self.enqueue(cx, hub, key, header);
        };
        if header.is_acknowledged() && hub.changes.host.is_some() {
            // Records cannot express a place within a queue. The older messages remain from a removed filter, so they wait.
            return self.enqueue_value(hub, value, header);
        }
        // A host stores the number of a queue's first message, so the numbers must not fall.
        let number = hub.pool.of(newer).number;
        let key = hub.pool.insert(value, number, Keeper::None);
        let entry = hub.pool.entry(key, header);
        self.live.insert(&hub.pool, index, entry);
    }
}

/// The lane of a value, given the live messages of its topic in the queue. `None` when one of them replaces the value.
///
/// Older messages can remain from a removed filter, and an offline session misses values with QoS 0. The value follows the
/// older messages, or the client would end with a stale one.
fn lane_of(value: &Message, queued: &[&Message]) -> Option<Lane> {
    let has_older = queued.iter().any(|it| it.place < value.place);
    let replaces = |it: &&Message| it.place == value.place || has_older && it.retain && it.place > value.place;
    (!queued.iter().any(replaces)).then_some(if has_older { Lane::Live } else { Lane::Values })
}

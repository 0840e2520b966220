//! *Parked* messages: scheduled ones that are not due, and dead letters that stay with their group.
//!
//! They are part of the backlog, so they survive what it survives, and count towards its limit. But they are no lag, and
//! they block no key_partition. When a message is no longer parked, it queues behind the waiting ones.
//!
//! A due time follows from the stored message and the cluster clock. So a scheduled message needs no state in the records,
//! and a failover does not change its due time.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::ERROR_BYTES_MAX;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::v1::Restored;
use broky_proto::wire::{Fields, Terms, stored_messages};

use crate::Clock;
use crate::backlog::Place;
use crate::group::Group;
use crate::message::{Message, State};
use crate::options::Mode;
use crate::pool::Key;

/// One turn queues at most this many due messages, so that a million of them do not stall the worker.
const DUE_MAX: usize = 4_096;
/// Wall clocks that differ from the cluster clock by more than this are wrong: 1 s.
const CLOCK_ERROR_NS_MAX: i64 = 1_000_000_000;
/// The memory of an entry of [`Parked::scheduled`], and that of an error besides its text.
const ENTRY_BYTES: usize = 48;

#[derive(Default)]
pub(crate) struct Parked {
    /// By due time on the cluster clock.
    pub(crate) scheduled: BTreeSet<(i64, VBucketId, Offset)>,
    pub(crate) dead: usize,
    /// The memory of the errors of all messages.
    error_bytes: usize,
}

impl Parked {
    pub(crate) fn len(&self) -> usize {
        self.scheduled.len() + self.dead
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.scheduled.len() * ENTRY_BYTES + self.error_bytes
    }

    /// Replaces the error of a message. An empty text removes it.
    #[inline]
    pub(crate) fn set_error(&mut self, message: &mut Message, error: &str) {
        self.error_bytes -= message.error.take().map_or(0, |old| old.len() + ENTRY_BYTES);
        if !error.is_empty() {
            let (kept, _) = error.split_at(error.floor_char_boundary(ERROR_BYTES_MAX));
            self.error_bytes += kept.len() + ENTRY_BYTES;
            message.error = Some(kept.to_owned().into());
        }
    }
}

impl Message {
    /// The encoded message, its fields and its terms. `None` when it has no terms.
    fn terms(&self) -> Option<(&[u8], Fields, Terms)> {
        let (_, encoded) = stored_messages(self.body.as_ref().filter(|_| self.has_terms)?).next()?.ok()?;
        let fields = Fields::scan(encoded).ok().filter(|fields| fields.has_terms)?;
        Some((encoded, fields, Terms::of(encoded, &fields)))
    }

    /// Whether the message is a job from a backup.
    pub(crate) fn is_restored(&self) -> bool {
        self.terms().is_some_and(|(encoded, _, terms)| terms.restored(encoded).is_some())
    }

    /// Gives a claimed message its priority, if that cannot change the order of its key_partition.
    pub(crate) fn read_priority(&mut self, mode: Mode) {
        if mode != Mode::Exclusive && self.partition.is_none() && !matches!(self.state, State::Queued) {
            self.priority = self.terms().map_or(0, |(.., terms)| terms.priority);
        }
    }

    /// Moves a due time a little, if the wall clocks put it later. A leader's cluster clock can lag by the delay of a reading, so
    /// that clock alone could make a message early.
    fn confirm_due(&self, due_ns: i64, clock: Clock) -> i64 {
        let by_wall = self.due_unix_ns().saturating_sub(clock.unix_ns).saturating_add(clock.cluster_ns);
        if (0..=CLOCK_ERROR_NS_MAX).contains(&by_wall.saturating_sub(due_ns)) { by_wall } else { due_ns }
    }

    /// When the message was stored or became due, in Unix nanoseconds.
    fn due_unix_ns(&self) -> i64 {
        self.stored_at.saturating_add(self.terms().map_or(0, |(.., terms)| terms.delay_ns(self.stored_at)))
    }
}

impl Group {
    /// Applies the terms of a message that is in no queue. Returns whether the message is scheduled now.
    #[cold]
    pub(crate) fn apply_terms(&mut self, key: Key<Message>) -> bool {
        let message = &mut self.messages[key];
        let Some((encoded, fields, terms)) = message.terms() else { return false };
        let restored = terms.restored(encoded);
        message.priority = terms.priority;
        message.is_unordered = terms.is_scheduled();
        if terms.priority > 0 {
            self.recalls.way_at.get_or_insert_default();
        }
        if message.is_released || message.attempts > 0 {
            return false;
        }
        let mut due_ns = fields.ts_cluster.saturating_add(terms.delay_ns(fields.ts_broker));
        if Bug::DueByWallClock.is_planted() {
            due_ns = message.due_unix_ns() - self.clock.unix_ns + self.clock.cluster_ns;
        }
        due_ns = message.confirm_due(due_ns, self.clock);
        let is_early = terms.is_scheduled() && self.clock.cluster_ns < due_ns;
        if is_early {
            self.transition(key, State::Scheduled { due_ns });
        } else if let Some(restored) = restored.filter(|it| it.attempts > 0 || it.is_dead || it.delay_ms > 0) {
            self.apply_restored(key, &restored);
        }
        is_early
    }

    fn apply_restored(&mut self, key: Key<Message>, restored: &Restored) {
        let message = &mut self.messages[key];
        message.attempts = restored.attempts;
        message.failures = restored.failures;
        message.is_kept_dead = restored.is_dead;
        message.is_released = true;
        self.parked.set_error(message, &restored.error);
        if restored.delay_ms > 0 {
            let until = self.clock.now.plus(Duration::from_millis(restored.delay_ms.into()));
            self.delays.0.insert((message.vbucket, message.offset), until);
        }
    }

    /// When the next scheduled message is due.
    pub(crate) fn first_due(&self) -> Option<Timestamp> {
        self.parked.scheduled.first().map(|(due_ns, ..)| self.clock.now.plus(self.time_until(*due_ns)))
    }

    /// The time until the cluster clock shows `cluster_ns`.
    pub(crate) fn time_until(&self, cluster_ns: i64) -> Duration {
        Duration::from_nanos(cluster_ns.saturating_sub(self.clock.cluster_ns).try_into().unwrap_or(0))
    }

    pub(crate) fn queue_due(&mut self) {
        for _ in 0..DUE_MAX {
            let first = self.parked.scheduled.first().filter(|(due_ns, ..)| *due_ns <= self.clock.cluster_ns);
            let Some(&(due_ns, vbucket, offset)) = first else { return };
            let Some(key) = self.find_unsettled(vbucket, offset) else {
                unreachable!("{vbucket}:{offset} is scheduled, and unknown")
            };
            let due_ns = self.messages[key].confirm_due(due_ns, self.clock);
            if due_ns <= self.clock.cluster_ns {
                self.unpark(key)
            } else {
                self.transition(key, State::Scheduled { due_ns })
            }
        }
    }

    /// Makes a message a dead letter that stays. The later messages of its key_partition continue.
    #[cold]
    pub(crate) fn keep_dead(&mut self, key: Key<Message>) {
        if self.messages[key].expires_at < self.clock.cluster_ns {
            return self.expire(key);
        }
        self.transition(key, State::Dead);
        let message = &mut self.messages[key];
        message.dead = None;
        // Only a chunk can store the error.
        if message.error.is_some() && matches!(message.place, Place::Unsaved { .. }) {
            self.backlog.hasten();
        }
        if let Some(partition) = message.partition.take() {
            self.partitions.handle_settled(partition, message, &mut self.members);
        }
        if !std::mem::replace(&mut message.is_kept_dead, true) {
            self.stats.dead_letters += 1;
            self.mark_changed(key);
        }
    }

    /// Queues a parked message like a new one.
    pub(crate) fn unpark(&mut self, key: Key<Message>) {
        let message = &mut self.messages[key];
        message.is_kept_dead = false;
        message.is_unordered = true;
        message.is_retry = false;
        message.failures = 0;
        message.suspicions = 0;
        if self.needs_partition(key) {
            self.enter_partition(key);
        }
        self.release(key, None);
    }

    /// Since when the oldest message that is not parked has been due, in Unix nanoseconds. Looks only at the first
    /// message of each list, because millions of parked messages may precede it.
    pub(crate) fn waiting_since_unix_ns(&self) -> Option<i64> {
        let held = self.members.all.iter().filter_map(|(_, member)| member.held.first());
        let timed = self.schedule.first_delayed().into_iter().chain(self.leases.by_deadline.first());
        let timed = timed.filter_map(|(_, vbucket, offset)| self.find_unsettled(*vbucket, *offset));
        let queued = self
            .schedule
            .queues()
            .chain(self.partitions.queues().take(DUE_MAX))
            .flat_map(|queue| [queue.first(), queue.first_fresh()]);
        let first = self.backlog.arrivals.first().into_iter().chain(held).chain(timed).chain(queued.flatten());
        let unparked = first
            .map(|key| &self.messages[key])
            .filter(|it| it.body.is_some() && !it.is_kept_dead && !it.state.is_parked());
        unparked.map(Message::due_unix_ns).min()
    }
}

impl State {
    pub(crate) fn is_parked(self) -> bool {
        matches!(self, Self::Scheduled { .. } | Self::Dead)
    }
}

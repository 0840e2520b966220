//! Keeps a backlog within its limit.
//!
//! With `drop_oldest`, a new message beyond the limit displaces as many bytes of the oldest waiting messages. A limit that
//! falls below the backlog's size costs no message by itself. With `reject`, the group drops nothing: the coordinator lets
//! the nodes admit only [`Group::free_bytes`]. Messages that were already under way may exceed the limit by a margin.
//!
//! A job from a backup is larger than its original. So such jobs may exceed the limit by a margin, and a full backlog fits
//! into a group with the same options.
//!
//! *History* is the messages from before the group's creation or last seek. The coordinator reads it faster than any member
//! works. So while it reads history, it pauses at the limit, and drops nothing.

use std::time::Duration;

use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::time::Timestamp;

use crate::group::{Group, MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX};
use crate::message::{Message, State};
use crate::options::WhenFull;
use crate::pool::Key;

/// With `reject`, the coordinator stops reading when this many bytes, plus half the limit, have arrived beyond the limit.
const MARGIN_BYTES: usize = 4 << 20;
/// Jobs from a backup may exceed a limit by a quarter of it. They may double a limit of up to this size.
const RESTORE_MARGIN_BYTES: usize = 1 << 20;
/// After this time without history, the group has read all of it.
const HISTORY_SILENCE: Duration = Duration::from_secs(1);
/// `Timeline::started_at` of a group that has read its history. Records of broky 0.2 have 0.
const NO_HISTORY: i64 = 1;
/// The memory of a key_partition with unsettled messages, in the mode `key_affinity`.
const PARTITION_BYTES: usize = 128;
/// The memory of the entry for a message with a time to live.
const EXPIRY_BYTES: usize = 48;
/// The memory of an unconfirmed gap.
const GAP_BYTES: usize = 64;

/// The limits that the coordinator's node sets for a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// The backlog's limit in bytes, unless the option `backlog_max` is lower.
    pub backlog_bytes: usize,
    /// The group assigns no more messages while its members hold this many bytes.
    pub outstanding_bytes: usize,
    /// When this many messages are unsaved, the group saves them at once. At most [`MESSAGES_HELD_MAX`].
    pub unsaved_messages: usize,
    /// Whether all nodes can read saved messages. If not, the group saves and drops nothing, and pauses at its limits.
    pub may_save: bool,
}

/// A limit that keeps a group from reading or delivering.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The backlog is full, and further messages wait in the log.
    Backlog,
    /// Too many messages are not saved yet.
    Unsaved,
    /// The members' messages and the uncommitted dead letters take [`Room::outstanding_bytes`], or the whole backlog.
    Outstanding,
    /// The next message is a suspect, which a member must get alone.
    Suspect,
}

/// How a backlog has filled.
#[derive(Default)]
pub(crate) struct Fill {
    /// The bytes that have arrived beyond the limit, and have displaced nothing yet.
    excess_bytes: usize,
    /// The group counts as reading history until this many bytes of newer messages have arrived in a row. Shards finish
    /// their history at different times.
    history_bytes: usize,
    /// Since when the coordinator could read, and has read no history.
    silent_since: Option<Timestamp>,
}

impl Default for Room {
    fn default() -> Self {
        let (backlog_bytes, outstanding_bytes) = (usize::MAX, MESSAGE_BYTES_HELD_MAX);
        Self { backlog_bytes, outstanding_bytes, unsaved_messages: MESSAGES_HELD_MAX, may_save: true }
    }
}

impl Group {
    /// Sets the node's limits for this group. They apply from the next call on.
    pub fn set_room(&mut self, room: Room) {
        self.room = room;
    }

    /// Whether the coordinator should read more messages from the log. It reads in batches, so the group may exceed its
    /// limits by one batch.
    #[must_use]
    pub fn wants_more(&self) -> bool {
        !self.is_paused() && !self.backlog.is_crowded(&self.room)
    }

    /// The limit that keeps the group from reading or delivering, if there is one.
    #[must_use]
    pub fn stop(&self) -> Option<Stop> {
        let is_waiting = self.backlog.saved.messages + self.backlog.unsaved.messages
            > self.schedule.outstanding.messages + self.leases.load.messages + self.parked.len();
        let stops = [
            (self.is_paused(), Stop::Backlog),
            (self.backlog.is_crowded(&self.room), Stop::Unsaved),
            (is_waiting && !self.may_assign(), Stop::Outstanding),
            (is_waiting && self.is_isolating(), Stop::Suspect),
        ];
        stops.into_iter().find_map(|(applies, stop)| applies.then_some(stop))
    }

    /// The present limit of the backlog, in bytes.
    #[must_use]
    pub fn backlog_bytes_max(&self) -> usize {
        self.options.backlog_bytes_max().unwrap_or(usize::MAX).min(self.room.backlog_bytes)
    }

    /// The size of the backlog, as its limit counts it.
    #[must_use]
    pub fn backlog_bytes(&self) -> usize {
        let (saved, unsaved) = (self.backlog.saved, self.backlog.unsaved);
        saved.bytes + unsaved.bytes + (saved.messages + unsaved.messages) * BACKLOG_OVERHEAD_BYTES
    }

    /// The bytes of new messages for which the backlog has room. 0 while the coordinator should not read.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        if self.wants_more() { self.backlog_bytes_max().saturating_sub(self.backlog_bytes()) } else { 0 }
    }

    /// Like [`Group::free_bytes`], for jobs from a backup.
    pub(crate) fn restore_bytes(&self) -> usize {
        if self.wants_more() { self.restore_bytes_max().saturating_sub(self.backlog_bytes()) } else { 0 }
    }

    fn restore_bytes_max(&self) -> usize {
        let limit = self.backlog_bytes_max();
        limit.saturating_add((limit / 4).max(limit.min(RESTORE_MARGIN_BYTES)))
    }

    /// The memory of the positions and of the unconfirmed gaps.
    #[must_use]
    pub fn position_bytes(&self) -> usize {
        self.vbuckets.heap_bytes() + self.gaps.len() * GAP_BYTES
    }

    /// The memory of the backlog at the coordinator, besides the committed records.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        self.backlog_bytes() - self.backlog.saved.bytes
            + self.partitions.len() * PARTITION_BYTES
            + self.expiries.len() * EXPIRY_BYTES
            + self.parked.heap_bytes()
    }

    /// The memory of the backlog's records at each replica.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.backlog.record_bytes()
    }

    /// Whether a member may get another message. The group cannot drop the messages of members, nor uncommitted dead letters.
    /// So these alone must not exceed the backlog's limit.
    pub(crate) fn may_assign(&self) -> bool {
        let (outstanding, dying) = (self.schedule.outstanding, self.schedule.dying);
        let bytes = outstanding.bytes + dying.bytes + self.leases.load.bytes;
        let cost = bytes + (outstanding.messages + dying.messages + self.leases.load.messages) * BACKLOG_OVERHEAD_BYTES;
        bytes < self.room.outstanding_bytes && cost < self.backlog_bytes_max().max(1)
    }

    /// Ends the reading of history when the coordinator has read none for [`HISTORY_SILENCE`], although it could.
    pub(crate) fn watch_history(&mut self, now: Timestamp) {
        if self.fill.history_bytes == 0 || !self.wants_more() {
            self.fill.silent_since = None;
        } else if now.since(*self.fill.silent_since.get_or_insert(now)) >= HISTORY_SILENCE {
            self.fill.history_bytes = 0;
        }
    }

    /// Stops judging messages by their time, because the coordinator has read the whole history. After a step of a wall clock,
    /// new messages would otherwise count as history, and a past seek would skip them. Returns whether the group has changed.
    pub(crate) fn end_history(&mut self) -> bool {
        // The next coordinator may read the last messages again, and must not drop those beyond the limit.
        let is_needed = self.backlog.unsaved.messages > 0 && self.backlog_bytes() > self.backlog_bytes_max();
        if self.timeline.started_at == NO_HISTORY || is_needed {
            return false;
        }
        self.timeline.started_at = NO_HISTORY;
        self.timeline.skips_before = 0;
        self.records.is_roster_dirty = true;
        // The positions behind the skipped messages must be stored first.
        for id in self.vbuckets.ids() {
            if self.vbuckets.active(id).is_some_and(|vbucket| vbucket.stored_end.is_some()) {
                self.mark_dirty(id);
            }
        }
        true
    }

    fn is_paused(&self) -> bool {
        let limit = self.backlog_bytes_max();
        let has_margin =
            self.options.when_full == WhenFull::DropOldest || self.fill.excess_bytes < limit / 2 + MARGIN_BYTES;
        self.backlog_bytes() >= limit && (self.fill.history_bytes > 0 || !self.room.may_save || !has_margin)
    }

    /// Whether the group must drop a message of this cost at once, because it could never wait in the backlog.
    pub(crate) fn is_oversized(&self, cost: usize) -> bool {
        self.options.when_full == WhenFull::DropOldest && self.options.backlog_bytes_max().is_some_and(|max| cost > max)
    }

    /// Records that a message of this cost has entered the backlog.
    pub(crate) fn note_arrival(&mut self, key: Key<Message>, cost: usize, stored_at: i64) {
        let limit = self.backlog_bytes_max();
        if stored_at < self.timeline.started_at {
            // A group that drops nothing need not be careful about the end of its history.
            let is_dropping = self.options.when_full == WhenFull::DropOldest;
            self.fill.history_bytes = if is_dropping { (limit / 2).min(MARGIN_BYTES) } else { 1 };
            self.fill.silent_since = None;
        } else if self.fill.history_bytes > 0 {
            self.fill.history_bytes = self.fill.history_bytes.saturating_sub(cost);
        } else if self.backlog_bytes() > limit {
            let limit = if self.messages[key].is_restored() { self.restore_bytes_max() } else { limit };
            self.fill.excess_bytes += self.backlog_bytes().saturating_sub(limit).min(cost);
        }
    }

    /// Drops the oldest waiting messages for those that have arrived beyond the limit.
    pub(crate) fn enforce_limit(&mut self) {
        if self.fill.excess_bytes > 0 {
            self.drop_unclaimed();
        }
        let (size, limit) = (self.backlog_bytes(), self.backlog_bytes_max());
        self.fill.excess_bytes = self.fill.excess_bytes.min(size.saturating_sub(limit));
        if self.options.when_full == WhenFull::Reject {
            return;
        }
        let target = size - std::mem::take(&mut self.fill.excess_bytes);
        let mut next = self.backlog.arrivals.first().filter(|_| self.room.may_save);
        while let Some(key) = next.filter(|_| self.backlog_bytes() > target) {
            next = self.backlog.arrivals.next(&self.messages, key);
            match self.messages[key].state {
                State::Unread | State::Queued | State::Delayed { .. } | State::Scheduled { .. } | State::Dead => {
                    self.stats.dropped += 1;
                    self.lose(key);
                }
                State::Outstanding { .. }
                | State::Leased { .. }
                | State::DeadLetterDue
                | State::DeadLetterSent
                | State::Settled => {}
            }
        }
    }
}

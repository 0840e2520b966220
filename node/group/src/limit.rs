//! Keeps a backlog within its limit.
//!
//! With `drop_oldest`, a new message beyond the limit displaces as many bytes of dead letters and waiting messages. Only a
//! scheduled job can displace a scheduled one. A limit that falls below the backlog's size costs no message by itself. With
//! `reject`, the group drops nothing: the coordinator lets the nodes admit only [`Limit::free_bytes`]. Messages that were
//! already under way may exceed the limit by a margin.
//!
//! A job from a backup is larger than its original. So such jobs may exceed the limit by a margin, and a full backlog
//! fits into a group with the same options. In a user's share, they may also exceed the share by such a margin.
//!
//! *History* is the messages from before the group's creation or last seek. The coordinator reads it faster than any
//! member works. So while it reads history, it pauses at the limit, and drops nothing. But no member makes room in a backlog of
//! parked jobs alone. With `drop_oldest`, such a backlog drops the dead letters beyond its limit, and reads on within the margin.
//! In a user's share, it drops at most the bytes that have arrived beyond the limit.

use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use broky_proto::time::Timestamp;

use crate::jobs::{Hold, Job, Jobs, Kind};
use crate::members::Members;
use crate::options::{Options, WhenFull};
use crate::pool::Key;

/// When a group holds this many unsaved messages, its coordinator saves them before it reads on. This bounds the size
/// of the progress records.
pub const MESSAGES_HELD_MAX: usize = 65_536;
/// The same limit in bytes: 64 MiB. The members of a group hold at most as many bytes.
pub const MESSAGE_BYTES_HELD_MAX: usize = 64 << 20;
/// With `reject`, the coordinator stops reading when this many bytes, plus half the limit, have arrived beyond the
/// limit.
const MARGIN_BYTES: usize = 4 << 20;
/// Jobs from a backup may exceed a limit by a quarter of it. They may double a limit of up to this size.
const RESTORE_MARGIN_BYTES: usize = 1 << 20;
/// After this time without history, the group has read all of it.
const HISTORY_SILENCE: Duration = Duration::from_secs(1);

/// The limits that the coordinator's node sets for a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// The backlog's limit in bytes, unless the option `backlog_max` is lower.
    pub backlog_bytes: usize,
    /// Whether that limit is lower than usual, because the nodes lack room.
    pub is_short: bool,
    /// Whether the group is in a user's share, whose limit can fall to 0.
    pub is_in_share: bool,
    /// In a share: the size to which jobs from a backup may fill the backlog, even if the share is full. Otherwise 0.
    pub restore_bytes: usize,
    /// The group assigns no more messages while its members hold this many bytes.
    pub outstanding_bytes: usize,
    /// When this many messages are unsaved, the group saves them at once. At most [`MESSAGES_HELD_MAX`].
    pub unsaved_messages: usize,
    /// A timeout or a flush handles about this many due, expired or inherited jobs. If more remain, the next timeout is due at
    /// once. At least 1; unlimited by default.
    pub step_jobs: usize,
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
    /// Suspects wait for room at a member, or a member runs one alone.
    Suspect,
    /// A fair group has inherited a lease, and does not know the key_partition of its job yet.
    UnreadLease,
}

/// The bytes that a full backlog must drop.
pub(crate) struct Excess {
    pub(crate) bytes: usize,
    /// Scheduled jobs may give up at most this many of them.
    pub(crate) scheduled_bytes: usize,
    /// The scheduled jobs that have arrived beyond the limit.
    pub(crate) scheduled_arrivals: Vec<(VBucketId, Offset)>,
    /// Whether other groups are the cause: see [`Room::is_short`].
    pub(crate) is_short: bool,
}

/// Decides whether a group may read and deliver, and how many bytes it must save or drop.
#[derive(Default)]
pub(crate) struct Limit {
    room: Room,
    /// The bytes that have arrived beyond the limit, and have displaced nothing yet.
    excess_bytes: usize,
    /// The part of them that has arrived in scheduled jobs.
    scheduled_excess_bytes: usize,
    /// Those jobs.
    scheduled_arrivals: Vec<(VBucketId, Offset)>,
    /// The group counts as reading history until this many bytes of newer messages have arrived in a row. Shards finish
    /// their history at different times.
    history_bytes: usize,
    /// The bytes of history that have arrived beyond the limit, and have displaced nothing yet.
    history_excess_bytes: usize,
    /// Since when the coordinator could read, and has read no history.
    silent_since: Option<Timestamp>,
}

impl Default for Room {
    fn default() -> Self {
        let (backlog_bytes, outstanding_bytes) = (usize::MAX, MESSAGE_BYTES_HELD_MAX);
        Self {
            backlog_bytes,
            is_short: false,
            is_in_share: false,
            restore_bytes: 0,
            outstanding_bytes,
            unsaved_messages: MESSAGES_HELD_MAX,
            step_jobs: usize::MAX,
        }
    }
}

impl Limit {
    pub(crate) fn set_room(&mut self, room: Room) {
        self.room = room;
    }

    /// Forgets the earlier arrivals.
    pub(crate) fn handle_seek(&mut self) {
        *self = Self { room: self.room, ..Self::default() };
    }

    /// The present limit of the backlog, in bytes.
    pub(crate) fn bytes_max(&self, options: &Options) -> usize {
        options.backlog_bytes_max().unwrap_or(usize::MAX).min(self.room.backlog_bytes)
    }

    /// Whether the coordinator should read more messages from the log.
    pub(crate) fn may_read(&self, jobs: &Jobs, options: &Options) -> bool {
        !self.is_paused(jobs, options) && !self.has_too_many_unsaved(jobs)
    }

    /// Whether a member may get another job. The group cannot drop the jobs in flight, so these alone must not exceed
    /// the limit.
    pub(crate) fn may_deliver(&self, jobs: &Jobs, options: &Options) -> bool {
        let in_flight = jobs.in_flight();
        in_flight.bytes < self.room.outstanding_bytes && in_flight.cost() < self.bytes_max(options).max(1)
    }

    /// Whether the next batch of records must save jobs.
    pub(crate) fn must_save(&self, jobs: &Jobs) -> bool {
        self.has_too_many_unsaved(jobs) || jobs.next_to_save(false).is_some()
    }

    /// Whether the unsaved jobs have reached their limits. The coordinator then reads no more until it has saved some.
    pub(crate) fn has_too_many_unsaved(&self, jobs: &Jobs) -> bool {
        let unsaved = jobs.unsaved();
        unsaved.jobs >= self.room.unsaved_messages.min(MESSAGES_HELD_MAX) || unsaved.bytes >= MESSAGE_BYTES_HELD_MAX
    }

    /// The limit that keeps the group from reading or delivering, if there is one.
    pub(crate) fn stop(&self, jobs: &Jobs, members: &Members, options: &Options) -> Option<Stop> {
        let is_waiting = jobs.backlog().jobs > jobs.outstanding().jobs + jobs.leased().jobs + jobs.parked_len();
        let stops = [
            (self.is_paused(jobs, options), Stop::Backlog),
            (self.has_too_many_unsaved(jobs), Stop::Unsaved),
            (is_waiting && !self.may_deliver(jobs, options), Stop::Outstanding),
            (is_waiting && jobs.is_isolating(members), Stop::Suspect),
            (matches!(jobs.hold(), Some(Hold::UnreadLease(_))), Stop::UnreadLease),
        ];
        stops.into_iter().find_map(|(applies, stop)| applies.then_some(stop))
    }

    /// The bytes of new messages for which the backlog has room. 0 while the coordinator should not read.
    pub(crate) fn free_bytes(&self, jobs: &Jobs, options: &Options) -> usize {
        if self.may_read(jobs, options) { self.bytes_max(options).saturating_sub(jobs.backlog_bytes()) } else { 0 }
    }

    /// Like [`Limit::free_bytes`], for jobs from a backup.
    pub(crate) fn restore_bytes(&self, jobs: &Jobs, options: &Options) -> usize {
        if self.may_read(jobs, options) { self.restored_enqueue_bytes(jobs, options) } else { 0 }
    }

    /// Whether the group must drop a message with this body at once, because it could never wait in the backlog.
    pub(crate) fn is_oversized(body: &[u8], options: &Options) -> bool {
        let cost = body.len() + BACKLOG_OVERHEAD_BYTES;
        options.when_full == WhenFull::DropOldest && options.backlog_bytes_max().is_some_and(|max| cost > max)
    }

    /// Records that a job has entered the backlog.
    pub(crate) fn note_arrival(&mut self, key: Key<Job>, is_history: bool, jobs: &Jobs, options: &Options) {
        let limit = self.bytes_max(options);
        let cost = || jobs[key].body_len() + BACKLOG_OVERHEAD_BYTES;
        if self.room.is_in_share && (is_history || self.history_bytes > 0) {
            self.history_excess_bytes += jobs.backlog_bytes().saturating_sub(limit).min(cost());
        }
        if is_history {
            // A group that drops nothing need not be careful about the end of its history.
            let is_dropping = options.when_full == WhenFull::DropOldest;
            self.history_bytes = if is_dropping { (limit / 2).min(MARGIN_BYTES) } else { 1 };
            // The limit 0 of a full share must pause the reading too.
            self.history_bytes = self.history_bytes.max(usize::from(self.room.is_in_share));
            self.silent_since = None;
        } else if self.history_bytes > 0 {
            self.history_bytes = self.history_bytes.saturating_sub(cost());
        } else if jobs.backlog_bytes() > limit {
            let limit = if jobs[key].is_restored() { self.restore_bytes_max(options) } else { limit };
            let excess_bytes = jobs.backlog_bytes().saturating_sub(limit).min(cost());
            self.excess_bytes += excess_bytes;
            if jobs[key].kind() == Some(Kind::Scheduled) {
                self.scheduled_excess_bytes += excess_bytes;
                self.scheduled_arrivals.push((jobs[key].vbucket, jobs[key].offset));
            }
        }
    }

    /// Whether jobs have arrived beyond the limit, and have displaced nothing yet.
    pub(crate) fn has_excess(&self) -> bool {
        self.excess_bytes > 0
    }

    /// The size to which the backlog must shrink for the jobs that have arrived beyond the limit.
    pub(crate) fn bytes_after_drops(&self, jobs: &Jobs, options: &Options) -> usize {
        match options.when_full {
            WhenFull::DropOldest => jobs.backlog_bytes().saturating_sub(self.excess_bytes).max(self.bytes_max(options)),
            WhenFull::Reject => usize::MAX,
        }
    }

    /// The bytes that the group must now drop, for the jobs that have arrived beyond the limit. `None` when it must drop
    /// nothing.
    pub(crate) fn take_excess(&mut self, jobs: &Jobs, options: &Options) -> Option<Excess> {
        let over_bytes = jobs.backlog_bytes().saturating_sub(self.bytes_max(options));
        self.history_excess_bytes = self.history_excess_bytes.min(over_bytes);
        self.excess_bytes = match self.is_clogged(jobs, options) {
            true if self.room.is_in_share && self.room.is_short => std::mem::take(&mut self.history_excess_bytes),
            true => over_bytes,
            false => self.excess_bytes.min(over_bytes),
        };
        let scheduled_arrivals = std::mem::take(&mut self.scheduled_arrivals);
        let scheduled_bytes = std::mem::take(&mut self.scheduled_excess_bytes);
        if options.when_full == WhenFull::Reject {
            return None;
        }
        let bytes = std::mem::take(&mut self.excess_bytes);
        let is_short = self.room.is_short;
        (bytes > 0).then_some(Excess { bytes, scheduled_bytes, scheduled_arrivals, is_short })
    }

    /// The bytes of enqueued jobs for which the backlog has room. Schedules have a margin beyond the limit.
    pub(crate) fn enqueue_bytes(&self, jobs: &Jobs, options: &Options, has_margin: bool) -> usize {
        let limit = if has_margin { with_margin(self.bytes_max(options)) } else { self.bytes_max(options) };
        limit.saturating_sub(jobs.backlog_bytes())
    }

    /// Like [`Limit::enqueue_bytes`], for jobs from a backup.
    pub(crate) fn restored_enqueue_bytes(&self, jobs: &Jobs, options: &Options) -> usize {
        self.restore_bytes_max(options).saturating_sub(jobs.backlog_bytes())
    }

    /// Ends the reading of history when the coordinator has read none for [`HISTORY_SILENCE`], although it could.
    pub(crate) fn watch_history(&mut self, now: Timestamp, jobs: &Jobs, options: &Options) {
        if self.history_bytes == 0 || !self.may_read(jobs, options) {
            self.silent_since = None;
        } else if now.since(*self.silent_since.get_or_insert(now)) >= HISTORY_SILENCE {
            self.history_bytes = 0;
        }
    }

    /// Whether the next coordinator must still treat old messages as history. It may read the unsaved jobs again, and
    /// must not drop those beyond the limit.
    pub(crate) fn needs_history(&self, jobs: &Jobs, options: &Options) -> bool {
        jobs.unsaved().jobs > 0 && jobs.backlog_bytes() > self.bytes_max(options)
    }

    fn restore_bytes_max(&self, options: &Options) -> usize {
        with_margin(self.bytes_max(options)).max(self.room.restore_bytes)
    }

    fn is_paused(&self, jobs: &Jobs, options: &Options) -> bool {
        let limit = self.bytes_max(options);
        let has_margin = options.when_full == WhenFull::DropOldest || self.excess_bytes < limit / 2 + MARGIN_BYTES;
        let may_pass = || self.is_clogged(jobs, options) && jobs.backlog_bytes() < with_margin(limit);
        jobs.backlog_bytes() >= limit && (self.history_bytes > 0 && !may_pass() || !has_margin)
    }

    /// Whether a group that may drop jobs reads history, and has none that a member could take.
    fn is_clogged(&self, jobs: &Jobs, options: &Options) -> bool {
        self.history_bytes > 0 && options.when_full == WhenFull::DropOldest && jobs.backlog().jobs == jobs.parked_len()
    }
}

/// The size to which jobs from a backup may fill a limit.
pub(crate) fn with_margin(limit: usize) -> usize {
    limit.saturating_add((limit / 4).max(limit.min(RESTORE_MARGIN_BYTES)))
}

//! The position of a group in one vbucket, and its unsettled messages there.
//!
//! The group does not keep settled messages. A message below the read position is settled if the list of unsettled
//! messages does not contain it. So only unsettled messages take memory, even when an old one stays unsettled for long.
//!
//! A stored record can have *postponed* key_partitions, of which it lists only the first unsettled offset: see [`crate::record`].
//! The group reads these messages into its backlog. Until it has read them all, its own records list the rest in the same way.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, Token};

use super::offsets::ByOffset;
use crate::clock::Clock;
use crate::jobs::{Job, Jobs, Storage};
use crate::pool::Key;
use crate::record::{Gap, Progress, UnsettledRun};

/// The state of the message at an offset, as far as the group knows it.
#[derive(Clone, Copy)]
pub(crate) enum Known {
    Unsettled(Key<Job>),
    /// The message is settled, or it does not match the group's patterns.
    Settled,
    /// The group has not read this offset yet. The stored progress does not list the message, and no member claims to
    /// hold it.
    Ahead,
}

#[derive(Default)]
pub(super) struct VBucket {
    pub(super) lineage: Lineage,
    /// The read position: the next offset that this coordinator reads.
    pub(super) next: Offset,
    /// The offset at which a reread ends, exclusive. The group had read this far before the last failover.
    /// Each message below this offset is settled, unless `read`, `expected` or `postponed` lists it as unsettled.
    pub(super) recorded: Offset,
    /// The offset after the last message that a member has received, as far as this coordinator knows.
    pub(super) delivered: Offset,
    /// The offset after the last message that an earlier coordinator is known to have delivered. A postponed message
    /// below this offset counts as a redelivery.
    pub(super) claimed: Offset,
    /// The unsettled messages below this offset are saved in the backlog's records, so the progress omits them.
    pub(super) saved_end: Offset,
    /// After a seek: the jobs that it has kept lie below this offset. They are saved, but can follow unsaved ones. Zero once the
    /// stored progress has passed them.
    pub(super) kept_end: Offset,
    /// Whether these are the enqueued jobs, which are in no log.
    pub(super) is_enqueued: bool,
    /// Whether the group's progress in this vbucket has changed since the last progress record.
    pub(super) is_dirty: bool,
    /// [`Progress::end`] of the last progress record that the group submitted for storage. `None` before the first one.
    pub(super) stored_end: Option<Offset>,
    /// The token (hash) of each postponed key_partition, and the offset of its first postponed message.
    pub(super) postponed: BTreeMap<Token, Offset>,
    /// The jobs that the group has read.
    read: ByOffset,
    /// Messages that the coordinator must still read or reread, but whose state it already knows. The key is the
    /// offset, at or after `next`. The value is the unsettled message, or `None` if the message is settled.
    ///
    /// The state comes from the stored progress, from a member that holds the message, or from an earlier read.
    expected: BTreeMap<Offset, Option<Key<Job>>>,
}

impl VBucket {
    /// A vbucket whose messages below `next` are settled, as its stored progress says.
    pub(super) fn at(lineage: Lineage, next: Offset) -> Self {
        Self { lineage, next, delivered: next, stored_end: Some(next), ..Self::default() }
    }

    pub(super) fn of_enqueued() -> Self {
        Self { is_enqueued: true, ..Self::default() }
    }

    /// Whether [`VBucket::at`] can restore this state.
    pub(super) fn may_rest(&self) -> bool {
        let is_stored = !self.is_dirty && self.stored_end == Some(self.next);
        let is_read = !self.is_rereading() && self.postponed.is_empty() && self.kept_end == Offset::ZERO;
        is_stored && is_read && self.unsettled() == 0 && self.delivered.max(self.claimed) <= self.next
    }

    pub(super) fn find(&self, offset: Offset) -> Known {
        let found = if offset < self.next { Some(self.read.find(offset)) } else { self.expected.get(&offset).copied() };
        match found {
            Some(Some(key)) => Known::Unsettled(key),
            Some(None) => Known::Settled,
            None if offset < self.next.max(self.recorded) => Known::Settled,
            None => Known::Ahead,
        }
    }

    /// Like [`VBucket::find`], but a postponed message that the coordinator must still read counts as [`Known::Ahead`].
    #[inline]
    pub(super) fn find_unread(&self, token: Token, offset: Offset) -> Known {
        let known = self.find(offset);
        let is_postponed = matches!(known, Known::Settled) && offset >= self.next && self.is_postponed(token, offset);
        if is_postponed { Known::Ahead } else { known }
    }

    /// Whether the coordinator is rereading offsets that the group has read before. That happens after a failover.
    pub(super) fn is_rereading(&self) -> bool {
        self.next < self.recorded || !self.expected.is_empty()
    }

    /// Adds the next message that the group reads.
    pub(super) fn push(&mut self, offset: Offset, key: Key<Job>) {
        self.read.push(offset, key);
        self.move_to(offset.plus(1));
    }

    /// Moves the read position forward.
    pub(super) fn move_to(&mut self, next: Offset) {
        self.next = self.next.max(next);
        // Clearing an empty map is not free, and this runs for each message.
        if !self.postponed.is_empty() && self.next >= self.recorded {
            self.postponed.clear();
        }
    }

    /// Sets the read position after a seek. The group expects the unsettled messages from `next` on, and does not read them again.
    pub(super) fn restart(&mut self, lineage: Lineage, next: Offset) {
        let unsettled: Vec<_> = self.entries_from(Offset::ZERO).collect();
        self.read = ByOffset::default();
        self.expected.clear();
        for (offset, key) in unsettled {
            if offset < next {
                self.read.push(offset, key);
            } else {
                self.expect(offset, key);
            }
        }
        if let Some((last, _)) = self.expected.last_key_value() {
            self.kept_end = self.kept_end.max(last.plus(1));
        }
        (self.lineage, self.next, self.recorded) = (lineage, next, next);
        for end in [&mut self.delivered, &mut self.claimed, &mut self.saved_end] {
            *end = next.min(*end);
        }
        self.postponed.clear();
    }

    /// Notes that a message is saved, and so are all unsettled messages before it.
    pub(super) fn handle_saved(&mut self, offset: Offset) {
        if self.kept_end == Offset::ZERO {
            self.saved_end = offset.plus(1);
        }
    }

    /// Does the work of [`VBucket::handle_saved`] while a seek has kept jobs. Call this before [`VBucket::progress`] is stored.
    pub(super) fn pass_saved(&mut self, jobs: &Jobs) {
        if self.kept_end == Offset::ZERO {
            return;
        }
        let first_unsaved = self.read.starting_at(self.saved_end).find(|(_, key)| !is_saved(&jobs[*key]));
        self.saved_end = first_unsaved.map_or(self.next, |(offset, _)| offset);
        if self.kept_end <= self.saved_end {
            self.kept_end = Offset::ZERO;
        }
    }

    /// Adds a saved message at a new coordinator. Offsets must ascend, and be below the read position.
    pub(super) fn restore(&mut self, offset: Offset, key: Key<Job>) {
        self.read.push(offset, key);
        self.saved_end = offset.plus(1);
    }

    /// Whether this message was postponed.
    ///
    /// During a reread, a message that is not in the group's memory normally counts as settled, and is skipped. A
    /// postponed message is not in memory either. This check keeps the group from skipping it.
    pub(super) fn is_postponed(&self, token: Token, offset: Offset) -> bool {
        self.postponed.get(&token).is_some_and(|from| *from <= offset) && !self.expected.contains_key(&offset)
    }

    /// The first offset that the group must still read from the log, as a new or a postponed message. When the log has
    /// a gap, the group counts lost messages from this offset on.
    pub(super) fn first_unknown(&self) -> Offset {
        let unread = self.next.max(self.recorded);
        self.postponed_unread().map(|(_, from)| from).fold(unread, Offset::min)
    }

    /// Records that the message at `offset` is already settled, before this coordinator reads it. A new coordinator
    /// learns this from the stored progress.
    pub(super) fn expect_settled(&mut self, offset: Offset) {
        self.expected.insert(offset, None);
        self.claimed = self.claimed.max(Offset(offset.0.saturating_add(1)));
    }

    /// Records that the message at `offset` is unsettled, before this coordinator reads it. A new coordinator learns
    /// this from the stored progress, or from a member that still holds the message.
    pub(super) fn expect(&mut self, offset: Offset, key: Key<Job>) {
        self.expected.insert(offset, Some(key));
    }

    /// Removes the entry for `offset` from `expected`. Call this after reading the message from the log.
    pub(super) fn forget(&mut self, offset: Offset) {
        self.expected.remove(&offset);
    }

    /// Removes and returns the first entry of `expected`, if its offset is below `end`.
    pub(super) fn pop_expected(&mut self, end: Offset) -> Option<(Offset, Option<Key<Job>>)> {
        let first = self.expected.first_entry().filter(|entry| *entry.key() < end)?;
        Some(first.remove_entry())
    }

    /// The number of messages in `from..end` that the coordinator must still read, but already knows as settled or
    /// unsettled.
    pub(super) fn expected_in(&self, from: Offset, end: Offset) -> u64 {
        if from < end { self.expected.range(from..end).count() as u64 } else { 0 }
    }

    pub(super) fn handle_delivered(&mut self, offset: Offset) {
        // A member can report any offset, even `u64::MAX`. So the addition must not overflow.
        self.delivered = self.delivered.max(Offset(offset.0.saturating_add(1)));
    }

    /// Whether the group has delivered the message at `offset`, or any later message of this vbucket. The group tracks
    /// only the highest delivered offset, so true means only that this message may have been delivered.
    pub(super) fn was_passed(&self, offset: Offset) -> bool {
        offset < self.delivered
    }

    /// Marks a message as settled.
    pub(super) fn settle(&mut self, offset: Offset) {
        if offset >= self.next {
            self.expected.insert(offset, None);
        } else {
            self.read.remove(offset);
        }
    }

    /// The unsettled messages up to and including `last`.
    pub(super) fn unsettled_to(&self, last: Offset) -> impl Iterator<Item = Key<Job>> {
        self.entries_from(Offset::ZERO).take_while(move |(offset, _)| *offset <= last).map(|(_, job)| job)
    }

    /// The unsettled messages from an offset on.
    pub(super) fn unsettled_from(&self, from: Offset) -> impl Iterator<Item = Key<Job>> {
        let read = self.read.starting_at(from).map(|(_, job)| job);
        read.chain(self.expected.range(from..).filter_map(|(_, job)| *job))
    }

    /// The unsettled messages that the group has read before an offset, the latest first.
    pub(super) fn unsettled_before(&self, end: Offset) -> impl Iterator<Item = Key<Job>> {
        self.read.before(end)
    }

    /// The jobs of `read` from an offset on, and then all jobs of `expected`.
    fn entries_from(&self, from: Offset) -> impl Iterator<Item = (Offset, Key<Job>)> {
        self.read.starting_at(from).chain(self.expected.iter().filter_map(|(offset, job)| Some((*offset, (*job)?))))
    }

    /// Whether a message that the group has read is neither settled nor saved. Its settlement or saving stores the
    /// progress.
    pub(super) fn has_unsaved(&self) -> bool {
        self.read.starting_at(self.saved_end).next().is_some()
    }

    /// The number of unsettled messages.
    pub(super) fn unsettled(&self) -> usize {
        self.read.len() + self.expected.values().flatten().count()
    }

    /// Creates the progress record to store for this vbucket.
    ///
    /// The record ends before any trailing messages that the group has read but never delivered. For example, if the
    /// group has read offsets 0 to 9 and delivered 0 to 5, the record's `end` is 6. After a failover, the next
    /// coordinator reads 6 to 9 as new messages.
    pub(super) fn progress(&self, jobs: &Jobs, gap: Option<Gap>, own_clock: Clock) -> Progress {
        let mut end = self.next.max(self.recorded);
        let (mut unsettled, mut marks) = (Vec::<UnsettledRun>::new(), Vec::new());
        for (_, key) in self.entries_from(self.saved_end) {
            let job = &jobs[key];
            if job.offset >= end {
                break;
            }
            if is_saved(job) {
                continue;
            }
            if job.attempts == 0 && job.offset >= self.delivered {
                end = job.offset;
                break;
            }
            marks.extend(jobs.mark(key, own_clock).map(|mark| (job.offset, mark)));
            match unsettled.last_mut() {
                Some(run) if run.end() == job.offset && run.attempts == job.attempts => run.count += 1,
                _ => unsettled.push(UnsettledRun { first: job.offset, count: 1, attempts: job.attempts }),
            }
        }
        let postponed: Vec<_> = self.postponed_unread().filter(|(_, from)| *from < end).collect();
        let first = postponed.iter().map(|(_, from)| *from).min().unwrap_or(end);
        let settled = self.expected.range(first..end.max(first)).filter(|(_, job)| job.is_none());
        let settled = settled.map(|(offset, _)| *offset).collect();
        let Self { lineage, kept_end, is_enqueued, .. } = *self;
        Progress { lineage, end, unsettled, marks, postponed, settled, gap, kept_end, is_enqueued }
    }

    /// The postponed key_partitions, each with the first offset that the group must still read.
    fn postponed_unread(&self) -> impl Iterator<Item = (Token, Offset)> {
        self.postponed.iter().map(|(token, from)| (*token, self.next.max(*from)))
    }
}

fn is_saved(job: &Job) -> bool {
    matches!(job.storage, Storage::Saved { .. })
}

//! The position of a group in one vbucket, and its unsettled messages there.
//!
//! The group does not keep settled messages. A message below the read position is settled if the list of unsettled
//! messages does not contain it. So only unsettled messages take memory, even when an old one stays unsettled for long.

use std::collections::{BTreeMap, VecDeque};

use broky_proto::id::{Lineage, Offset, Token};

use crate::message::Message;
use crate::outbox::Gap;
use crate::pool::{Key, Pool};
use crate::postponed::Postponed;
use crate::record::{Mark, Progress, UnsettledRun};

/// [`Ring::trim`] removes settled entries from the middle of a list only when the list has at least this many entries.
const COMPACT_MIN: usize = 64;
/// [`Ring::trim`] keeps the memory for this many entries.
const KEPT_ENTRIES: usize = 256;

struct Entry {
    offset: Offset,
    /// The unsettled message. `None` when the message at this offset is settled.
    message: Option<Key<Message>>,
}

/// The unsettled messages that the group has read, by offset.
#[derive(Default)]
struct Ring {
    entries: VecDeque<Entry>,
    /// The number of entries whose message is settled.
    settled: usize,
}

/// The state of the message at an offset, as far as the group knows it.
#[derive(Clone, Copy)]
pub(crate) enum Known {
    Unsettled(Key<Message>),
    /// The message is settled, or it does not match the group's patterns.
    Settled,
    /// The group has not read this offset yet. The stored progress does not list the message, and no member claims to
    /// hold it.
    Ahead,
}

#[derive(Default)]
pub(crate) struct VBucket {
    pub(crate) lineage: Lineage,
    /// The read position: the next offset that this coordinator reads.
    pub(crate) next: Offset,
    /// The offset at which a reread ends, exclusive. The group had read this far before the last failover.
    /// Each message below this offset is settled, unless `read`, `expected` or `postponed` lists it as unsettled.
    pub(crate) recorded: Offset,
    /// The offset after the last message that a member has received, as far as this coordinator knows.
    pub(crate) delivered: Offset,
    /// The offset after the last message that an earlier coordinator is known to have delivered. A postponed message
    /// below this offset counts as a redelivery.
    pub(crate) claimed: Offset,
    /// The unsettled messages below this offset are saved in the backlog's records, so the progress omits them.
    pub(crate) saved_end: Offset,
    /// Whether the group's progress in this vbucket has changed since the last progress record.
    pub(crate) is_dirty: bool,
    /// [`Progress::end`] of the last progress record that the group submitted for storage. `None` before the first one.
    pub(crate) stored_end: Option<Offset>,
    pub(crate) postponed: Postponed,
    read: Ring,
    /// Messages that the coordinator must still read or reread, but whose state it already knows. The key is the
    /// offset, at or after `next`. The value is the unsettled message, or `None` if the message is settled.
    ///
    /// The state comes from the stored progress, from a member that holds the message, or from an earlier read.
    expected: BTreeMap<Offset, Option<Key<Message>>>,
}

impl Ring {
    fn index_of(&self, offset: Offset) -> Option<usize> {
        let first = self.entries.front()?.offset;
        if offset < first {
            return None;
        }
        // Fast path: if the entries have consecutive offsets, the index is `offset - first`. That is usual when every
        // message matches the group's patterns.
        let guess = usize::try_from(offset.since(first)).unwrap_or(usize::MAX);
        if self.entries.get(guess).is_some_and(|entry| entry.offset == offset) {
            return Some(guess);
        }
        self.entries.binary_search_by_key(&offset, |entry| entry.offset).ok()
    }

    /// The index of the first entry at or after an offset.
    fn index_from(&self, from: Offset) -> usize {
        self.entries.partition_point(|entry| entry.offset < from)
    }

    fn settle(&mut self, index: usize) {
        if self.entries.get_mut(index).is_some_and(|entry| entry.message.take().is_some()) {
            self.settled += 1;
        }
    }

    /// Removes settled entries from the start of the list. If at least [`COMPACT_MIN`] entries remain, and more than
    /// half of them are settled, removes all settled entries.
    fn trim(&mut self) {
        while self.entries.pop_front_if(|entry| entry.message.is_none()).is_some() {
            self.settled -= 1;
        }
        if self.entries.len() >= COMPACT_MIN && self.settled > self.entries.len() / 2 {
            self.entries.retain(|entry| entry.message.is_some());
            self.settled = 0;
        }
        if self.entries.capacity() > KEPT_ENTRIES && self.entries.len() < self.entries.capacity() / 8 {
            self.entries.shrink_to(KEPT_ENTRIES.max(2 * self.entries.len()));
        }
    }
}

impl VBucket {
    /// A vbucket whose messages below `next` are settled, as its stored progress says.
    pub(crate) fn at(lineage: Lineage, next: Offset) -> Self {
        Self { lineage, next, delivered: next, stored_end: Some(next), ..Self::default() }
    }

    /// Whether [`VBucket::at`] can restore this state.
    pub(crate) fn may_rest(&self) -> bool {
        let is_stored = !self.is_dirty && self.stored_end == Some(self.next);
        let is_read = !self.is_restoring() && self.postponed.is_empty();
        is_stored && is_read && self.unsettled() == 0 && self.delivered.max(self.claimed) <= self.next
    }

    pub(crate) fn find(&self, offset: Offset) -> Known {
        let found = if offset < self.next {
            self.read.index_of(offset).and_then(|index| self.read.entries.get(index)).map(|entry| entry.message)
        } else {
            self.expected.get(&offset).copied()
        };
        match found {
            Some(Some(key)) => Known::Unsettled(key),
            Some(None) => Known::Settled,
            None if offset < self.next.max(self.recorded) => Known::Settled,
            None => Known::Ahead,
        }
    }

    /// Whether the coordinator is rereading offsets that the group has read before. That happens after a failover.
    pub(crate) fn is_restoring(&self) -> bool {
        self.next < self.recorded || !self.expected.is_empty()
    }

    /// Adds the next message that the group reads.
    pub(crate) fn push(&mut self, offset: Offset, key: Key<Message>) {
        self.read.entries.push_back(Entry { offset, message: Some(key) });
        self.move_to(offset.plus(1));
    }

    /// Moves the read position forward.
    pub(crate) fn move_to(&mut self, next: Offset) {
        self.next = self.next.max(next);
        if self.next >= self.recorded {
            self.postponed.clear();
        }
    }

    /// Sets the read position after a seek. All unsettled messages from `next` on must be removed before.
    pub(crate) fn restart(&mut self, lineage: Lineage, next: Offset) {
        let index = self.read.index_from(next);
        self.read.settled -= self.read.entries.len() - index;
        self.read.entries.truncate(index);
        (self.lineage, self.next, self.recorded) = (lineage, next, next);
        for end in [&mut self.delivered, &mut self.claimed, &mut self.saved_end] {
            *end = next.min(*end);
        }
        self.postponed.clear();
        self.expected.clear();
    }

    /// Adds a saved message at a new coordinator. Offsets must ascend, and be below the read position.
    pub(crate) fn restore(&mut self, offset: Offset, key: Key<Message>) {
        self.read.entries.push_back(Entry { offset, message: Some(key) });
        self.saved_end = offset.plus(1);
    }

    /// Whether this message was postponed.
    ///
    /// During a reread, a message that is not in the group's memory normally counts as settled, and is skipped. A
    /// postponed message is not in memory either. This check keeps the group from skipping it.
    pub(crate) fn is_returning(&self, token: Token, offset: Offset) -> bool {
        self.postponed.contains(token, offset) && !self.expected.contains_key(&offset)
    }

    /// The first offset that the group must still read from the log, as a new or a postponed message. When the log has
    /// a gap, the group counts lost messages from this offset on.
    pub(crate) fn first_unknown(&self) -> Offset {
        let unread = self.next.max(self.recorded);
        self.postponed.iter(self.next).map(|(_, from)| from).fold(unread, Offset::min)
    }

    /// Records that the message at `offset` is already settled, before this coordinator reads it. A new coordinator
    /// learns this from the stored progress.
    pub(crate) fn expect_settled(&mut self, offset: Offset) {
        self.expected.insert(offset, None);
        self.claimed = self.claimed.max(Offset(offset.0.saturating_add(1)));
    }

    /// Records that the message at `offset` is unsettled, before this coordinator reads it. A new coordinator learns
    /// this from the stored progress, or from a member that still holds the message.
    pub(crate) fn expect(&mut self, offset: Offset, key: Key<Message>) {
        self.expected.insert(offset, Some(key));
    }

    /// Removes the entry for `offset` from `expected`. Call this after reading the message from the log.
    pub(crate) fn forget(&mut self, offset: Offset) {
        self.expected.remove(&offset);
    }

    /// Removes and returns the first entry of `expected`, if its offset is below `end`.
    pub(crate) fn pop_expected(&mut self, end: Offset) -> Option<(Offset, Option<Key<Message>>)> {
        let first = self.expected.first_entry().filter(|entry| *entry.key() < end)?;
        Some(first.remove_entry())
    }

    /// The number of messages in `from..end` that the coordinator must still read, but already knows as settled or
    /// unsettled.
    pub(crate) fn expected_in(&self, from: Offset, end: Offset) -> u64 {
        if from < end { self.expected.range(from..end).count() as u64 } else { 0 }
    }

    pub(crate) fn handle_delivered(&mut self, offset: Offset) {
        // A member can report any offset, even `u64::MAX`. So the addition must not overflow.
        self.delivered = self.delivered.max(Offset(offset.0.saturating_add(1)));
    }

    /// Whether the group has delivered the message at `offset`, or any later message of this vbucket. The group tracks
    /// only the highest delivered offset, so true means only that this message may have been delivered.
    pub(crate) fn was_passed(&self, offset: Offset) -> bool {
        offset < self.delivered
    }

    /// Marks a message as settled.
    pub(crate) fn settle(&mut self, offset: Offset) {
        if offset >= self.next {
            self.expected.insert(offset, None);
        } else if let Some(index) = self.read.index_of(offset) {
            self.read.settle(index);
            self.read.trim();
        }
    }

    /// The unsettled messages up to and including `last`.
    pub(crate) fn unsettled_to(&self, last: Offset) -> impl Iterator<Item = Key<Message>> {
        self.entries_from(0).take_while(move |(offset, _)| *offset <= last).filter_map(|(_, message)| message)
    }

    /// The unsettled messages that the group has read, from an offset on.
    pub(crate) fn unsettled_from(&self, from: Offset) -> impl Iterator<Item = Key<Message>> {
        self.read.entries.range(self.read.index_from(from)..).filter_map(|entry| entry.message)
    }

    /// The unsettled messages that the group has read before an offset, the latest first.
    pub(crate) fn unsettled_before(&self, end: Offset) -> impl Iterator<Item = Key<Message>> {
        self.read.entries.range(..self.read.index_from(end)).rev().filter_map(|entry| entry.message)
    }

    /// The entries of `read` from an index on, and then those of `expected`.
    fn entries_from(&self, index: usize) -> impl Iterator<Item = (Offset, Option<Key<Message>>)> {
        let read = self.read.entries.range(index..).map(|entry| (entry.offset, entry.message));
        read.chain(self.expected.iter().map(|(offset, message)| (*offset, *message)))
    }

    /// Whether a message that the group has read is neither settled nor saved. Its settlement or saving stores the progress.
    pub(crate) fn has_unsaved(&self) -> bool {
        let mut unsaved = self.read.entries.range(self.read.index_from(self.saved_end)..);
        unsaved.any(|entry| entry.message.is_some())
    }

    /// The number of unsettled messages.
    pub(crate) fn unsettled(&self) -> usize {
        self.read.entries.len() - self.read.settled + self.expected.values().flatten().count()
    }

    /// Creates the progress record to store for this vbucket.
    ///
    /// The record ends before any trailing messages that the group has read but never delivered. For example, if the
    /// group has read offsets 0 to 9 and delivered 0 to 5, the record's `end` is 6. After a failover, the next
    /// coordinator reads 6 to 9 as new messages. `mark` returns the mark of a message, if it has one.
    pub(crate) fn progress(
        &self,
        messages: &Pool<Message>,
        gap: Option<Gap>,
        mark: impl Fn(&Message) -> Option<Mark>,
    ) -> Progress {
        let mut end = self.next.max(self.recorded);
        let (mut unsettled, mut marks) = (Vec::<UnsettledRun>::new(), Vec::new());
        let unsaved = self.entries_from(self.read.index_from(self.saved_end));
        for message in unsaved.filter_map(|(_, key)| Some(&messages[key?])) {
            if message.offset >= end {
                break;
            }
            if message.attempts == 0 && message.offset >= self.delivered {
                end = message.offset;
                break;
            }
            marks.extend(mark(message).map(|mark| (message.offset, mark)));
            match unsettled.last_mut() {
                Some(run) if run.end() == message.offset && run.attempts == message.attempts => run.count += 1,
                _ => unsettled.push(UnsettledRun { first: message.offset, count: 1, attempts: message.attempts }),
            }
        }
        let postponed: Vec<_> = self.postponed.iter(self.next).filter(|(_, from)| *from < end).collect();
        let first = postponed.iter().map(|(_, from)| *from).min().unwrap_or(end);
        let settled = self.expected.range(first..end.max(first)).filter(|(_, message)| message.is_none());
        let settled = settled.map(|(offset, _)| *offset).collect();
        Progress { lineage: self.lineage, end, unsettled, marks, postponed, settled, gap, needs_backlog: false }
    }
}

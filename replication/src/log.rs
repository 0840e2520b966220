//! The bounds of one vbucket's log.
//!
//! `start <= high_watermark <= end`. Messages below `start` are evicted, and those below `high_watermark` are
//! committed. Messages between `high_watermark` and `end` are stored here, but not yet on every in-sync replica.
//!
//! A log that continues an earlier lineage has a *hole* before the new one: offsets without messages. Holes count as
//! committed, and a log never starts with one.

use std::ops::Range;

use broky_proto::id::{Lineage, Offset};

/// The start, the high watermark and the end of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Log {
    lineage: Lineage,
    start: Offset,
    high_watermark: Offset,
    end: Offset,
    holes: Vec<Range<Offset>>,
}

impl Log {
    /// An empty log of `lineage`. Its first message gets the offset `base`.
    #[must_use]
    pub fn new(lineage: Lineage, base: Offset) -> Self {
        Self { lineage, start: base, high_watermark: base, end: base, holes: Vec::new() }
    }

    /// The newest lineage of this log.
    #[must_use]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// The oldest offset that is not evicted.
    #[must_use]
    pub fn start(&self) -> Offset {
        self.start
    }

    /// The offset of the next message.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// The first offset that is not committed.
    #[must_use]
    pub fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// The holes, ascending.
    #[must_use]
    pub fn holes(&self) -> &[Range<Offset>] {
        &self.holes
    }

    /// The hole that contains `offset`, or else the next one.
    #[inline]
    #[must_use]
    pub fn hole_from(&self, offset: Offset) -> Option<Range<Offset>> {
        self.holes.iter().find(|hole| offset < hole.end).cloned()
    }

    /// The number of messages, committed or not.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.end.since(self.start) - self.holes.iter().map(|hole| hole.end.since(hole.start)).sum::<u64>()
    }

    pub(crate) fn continue_in(&mut self, lineage: Lineage) {
        self.lineage = lineage;
    }

    /// Skips the offsets from the end up to `to`.
    ///
    /// # Panics
    /// When the log has uncommitted messages, or ends at or above `to`.
    pub(crate) fn add_hole(&mut self, to: Offset) {
        assert!(self.is_committed(), "a hole after the uncommitted offset {}", self.high_watermark);
        assert!(self.end < to, "a hole from {} to {to}", self.end);
        if self.start == self.end {
            self.start = to;
        } else {
            self.holes.push(self.end..to);
        }
        self.high_watermark = to;
        self.end = to;
    }

    /// Whether every message in the log is committed.
    #[must_use]
    pub fn is_committed(&self) -> bool {
        self.high_watermark == self.end
    }

    /// Appends `count` messages. Returns the offset of the first one.
    #[inline]
    pub(crate) fn extend(&mut self, count: u64) -> Offset {
        let first = self.end;
        self.end = first.plus(count);
        first
    }

    /// Moves the high watermark up to `to`, but never back and never beyond the end.
    ///
    /// Returns whether it moved.
    #[inline]
    pub(crate) fn commit(&mut self, to: Offset) -> bool {
        let to = to.min(self.end);
        let moved = to > self.high_watermark;
        if moved {
            self.high_watermark = to;
        }
        moved
    }

    /// Evicts all messages below `to`.
    ///
    /// # Panics
    /// When `to` lies above the high watermark: only committed messages are evicted.
    #[inline]
    pub(crate) fn evict(&mut self, to: Offset) {
        assert!(to <= self.high_watermark, "evicting to {to} above the high watermark {}", self.high_watermark);
        self.start = self.start.max(to);
        while let Some(hole) = self.holes.first().filter(|hole| hole.start <= self.start) {
            self.start = self.start.max(hole.end);
            self.holes.remove(0);
        }
    }

    /// Removes all messages from `to` on.
    ///
    /// # Panics
    /// When `to` lies below the high watermark: committed messages are never removed.
    pub(crate) fn truncate(&mut self, to: Offset) {
        assert!(to >= self.high_watermark, "truncating to {to} below the high watermark {}", self.high_watermark);
        self.end = self.end.min(to);
    }

    /// Empties the log. The next message gets the offset `start`.
    ///
    /// # Panics
    /// When `start` lies below the end: offsets would be used twice.
    pub(crate) fn skip_to(&mut self, start: Offset) {
        assert!(start >= self.end, "skipping to {start}, before the log's end {}", self.end);
        (self.start, self.high_watermark, self.end) = (start, start, start);
        self.holes.clear();
    }

    /// Checks that the start, the high watermark and the end of the log are in order.
    ///
    /// # Panics
    /// When the bounds are out of order.
    pub fn check_invariants(&self) {
        assert!(
            self.start <= self.high_watermark,
            "log start {} above high watermark {}",
            self.start,
            self.high_watermark
        );
        assert!(self.high_watermark <= self.end, "high watermark {} above log end {}", self.high_watermark, self.end);
    }
}

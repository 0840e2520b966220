//! The bounds of one vbucket's log.
//!
//! `start <= high_watermark <= end`. Messages below `start` are evicted, and those below `high_watermark` are
//! committed. Messages between `high_watermark` and `end` are stored here, but not yet on every in-sync replica.

use broky_proto::id::{Lineage, Offset};

/// The start, the high watermark and the end of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Log {
    lineage: Lineage,
    start: Offset,
    high_watermark: Offset,
    end: Offset,
}

impl Log {
    /// An empty log of `lineage`. Its first message gets the offset `base`.
    #[must_use]
    pub fn new(lineage: Lineage, base: Offset) -> Self {
        Self { lineage, start: base, high_watermark: base, end: base }
    }

    /// The lineage of this log.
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

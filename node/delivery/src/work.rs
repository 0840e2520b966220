//! Counts the work of a *step*: one call that a worker cannot interrupt, such as a poll of a subscription.
//!
//! A long task, such as the search for a rare key, pauses when it has done the work of one step. Bytes are a poor measure
//! for this: a search reads only the head of each message, and a retained value costs several cache misses at any size.
//! So each kind of item has a weight. The weights are rough nanoseconds of an optimized build, with cold caches.

const STEP: usize = 1 << 16;
const MESSAGE: usize = 128;
const VALUE: usize = 512;
const PATTERN: usize = 1_024;
const ENTRY: usize = 64;
const RUN: usize = 4;
const COPIED_BYTES_PER_UNIT: usize = 4;

/// The work that a step has done so far.
#[derive(Clone, Copy, Default, Debug)]
pub struct Work {
    done: usize,
    is_unlimited: bool,
}

impl Work {
    /// The number of [entries](Work::count_entries) that fill a step.
    pub(crate) const STEP_ENTRIES: usize = STEP / ENTRY;

    /// For work that cannot wait for a later step, and has a bound of its own.
    pub(crate) fn unlimited() -> Self {
        Self { done: 0, is_unlimited: true }
    }

    /// Whether the step must end.
    #[inline]
    #[must_use]
    pub fn is_enough(self) -> bool {
        self.done >= STEP && !self.is_unlimited
    }

    /// Counts messages of a block whose fields the step has read.
    #[inline]
    pub fn count_messages(&mut self, messages: u32) {
        self.done += messages as usize * MESSAGE;
    }

    /// Counts a retained value that the step has read.
    #[inline]
    pub fn count_value(&mut self) {
        self.done += VALUE;
    }

    /// Counts visited entries of the feed or of an index.
    #[inline]
    pub fn count_entries(&mut self, entries: usize) {
        self.done += entries * ENTRY;
    }

    /// Counts patterns that the step has removed from the index.
    pub(crate) fn count_patterns(&mut self, patterns: usize) {
        self.done += patterns * PATTERN;
    }

    /// Counts the examined offset ranges of a block.
    pub(crate) fn count_runs(&mut self, runs: usize) {
        self.done += runs * RUN;
    }

    /// Counts copied bytes.
    #[inline]
    pub fn count_copy(&mut self, bytes: usize) {
        self.done += bytes / COPIED_BYTES_PER_UNIT;
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.done += other.done;
    }
}

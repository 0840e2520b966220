//! Counts the bytes of requests that a worker holds, and limits them.

use std::cell::Cell;

/// The limit is at least this many bytes, even when the node has little memory.
const BYTES_MAX_MIN: usize = 32 << 20;

/// Counts the bytes of some requests against a limit.
pub(crate) struct RequestBytes {
    total: Cell<usize>,
    max: usize,
}

impl RequestBytes {
    /// Limits the count to a quarter of the memory for messages, but allows at least [`BYTES_MAX_MIN`].
    pub(super) fn new(memory_bytes: usize) -> Self {
        Self { total: Cell::new(0), max: (memory_bytes / 4).max(BYTES_MAX_MIN) }
    }

    /// Updates the count when a request that had `before` bytes has `now` bytes. Returns whether the count is within
    /// the limit.
    pub(crate) fn resize(&self, before: usize, now: usize) -> bool {
        self.total.set(self.total.get() - before + now);
        self.total.get() <= self.max
    }

    pub(super) fn total(&self) -> usize {
        self.total.get()
    }

    /// Whether the count is below the limit. If not, push streams with requests in flight stop reading.
    pub(crate) fn may_read(&self) -> bool {
        self.total.get() < self.max
    }

    /// Whether the worker may accept a request of this size that it has already read. The count may reach twice the
    /// limit here, because each stream may read one more request after the limit is reached.
    pub(super) fn may_wait(&self, bytes: usize) -> bool {
        self.total.get().saturating_add(bytes) <= 2 * self.max
    }
}

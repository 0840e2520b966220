//! Counts the bytes of requests that a worker holds, and limits them.

use std::cell::Cell;

/// The lowest possible limit on the total size of requests. It applies to nodes with little memory.
const BYTES_MAX_MIN: usize = 32 << 20;

/// Adds up the sizes of requests, and limits the total. A worker has one instance for partly received requests, and one
/// for requests that wait for other shards or nodes.
pub(crate) struct RequestBytes {
    total: Cell<usize>,
    max: usize,
}

impl RequestBytes {
    /// Limits the total size of the requests to a quarter of `memory_bytes`, but allows at least [`BYTES_MAX_MIN`].
    pub(super) fn new(memory_bytes: usize) -> Self {
        Self { total: Cell::new(0), max: (memory_bytes / 4).max(BYTES_MAX_MIN) }
    }

    /// Updates the total after one request's size has changed from `before` to `now` bytes. Returns whether the total
    /// is within the limit.
    pub(crate) fn resize(&self, before: usize, now: usize) -> bool {
        self.total.set(self.total.get() - before + now);
        self.total.get() <= self.max
    }

    pub(super) fn total(&self) -> usize {
        self.total.get()
    }

    /// Whether the requests' total size is below the limit. At or above the limit, a push stream reads its next request
    /// only when all its earlier requests are answered.
    pub(crate) fn may_read(&self) -> bool {
        self.total.get() < self.max
    }

    /// Whether the worker may accept a received request of `bytes` bytes. If not, the caller rejects the request.
    ///
    /// The total may reach twice the limit here. The limit itself only slows streams down: a stream without unanswered
    /// requests may still read one more. The margin leaves room for these requests.
    pub(super) fn may_wait(&self, bytes: usize) -> bool {
        self.total.get().saturating_add(bytes) <= 2 * self.max
    }
}

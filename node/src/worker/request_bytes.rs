//! Counts the bytes of requests that the workers of a node hold, and limits them.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use broky_net::http2::WindowBudget;

use super::bulk::SmallTraffic;
use super::openings::Openings;
use crate::memory::process::{Pressure, pressure};

/// The lowest possible limit on the total size of requests. It applies to nodes with little memory.
const BYTES_MAX_MIN: usize = 32 << 20;
/// While the process is short of memory, this limit applies instead. It allows the largest request.
pub(super) const PRESSED_BYTES_MAX: usize = 4 << 20;
/// Requests up to this size keep the usual limit, so that a burst does not lock light clients out.
const SMALL_BYTES_MAX: usize = 4 << 10;

/// The requests that a node's workers hold. The limits are those of the node, so more workers need no more memory.
#[derive(Clone)]
pub(crate) struct InTransit {
    /// Partly received requests.
    pub(super) incomplete: RequestBytes,
    /// Requests that wait for other shards or nodes.
    pub(super) waiting: RequestBytes,
    /// The growth of the windows for distant clients and nodes. They may send that much more before this node reads it.
    pub(super) windows: WindowBudget,
    pub(super) small_traffic: SmallTraffic,
    pub(super) openings: Arc<Openings>,
}

impl InTransit {
    /// Limits each total to a quarter of `memory_bytes`, but allows at least [`BYTES_MAX_MIN`]. Windows may grow by an eighth.
    pub(crate) fn new(memory_bytes: usize) -> Self {
        let new = || RequestBytes { total: Arc::default(), max: (memory_bytes / 4).max(BYTES_MAX_MIN) };
        let small_traffic = SmallTraffic::new();
        Self {
            incomplete: new(),
            waiting: new(),
            windows: WindowBudget::new(memory_bytes / 8),
            openings: Arc::new(Openings::new(small_traffic.clone())),
            small_traffic,
        }
    }
}

/// Adds up the sizes of requests, and limits the total. Clones share the total.
#[derive(Clone)]
pub(crate) struct RequestBytes {
    total: Arc<AtomicUsize>,
    max: usize,
}

impl RequestBytes {
    /// Updates the total after one request's size has changed from `before` to `now` bytes. Returns whether the total
    /// is within the limit.
    pub(crate) fn resize(&self, before: usize, now: usize) -> bool {
        // The addition wraps, so it also subtracts.
        let change = now.wrapping_sub(before);
        let total = if change == 0 { self.total() } else { self.total.fetch_add(change, Relaxed).wrapping_add(change) };
        total <= self.max
    }

    pub(super) fn max(&self) -> usize {
        self.max
    }

    /// The total above which [`RequestBytes::may_wait`] rejects requests.
    pub(super) fn waiting_max(&self) -> usize {
        2 * self.max
    }

    pub(super) fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    /// Whether the requests' total size is below the limit. At or above the limit, a push stream reads its next request
    /// only when all its earlier requests are answered.
    pub(crate) fn may_read(&self) -> bool {
        let total = self.total();
        total < self.max && (total < PRESSED_BYTES_MAX || pressure() == Pressure::None)
    }

    /// Whether the worker may accept a received request of `bytes` bytes. If not, the caller rejects the request.
    ///
    /// The total may reach twice the limit here. The limit itself only slows streams down: a stream without unanswered
    /// requests may still read one more. The margin leaves room for these requests.
    pub(super) fn may_wait(&self, bytes: usize) -> bool {
        let total = self.total().saturating_add(bytes);
        let is_modest = total <= 2 * PRESSED_BYTES_MAX || bytes <= SMALL_BYTES_MAX;
        total <= self.waiting_max() && (is_modest || pressure() == Pressure::None)
    }
}

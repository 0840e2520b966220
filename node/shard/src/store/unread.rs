//! Limits the messages that gates have admitted, and that their groups have not read.
//!
//! Only the log holds these messages. A full node leaves its busiest keys about an eighth of its memory, and the records of the groups
//! take half of that. So all gates of a node share one *pool*, and a gate may hold as many bytes as the pool has left. Then one slow
//! group takes at most half of it, and many slow groups get equal parts.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::budget::Budget;

/// The pool is this part of the node's memory.
const MEMORY_DIVISOR: usize = 24;
/// Each gate may hold this part of the pool, so that stuck groups stop no other one.
const FLOOR_DIVISOR: usize = 16;

/// The unread bytes of all gates of a node. Clones share them.
#[derive(Clone, Default, Debug)]
pub struct UnreadPool(Arc<AtomicUsize>);

/// The unread bytes of one gate.
#[derive(Default, Debug)]
pub(super) struct Unread {
    pool: UnreadPool,
    /// The figure of the latest round.
    reported_bytes: AtomicUsize,
    /// That figure, and the later charges.
    bytes: AtomicUsize,
}

impl Unread {
    pub(super) fn new(pool: UnreadPool) -> Self {
        Self { pool, reported_bytes: AtomicUsize::new(0), bytes: AtomicUsize::new(0) }
    }

    pub(super) fn report(&self, bytes: usize) {
        self.reported_bytes.store(bytes, Relaxed);
        self.pool.0.fetch_add(bytes, Relaxed);
        self.pool.0.fetch_sub(self.bytes.swap(bytes, Relaxed), Relaxed);
    }

    pub(super) fn charge(&self, bytes: usize) {
        self.pool.0.fetch_add(bytes, Relaxed);
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// Whether the gate may admit another message. A node that is half empty evicts nothing soon.
    pub(super) fn has_room(&self, memory: &Budget) -> bool {
        let pool_bytes = memory.limit_bytes() / MEMORY_DIVISOR;
        let bytes_max = pool_bytes.saturating_sub(self.pool.0.load(Relaxed)).max(pool_bytes / FLOOR_DIVISOR);
        // A gate that is far behind stays closed. A trickle would keep messages that never arrive from fading out of its figure.
        let keeps_up = self.reported_bytes.load(Relaxed) <= pool_bytes / 4;
        keeps_up && self.bytes.load(Relaxed) < bytes_max || memory.used_bytes() < memory.limit_bytes() / 2
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.report(0);
    }
}

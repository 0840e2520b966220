//! The room of a node for the producers and retry keys of all its shards.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use broky_replication::DedupBytes;

/// A leader sends a follower about so many entries in one frame.
const PART_ENTRIES: usize = 8 << 10;

/// The limits, and the memory in use. Clones share that.
#[derive(Clone, Debug)]
pub(crate) struct RetryRoom {
    /// The room of both kinds, while values and groups leave it.
    pub(crate) share_bytes: usize,
    /// Above these sizes, the entries from before the retry window go.
    pub(crate) old_producer_bytes_max: usize,
    pub(crate) old_key_bytes_max: usize,
    pub(crate) part_entries: usize,
    used: Arc<Used>,
}

#[derive(Default, Debug)]
struct Used {
    producer_bytes: AtomicUsize,
    key_bytes: AtomicUsize,
    /// The part of the share that values and groups take.
    yielded_bytes: AtomicUsize,
}

impl RetryRoom {
    pub(super) fn new(memory_bytes: usize) -> Self {
        Self {
            share_bytes: memory_bytes / 3,
            old_producer_bytes_max: memory_bytes / 8,
            old_key_bytes_max: memory_bytes / 32,
            part_entries: PART_ENTRIES,
            used: Arc::default(),
        }
    }

    /// At this memory of both kinds, leaders reject new producers and keys.
    #[inline]
    pub(crate) fn bytes_max(&self) -> usize {
        self.share_bytes - self.used.yielded_bytes.load(Relaxed)
    }

    /// Shrinks the room to the memory that values, groups and a short history leave. A quarter of the share always remains.
    pub(crate) fn fit_into(&self, free_bytes: usize) {
        let bytes_max = free_bytes.clamp(self.share_bytes / 4, self.share_bytes);
        self.used.yielded_bytes.store(self.share_bytes - bytes_max, Relaxed);
    }

    /// Replaces one shard's part of the memory in use.
    pub(crate) fn recount(&self, before: DedupBytes, now: DedupBytes) {
        self.used.producer_bytes.fetch_add(now.producers.wrapping_sub(before.producers), Relaxed);
        self.used.key_bytes.fetch_add(now.keys.wrapping_sub(before.keys), Relaxed);
    }

    #[inline]
    pub(crate) fn used_bytes(&self) -> usize {
        self.used.producer_bytes.load(Relaxed) + self.used.key_bytes.load(Relaxed)
    }

    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.used_bytes() >= self.bytes_max()
    }

    #[inline]
    pub(crate) fn has_excess_keys(&self) -> bool {
        self.used.key_bytes.load(Relaxed) >= self.old_key_bytes_max || self.is_nearly_full()
    }

    #[inline]
    pub(crate) fn has_excess_producers(&self) -> bool {
        self.used.producer_bytes.load(Relaxed) >= self.old_producer_bytes_max || self.is_nearly_full()
    }

    fn is_nearly_full(&self) -> bool {
        self.used_bytes() >= super::three_quarters(self.bytes_max())
    }
}

//! The sizes of the histories at each shard of a node. From their sum, all shards derive the same order of eviction.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// When expired messages hold this fraction of the history, no other message gives way. Fewer are not worth the copying of all others.
pub(crate) const EXPIRED_DIVISOR: usize = 16;
/// When the largest history is below this fraction of all, the load is even.
const EVEN_DIVISOR: usize = 32;

/// The histories of one or several shards, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Census {
    pub(crate) total: usize,
    pub(crate) largest: usize,
    /// The messages of dropped copies. Of the other fields, only `largest` counts them.
    pub(crate) unused: usize,
    /// Messages that have expired, and that no live message of their vbucket precedes.
    pub(crate) expired: usize,
    /// The spared blocks, with their overhead.
    pub(crate) spared: usize,
    /// The largest history that has a spared part, or will get one.
    pub(crate) largest_spared: usize,
    /// Recent messages that the eviction will spare when it reaches them, unless the node is crowded.
    pub(crate) to_spare: usize,
    /// The histories whose spared part gives way now.
    pub(crate) giving_way: usize,
}

/// The census of one shard, as the others read it.
#[derive(Default, Debug)]
pub(crate) struct PublishedCensus([AtomicUsize; 8]);

impl Census {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            total: self.total + other.total,
            largest: self.largest.max(other.largest),
            unused: self.unused + other.unused,
            expired: self.expired + other.expired,
            spared: self.spared + other.spared,
            largest_spared: self.largest_spared.max(other.largest_spared),
            to_spare: self.to_spare + other.to_spare,
            giving_way: self.giving_way + other.giving_way,
        }
    }

    /// Whether these histories include one of this size, or many expired or unused messages.
    pub(crate) fn has_excess(self, large_bytes: usize) -> bool {
        self.largest >= large_bytes.max(1) || self.expired + self.unused > self.total / EXPIRED_DIVISOR
    }

    /// The size from which a history counts among the largest, and so gives way.
    ///
    /// Under an even load, some vbuckets have several times the keys of others by chance. Sparing the others would copy most
    /// messages, and protect no quiet key.
    pub(crate) fn large_bytes(self) -> usize {
        if self.expired > self.total / EXPIRED_DIVISOR {
            usize::MAX
        } else if self.largest > self.total / EVEN_DIVISOR {
            self.largest / 2
        } else {
            self.largest / 8
        }
    }
}

impl PublishedCensus {
    pub(crate) fn store(&self, census: Census) {
        let Census { total, largest, unused, expired, spared, largest_spared, to_spare, giving_way } = census;
        for (counter, bytes) in
            self.0.iter().zip([total, largest, unused, expired, spared, largest_spared, to_spare, giving_way])
        {
            counter.store(bytes, Relaxed);
        }
    }

    pub(crate) fn load(&self) -> Census {
        let [total, largest, unused, expired, spared, largest_spared, to_spare, giving_way] =
            self.0.each_ref().map(|counter| counter.load(Relaxed));
        Census { total, largest, unused, expired, spared, largest_spared, to_spare, giving_way }
    }
}

//! Tracks which evicted blocks the node's other shards have dropped.
//!
//! All shards of a node refer to a block, so its eviction frees memory only when the slowest worker has heard of it.
//! Until then, the block's arena is *leaving*. Evicting more blocks would not help: that worker holds them too.
//!
//! So a shard keeps a *reserve* of its budget free of messages, and takes new arenas from the reserve while old ones
//! are leaving. When more than the reserve is leaving, the release is *overdue*. The shard then takes no more messages
//! until the other shards answer. A slow worker thus delays producers, and costs neither messages nor memory.
//!
//! An arena that is still in use after all shards have answered is held by a stalled reader ([`crate::memory`]).

use broky_delivery::BlockSeq;

use crate::arena::Arenas;
use crate::config::{ShardConfig, ShardId};

/// How far the other shards have dropped this shard's evicted blocks.
#[derive(Debug)]
pub(crate) struct Releases {
    /// For each other shard: it has dropped all blocks below this one.
    released: Vec<(ShardId, BlockSeq)>,
    /// The oldest block of the feed when this shard last asked.
    asked: BlockSeq,
    reserve_bytes: usize,
    is_overdue: bool,
}

impl Releases {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        let others = (0..config.shards).map(ShardId).filter(|shard| *shard != config.shard);
        Self {
            released: others.map(|shard| (shard, BlockSeq(0))).collect(),
            asked: BlockSeq(0),
            reserve_bytes: config.reserve_bytes(),
            is_overdue: false,
        }
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Total size of the arenas whose evicted blocks another shard may still hold.
    pub(crate) fn leaving_bytes(&self, arenas: &Arenas) -> usize {
        self.released.iter().map(|(_, below)| *below).min().map_or(0, |below| arenas.pinned_bytes_from(below))
    }

    /// Records that the shard `from` has dropped all blocks below `below`.
    pub(crate) fn handle_released(&mut self, from: ShardId, below: BlockSeq) {
        self.released.iter_mut().filter(|(shard, _)| *shard == from).for_each(|(_, released)| *released = below);
    }

    /// Decides whether the release is overdue. Returns whether the shard must ask the other shards to confirm the
    /// release of all blocks below `oldest`.
    ///
    /// It asks once for each half of the reserve. So an overdue release always has an unanswered request, and the
    /// answer ends the wait.
    pub(crate) fn review(&mut self, arenas: &Arenas, oldest: BlockSeq) -> bool {
        self.is_overdue = self.leaving_bytes(arenas) > self.reserve_bytes;
        let must_ask = !self.released.is_empty() && arenas.pinned_bytes_from(self.asked) > self.reserve_bytes / 2;
        if must_ask {
            self.asked = oldest;
        }
        must_ask
    }
}

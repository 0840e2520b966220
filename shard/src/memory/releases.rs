//! Tracks which evicted blocks the node's other shards have dropped.
//!
//! All shards of a node refer to a block, so its eviction frees memory only when the slowest worker has heard of it.
//! Until then, the block's arena is *leaving*. Evicting more blocks would not help: that worker holds them too.
//!
//! So a shard keeps a *reserve* of its budget free of messages, and takes new arenas from the reserve while old ones
//! are leaving. When more than the reserve is leaving, the release is *overdue*. Pushes then wait until the other
//! shards answer. A slow worker thus delays producers, and costs neither messages nor memory.
//!
//! A shard with links from leaders keeps three quarters of the reserve for their frames. Otherwise the waiting pushes
//! would take all memory that an answer frees, and this node would fall out of the ISRs that it follows.
//!
//! An arena that is still in use after all shards have answered is held by a stalled reader ([`crate::memory`]).

use broky_delivery::BlockSeq;

use super::arena::Arenas;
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
    /// How many more bytes of frames the shard takes while the release is overdue.
    frame_bytes_left: usize,
}

impl Releases {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        let others = (0..config.shards).map(ShardId).filter(|shard| *shard != config.shard);
        Self {
            released: others.map(|shard| (shard, BlockSeq(0))).collect(),
            asked: BlockSeq(0),
            reserve_bytes: config.reserve_bytes(),
            is_overdue: false,
            frame_bytes_left: 0,
        }
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Whether the shard takes another frame from a leader.
    pub(crate) fn has_room_for_frames(&self) -> bool {
        !self.is_overdue || self.frame_bytes_left > 0
    }

    /// Records that the shard has stored a frame from a leader.
    pub(crate) fn note_frame(&mut self, bytes: usize) {
        self.frame_bytes_left = self.frame_bytes_left.saturating_sub(bytes);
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
    /// It asks when half of the room for pushes is used. So an overdue release always has an unanswered request, and
    /// the answer ends the wait.
    pub(crate) fn review(&mut self, arenas: &Arenas, oldest: BlockSeq, has_leaders: bool) -> bool {
        let for_pushes = if has_leaders { self.reserve_bytes / 4 } else { self.reserve_bytes };
        self.is_overdue = self.leaving_bytes(arenas) > for_pushes;
        if !self.is_overdue {
            self.frame_bytes_left = self.reserve_bytes - for_pushes;
        }
        let must_ask = !self.released.is_empty() && arenas.pinned_bytes_from(self.asked) > for_pushes / 2;
        if must_ask {
            self.asked = oldest;
        }
        must_ask
    }
}

//! The memory budget: when the shard evicts blocks, and when it disconnects stalled readers.
//!
//! The budget covers the arenas (buffers that hold the blocks), the overhead of each block, the retained values, and
//! the remembered producers. Retained values may take a quarter of the budget, and producers an eighth. When the budget
//! is exceeded, the shard evicts the oldest committed blocks.
//!
//! The transport of a stalled reader can still hold evicted blocks. Then the arenas of these blocks still count towards
//! the budget. When such arenas exceed a quarter of the budget, the shard disconnects the readers that hold the oldest
//! blocks.

pub(crate) mod arena;
pub(crate) mod producers;
pub(crate) mod releases;

use std::collections::VecDeque;
use std::sync::Arc;

use broky_delivery::{ArenaId, Block, BlockSeq, FeedId, Kind};
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_replication::Replica;
use bytes::{BufMut, Bytes, BytesMut};

use self::arena::Arenas;
use self::producers::ProducerCounts;
use self::releases::Releases;
use crate::commit::block::APART;
use crate::config::{ShardConfig, ShardId};
use crate::outbox::Outbox;
use crate::post::mirror::Mirror;
use crate::post::{Handed, Item};
use crate::shard::Shard;
use crate::store::writers::SetId;

/// The buffer into which the shard copies blocks from other nodes, and the arena of that buffer.
#[derive(Debug, Default)]
pub(crate) struct Received {
    pub(crate) arena: Option<ArenaId>,
    pub(crate) buffer: BytesMut,
}

/// A shard's arenas, and the counters for its memory budget.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) arenas: Arenas,
    /// Memory that readable blocks need in addition to the bytes of their arenas.
    pub(crate) overhead_bytes: usize,
    pub(crate) received: Received,
    pub(crate) producers: ProducerCounts,
    pub(crate) releases: Releases,
    /// Requests that wait until the shard has room, oldest first. The workers that received them limit their size.
    pub(crate) waiting: VecDeque<Handed>,
}

impl Memory {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        Self {
            arenas: Arenas::new(config.arena_bytes()),
            overhead_bytes: 0,
            received: Received::default(),
            producers: ProducerCounts::new(config.vbuckets, config.memory_bytes),
            releases: Releases::new(config),
            waiting: VecDeque::new(),
        }
    }

    /// Bytes in use that count towards the budget, without the retained values.
    fn used(&self) -> usize {
        self.arenas.bytes() + self.overhead_bytes + self.producers.bytes()
    }
}

/// Memory that a block needs outside the arenas. This is the block's overhead, and also its bytes when it has a buffer
/// of its own.
pub(crate) fn cost(block: &Block) -> usize {
    let own = if block.arena == APART { block.framed.len() } else { 0 };
    block.overhead_bytes() + own
}

impl Shard {
    /// Bytes that count towards the memory budget.
    #[must_use]
    pub fn memory_used(&self) -> usize {
        self.memory.used() + self.delivery.retained().bytes()
    }

    /// Whether the shard takes frames from leaders now, replicated or relayed ones. False while another worker of the
    /// node is slow to drop evicted blocks. The result becomes true again in [`Shard::handle_post`].
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.memory.releases.has_room_for_frames()
    }

    /// Whether the shard stores a push at once. If not, the push waits in [`Memory::waiting`].
    pub(crate) fn takes_pushes(&self) -> bool {
        !self.memory.releases.is_overdue() && self.memory.waiting.is_empty()
    }

    /// Makes room for `need` bytes in the open block of a replica set. If the bytes do not fit into the block or into
    /// its arena, seals the block and starts a new one.
    ///
    /// # Errors
    /// There is no room: all messages in memory are uncommitted, so the shard cannot evict any.
    pub(crate) fn make_room(&mut self, set: SetId, need: usize, out: &mut Outbox) -> Result<(), Arc<str>> {
        let max = self.config.block_bytes_max;
        let open = self.writers.open(set);
        let is_full = open.len() + need > max || open.room() < need;
        if is_full && !open.is_empty() {
            self.flush(out);
        }
        if self.writers.open(set).room() >= need {
            return Ok(());
        }
        // Drop the handle to the old arena first: while it exists, the shard cannot reuse the memory of that arena.
        if let Some(arena) = self.writers.open(set).close_buffer() {
            self.memory.arenas.close(arena);
        }
        if !self.free(Some(need), out) && !self.pending.is_empty() {
            return Err("the memory budget is used up by messages that wait for their replicas".into());
        }
        // The budget may still be exceeded, because stalled readers hold evicted blocks. The shard is already
        // disconnecting these readers, so accept the push instead of waiting.
        let (arena, buffer) = self.memory.arenas.open(need);
        self.writers.open(set).set_buffer(arena, buffer);
        Ok(())
    }

    /// Copies a block from another node into this shard's memory.
    ///
    /// This always succeeds, because a rejected block would stall its leader. While the shard cannot evict anything,
    /// these blocks may exceed the budget. The excess is limited, because each leader limits its unacknowledged bytes.
    pub(crate) fn keep_copy(&mut self, messages: &[u8], out: &mut Outbox) -> (ArenaId, Bytes) {
        let need = PREFIX_LEN + messages.len();
        self.memory.releases.note_frame(need);
        if self.memory.received.buffer.capacity() < need {
            if let Some(arena) = self.memory.received.arena.take() {
                self.memory.received.buffer = BytesMut::new();
                self.memory.arenas.close(arena);
            }
            self.free(Some(need), out);
            let (arena, buffer) = self.memory.arenas.open(need);
            self.memory.received = Received { arena: Some(arena), buffer };
        }
        let buffer = &mut self.memory.received.buffer;
        buffer.put_slice(&prefix(messages.len()));
        buffer.put_slice(messages);
        let arena = self.memory.received.arena.unwrap_or_default();
        self.memory.arenas.note_cut(arena);
        (arena, buffer.split().freeze())
    }

    /// Evicts blocks until the memory in use fits the budget.
    pub(crate) fn enforce_budget(&mut self, out: &mut Outbox) {
        if self.memory_used() > self.config.memory_bytes {
            self.free(None, out);
        }
    }

    /// Forgets producers until the deduplication state fits its share of the memory budget.
    pub(crate) fn forget_producers(&mut self) {
        while let Some(vbucket) = self.memory.producers.next_to_forget() {
            if !self.replica_mut(vbucket).is_some_and(Replica::forget_producer) {
                return;
            }
            self.stats.forgotten_producers += 1;
            self.count_producers(vbucket);
        }
    }

    /// Frees unused arenas, then evicts blocks, until the memory in use fits the budget. If `need` is given, an arena
    /// for `need` more bytes has to fit as well.
    ///
    /// Arenas that wait only for other shards cause no eviction: the reserve holds them ([`self::releases`]).
    ///
    /// Returns false when the budget is still exceeded, and no further eviction can free an arena.
    fn free(&mut self, need: Option<usize>, out: &mut Outbox) -> bool {
        self.memory.arenas.reclaim();
        let budget = self.config.memory_bytes;
        let fits = loop {
            let used = self.memory_used() + need.map_or(0, |need| self.memory.arenas.growth_for(need));
            if used > budget && self.memory.arenas.release_spare(need) {
                continue;
            }
            let Memory { arenas, releases, .. } = &self.memory;
            if used - arenas.spare_bytes(need) - releases.leaving_bytes(arenas) <= budget - self.config.reserve_bytes()
            {
                break true;
            }
            // Stop when the shard still writes to all remaining arenas. Evicting their blocks would free no arena, and
            // readers would miss the newest messages.
            if !self.memory.arenas.has_closed() || !self.evict_oldest(out) {
                break false;
            }
        };
        let was_overdue = self.memory.releases.is_overdue();
        self.review_releases(out);
        self.stats.worker_waits += u64::from(!was_overdue && self.memory.releases.is_overdue());
        fits
    }

    /// Handles the notice that the shard `from` has dropped this shard's blocks below `below`.
    pub(crate) fn handle_released(&mut self, from: ShardId, below: BlockSeq, out: &mut Outbox) {
        self.memory.releases.handle_released(from, below);
        self.memory.arenas.reclaim();
        self.review_releases(out);
    }

    fn review_releases(&mut self, out: &mut Outbox) {
        let has_leaders = !self.from_leaders.is_unused() || !self.upstreams.is_unused();
        if self.memory.releases.review(&self.memory.arenas, self.delivery.feeds().oldest(self.feed()), has_leaders) {
            self.post_to_all(|| Item::Release, out);
        }
    }

    fn evict_oldest(&mut self, out: &mut Outbox) -> bool {
        let feed = FeedId(self.config.shard.0);
        let (mut freed, mut arena, mut runs) = (0, ArenaId::default(), None);
        let stats = &mut self.stats;
        let evicted = self.delivery.evict_oldest(feed, |kind, block| {
            // A block without messages is a notice of a gap. The shard counted no memory for it.
            (freed, arena) = (if block.messages > 0 { cost(block) } else { 0 }, block.arena);
            if kind == Kind::Relayed {
                return;
            }
            stats.evicted_messages += u64::from(block.messages);
            runs = Some(block.runs.clone());
        });
        if !evicted {
            return false;
        }
        // Advance the start of each affected log to the oldest offset that `self.delivery` still holds. The end of the
        // evicted block could be too high. If this node discarded the log and replicated it again, a newer block can
        // hold the same offsets.
        for run in runs.iter().flat_map(|runs| runs.iter()) {
            let start = self.delivery.feeds().view(run.vbucket).log().start();
            if let Some(replica) = self.replica_mut(run.vbucket) {
                replica.evict(start);
            }
        }
        self.memory.overhead_bytes -= freed;
        self.memory.arenas.note_gone(arena);
        self.post_to_all(|| Item::Mirror(Mirror::Evicted), out);
        self.cut_holders(out);
        true
    }

    /// Stalled readers can keep evicted blocks in memory. When the arenas of such blocks exceed a quarter of the
    /// budget, disconnects the readers that hold the oldest blocks.
    fn cut_holders(&mut self, out: &mut Outbox) {
        let Memory { arenas, releases, .. } = &self.memory;
        if arenas.pinned_bytes() - releases.leaving_bytes(arenas) <= self.config.memory_bytes / 4 {
            return;
        }
        let Some(through) = self.memory.arenas.oldest_pinned() else { return };
        // Readers of other shards may hold these blocks too. Ask those shards to disconnect such readers.
        self.post_to_all(|| Item::Cut(through), out);
        self.cut_holders_of(self.feed(), through, out);
    }

    /// Disconnects this shard's readers that hold evicted blocks of `feed`, up to the block `through`. This frees
    /// memory for the shard that owns the feed.
    pub(crate) fn cut_holders_of(&mut self, feed: FeedId, through: BlockSeq, out: &mut Outbox) {
        out.cut.append(&mut self.delivery.end_holders_of_evicted(feed, through));
    }
}

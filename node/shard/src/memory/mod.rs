//! The memory of a shard: when it evicts blocks, and when it disconnects stalled readers.
//!
//! All shards of a node share one [`Budget`](budget::Budget). It covers the arenas (buffers that hold the blocks), the
//! overhead of each block, the retained values, the consumer groups, and the remembered producers. Retained values may
//! take a quarter of the budget, and producers an eighth. The records and backlogs of groups have a share of their own.
//!
//! [`free`] makes room when the memory is full, and [`order`] decides which messages give way.
//!
//! The transport of a stalled reader can still hold evicted blocks. Then the arenas of these blocks still count towards
//! the budget. When such arenas exceed a quarter of the budget, the shards disconnect the readers that hold the oldest
//! blocks.

pub(crate) mod arena;
mod free;
mod order;
pub(crate) mod producers;
mod retry_keys;

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_delivery::{ArenaId, Block};
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_replication::Replica;
use bytes::{BufMut, Bytes, BytesMut};

use self::arena::Arenas;
use self::order::Order;
use self::producers::ProducerCounts;
use crate::budget::{GroupUsage, Usage};
use crate::config::ShardConfig;
use crate::ids::ShardId;
use crate::logs::block::APART;
use crate::logs::writers::SetId;
use crate::outbox::Outbox;
use crate::post::Item;
use crate::shard::Shard;
use crate::shares::exchange_oldest;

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
    /// The part of `overhead_bytes` that is the messages of blocks with a buffer of their own.
    apart_bytes: usize,
    pub(crate) received: Received,
    pub(crate) order: Order,
    pub(crate) producers: ProducerCounts,
    /// Whether uncommitted blocks may hold retained values.
    pub(crate) has_pending_values: bool,
    /// The sum of `heaps`.
    pub(crate) group_heap_bytes: usize,
    heaps: BTreeMap<Heap, usize>,
}

/// A user of the memory of groups, besides the records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Heap {
    Coordinator,
    /// The sessions of this worker.
    Sessions(ShardId),
}

impl Memory {
    pub(crate) fn new(config: &ShardConfig) -> Self {
        Self {
            arenas: Arenas::new(config.memory.arena_bytes()),
            overhead_bytes: 0,
            apart_bytes: 0,
            received: Received::default(),
            order: Order::default(),
            producers: ProducerCounts::new(config.vbuckets, &config.memory),
            has_pending_values: false,
            group_heap_bytes: 0,
            heaps: BTreeMap::new(),
        }
    }

    /// Counts a block that enters the feed.
    pub(crate) fn count_block(&mut self, block: &Block, arena_bytes: usize) {
        self.overhead_bytes += cost(block);
        self.apart_bytes += apart_bytes(block);
        self.order.note_block(block.framed.len() + block.overhead_bytes(), 2 * arena_bytes);
    }

    /// Bytes in use that count towards the budget, without the retained values.
    fn used(&self) -> usize {
        self.arenas.bytes() + self.overhead_bytes + self.producers.bytes() + self.group_heap_bytes
    }
}

/// Memory that a block needs outside the arenas. This is the block's overhead, and also its bytes when it has a buffer
/// of its own.
fn cost(block: &Block) -> usize {
    block.overhead_bytes() + apart_bytes(block)
}

fn apart_bytes(block: &Block) -> usize {
    if block.arena == APART { block.framed.len() } else { 0 }
}

impl Shard {
    /// Bytes of this shard that count towards the node's memory budget.
    #[must_use]
    pub fn memory_used(&self) -> usize {
        self.memory.used() + self.delivery.retained().bytes() + self.delivery.feed().spared_bytes()
    }

    /// Sets the heap that the coordinators of this worker use, in bytes. It counts towards the budget, so the node
    /// evicts old messages for it.
    pub fn set_group_bytes(&mut self, bytes: usize, out: &mut Outbox) {
        self.count_heap(Heap::Coordinator, bytes, out);
    }

    /// Like [`Shard::set_group_bytes`], for the queues that a protocol keeps for its sessions. The worker needs no shard.
    pub fn set_session_bytes(&mut self, bytes: usize, out: &mut Outbox) {
        let ShardConfig { shard, shards, .. } = self.config;
        match ShardId(shard.0 % shards) {
            own if own == shard => self.count_heap(Heap::Sessions(shard), bytes, out),
            other => out.posts.send(other, Item::SessionBytes(bytes)),
        }
    }

    pub(crate) fn count_heap(&mut self, heap: Heap, bytes: usize, out: &mut Outbox) {
        let has_grown = bytes > self.memory.heaps.insert(heap, bytes).unwrap_or(0);
        self.memory.group_heap_bytes = self.memory.heaps.values().sum();
        self.publish_usage();
        if has_grown {
            self.enforce_budget(out);
            self.ask_for_group_room(out);
        }
    }

    /// Asks other shards to evict when groups have filled the memory. Unlike blocks, a backlog opens no arena that
    /// would trigger this request.
    fn ask_for_group_room(&mut self, out: &mut Outbox) {
        let ShardConfig { memory, shard, .. } = &self.config;
        let used_bytes = memory.sum_of_others(*shard).used_bytes + self.memory_used();
        if used_bytes + self.memory.order.waste_bytes > memory.target_bytes() + memory.arena_bytes() {
            self.ask_to_trim(true, out);
        }
    }

    /// The memory of this shard's groups outside shares: their records, and the heap of their coordinators, in bytes.
    #[must_use]
    pub fn group_bytes(&self) -> usize {
        self.delivery.retained().common_group_bytes(self.memory.group_heap_bytes)
    }

    /// The memory of groups at all shards of the node. Takes O(shards).
    #[must_use]
    pub fn group_usage(&self) -> GroupUsage {
        self.config.memory.group_usage(self.config.shard, self.own_group_usage())
    }

    fn own_group_usage(&self) -> GroupUsage {
        GroupUsage { bytes: self.group_bytes(), backlogs: self.delivery.retained().backlogs() }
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
            self.close_arena(arena);
        }
        if !self.free(Some(need), out) && !self.pending.is_empty() {
            return Err("the memory budget is used up by messages that wait for their replicas".into());
        }
        // The budget may still be exceeded, because stalled readers hold evicted blocks. The shard is already
        // disconnecting these readers, so accept the push instead of waiting.
        let (arena, buffer) = self.open_arena(need);
        self.writers.open(set).set_buffer(arena, buffer);
        Ok(())
    }

    /// Copies a block from another node into this shard's memory.
    ///
    /// This always succeeds, because a rejected block would stall its leader. While the shard cannot evict anything,
    /// these blocks may exceed the budget. The excess is limited, because each leader limits its unacknowledged bytes.
    pub(crate) fn keep_copy(&mut self, messages: &[u8], out: &mut Outbox) -> (ArenaId, Bytes) {
        let need = PREFIX_LEN + messages.len();
        if self.memory.received.buffer.capacity() < need {
            if let Some(arena) = self.memory.received.arena.take() {
                self.memory.received.buffer = BytesMut::new();
                self.close_arena(arena);
            }
            self.free(Some(need), out);
            let (arena, buffer) = self.open_arena(need);
            self.memory.received = Received { arena: Some(arena), buffer };
        }
        let buffer = &mut self.memory.received.buffer;
        buffer.put_slice(&prefix(messages.len()));
        buffer.put_slice(messages);
        let arena = self.memory.received.arena.unwrap_or_default();
        self.memory.arenas.note_cut(arena);
        (arena, buffer.split().freeze())
    }

    fn open_arena(&mut self, need: usize) -> (ArenaId, BytesMut) {
        let opened = self.memory.arenas.open(need);
        self.publish_usage();
        opened
    }

    pub(crate) fn close_arena(&mut self, arena: ArenaId) {
        self.memory.arenas.close(arena, self.config.memory.stamp());
    }

    /// Updates this shard's account in the node's budget.
    pub(crate) fn publish_usage(&mut self) {
        self.config.memory.publish_groups(self.config.shard, self.own_group_usage());
        if self.config.shards == 1 {
            return;
        }
        let pending_bytes = if self.memory.has_pending_values { self.store().uncommitted().value_bytes } else { 0 };
        self.memory.has_pending_values = pending_bytes > 0;
        let arenas = &self.memory.arenas;
        let evictable = self.delivery.retained().evictable();
        for (share, pool) in evictable.of_shares() {
            exchange_oldest(&self.config, share, pool);
        }
        let evictable = evictable.common();
        let usage = Usage {
            used_bytes: self.memory_used(),
            spare_bytes: arenas.spare_bytes(None),
            pinned_bytes: arenas.pinned_bytes(),
            value_bytes: self.delivery.retained().value_bytes() + pending_bytes,
            evictable_bytes: evictable.kept_bytes(),
            oldest_evictable_ns: evictable.kept_range().map(|(oldest, _)| oldest.cluster_ns),
            oldest: arenas.oldest_closed(),
        };
        self.config.memory.publish(self.config.shard, usage);
    }

    /// Forgets retry keys until they fit their share of the memory budget.
    pub(crate) fn forget_retry_keys(&mut self) {
        while let Some((vbucket, count)) = self.memory.producers.retry_keys.next_to_forget() {
            if let Some(replica) = self.replica_mut(vbucket) {
                replica.retry_keys_mut().forget_oldest(count);
            }
            self.count_producers(vbucket);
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

    /// Stalled readers can keep evicted blocks in memory. When the arenas of such blocks exceed a quarter of the
    /// budget, each shard with more than its share of them disconnects the readers that hold its oldest blocks.
    fn cut_holders(&mut self, out: &mut Outbox) {
        let (budget, pinned_bytes) = (&self.config.memory, self.memory.arenas.pinned_bytes());
        if pinned_bytes > budget.share_bytes() / 4
            && pinned_bytes + budget.sum_of_others(self.config.shard).pinned_bytes > budget.limit_bytes() / 4
            && let Some(through) = self.memory.arenas.oldest_pinned()
        {
            self.cut_readers(through, out);
        }
    }
}

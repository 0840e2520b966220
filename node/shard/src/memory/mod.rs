//! The memory of a shard: when it evicts blocks, and when it disconnects stalled readers.
//!
//! All shards of a node share one [`Budget`](crate::Budget). It covers the arenas (buffers that hold the blocks), the
//! overhead of each block, the retained values, the consumer groups, and the remembered producers. Retained values may
//! take a quarter of the budget, and producers a third. The records and backlogs of groups have a share of their own.
//!
//! [`free`] makes room when the memory is full, [`ahead`] divides that work, and [`order`] decides which messages give way.
//!
//! The transport of a stalled reader can still hold evicted blocks. Then the arenas of these blocks still count towards
//! the budget. When such arenas exceed a quarter of the budget, the shards disconnect the readers that hold the oldest
//! blocks.

mod ahead;
pub(crate) mod arena;
mod free;
mod order;
pub(crate) mod producers;

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_delivery::{ArenaId, Block, Delivery, Retained};
use broky_proto::frame::{PREFIX_LEN, prefix};
use bytes::{BufMut, Bytes, BytesMut};

use self::ahead::{Ahead, OWED_ARENAS_MAX};
use self::arena::Arenas;
use self::order::Order;
use self::producers::ProducerCounts;
use crate::budget::{Budget, GroupUsage, Usage};
use crate::chores::Chores;
use crate::config::ShardConfig;
use crate::ids::ShardId;
use crate::logs::Logs;
use crate::logs::block::APART;
use crate::logs::writers::SetId;
use crate::outbox::Outbox;
use crate::pins::Pins;
use crate::readers::Readers;
use crate::shares::exchange_oldest;
use crate::stats::ShardStats;

/// The buffer into which the shard copies blocks from other nodes, and the arena of that buffer.
#[derive(Debug, Default)]
struct Received {
    arena: Option<ArenaId>,
    buffer: BytesMut,
}

/// A shard's arenas, and the counters for its memory budget.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) arenas: Arenas,
    /// Memory that readable blocks need in addition to the bytes of their arenas.
    overhead_bytes: usize,
    /// The part of `overhead_bytes` that is the messages of blocks with a buffer of their own.
    apart_bytes: usize,
    received: Received,
    pub(crate) order: Order,
    pub(crate) pins: Pins,
    ahead: Ahead,
    pub(crate) producers: ProducerCounts,
    /// Whether uncommitted blocks may hold retained values.
    pub(crate) has_pending_values: bool,
    /// The sum of `heaps`.
    pub(crate) group_heap_bytes: usize,
    /// See [`Allocator::count_interests`].
    interest_bytes: usize,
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
            pins: Pins::new(config.vbuckets),
            ahead: Ahead::default(),
            producers: ProducerCounts::new(config.vbuckets, config.memory.retries().clone()),
            has_pending_values: false,
            group_heap_bytes: 0,
            interest_bytes: 0,
            heaps: BTreeMap::new(),
        }
    }

    /// Counts a block that enters the feed.
    pub(crate) fn count_block(&mut self, block: &Block, arena_bytes: usize) {
        self.overhead_bytes += cost(block);
        self.apart_bytes += apart_bytes(block);
        self.order.note_block(block.framed.len() + block.overhead_bytes(), (OWED_ARENAS_MAX + 2) * arena_bytes);
    }

    /// Bytes of this shard that count towards the node's budget.
    #[inline]
    pub(crate) fn used_bytes(&self, delivery: &Delivery) -> usize {
        let own = self.arenas.bytes() + self.overhead_bytes + self.producers.bytes() + self.group_heap_bytes;
        own + delivery.retained().bytes()
            + delivery.feed().spared_bytes()
            + self.interest_bytes
            + self.pins.heap_bytes()
    }

    /// The memory of groups at all shards of the node.
    pub(crate) fn group_usage(&self, config: &ShardConfig, retained: &Retained) -> GroupUsage {
        config.memory.group_usage(config.shard, self.own_group_usage(retained))
    }

    fn own_group_usage(&self, retained: &Retained) -> GroupUsage {
        GroupUsage { bytes: retained.common_group_bytes(self.group_heap_bytes), backlogs: retained.backlogs() }
    }

    /// The node's memory that the history cannot use.
    pub(crate) fn unevictable_bytes(&self, config: &ShardConfig, own: &Retained) -> usize {
        // The shards of a node have about the same interests.
        let interest_bytes = self.interest_bytes * usize::from(config.shards);
        let retry_bytes = config.memory.retries().used_bytes();
        self.value_and_group_bytes(config, own) + interest_bytes + retry_bytes + self.order.waste_bytes
    }

    /// The room for the interests of other nodes at this shard. They may take half of the node's memory, and three quarters
    /// together with the values and groups. A thirty-second is always theirs.
    pub(crate) fn room_for_interests(&self, config: &ShardConfig, own: &Retained) -> usize {
        let limit_bytes = config.memory.limit_bytes();
        let left_bytes = (limit_bytes / 4 * 3).saturating_sub(self.value_and_group_bytes(config, own));
        left_bytes.clamp(limit_bytes / 32, limit_bytes / 2) / usize::from(config.shards)
    }

    /// Lets the room for producers and retry keys follow the values and groups. The history keeps an eighth of the memory.
    pub(crate) fn fit_retries(&self, config: &ShardConfig, own: &Retained) {
        let taken_bytes = self.value_and_group_bytes(config, own) + config.memory.limit_bytes() / 8;
        config.memory.retries().fit_into(config.memory.target_bytes().saturating_sub(taken_bytes));
    }

    fn value_and_group_bytes(&self, config: &ShardConfig, own: &Retained) -> usize {
        let others = config.memory.sum_of_others(config.shard);
        let values = own.value_bytes() + own.evictable().bytes() + others.value_bytes + others.evictable_bytes;
        let in_shares = own
            .evictable()
            .of_shares()
            .map(|(share, pool)| share.used_bytes() + share.evictable_bytes().saturating_sub(pool.kept_bytes()));
        values + in_shares.sum::<usize>() + self.group_usage(config, own).bytes
    }

    pub(crate) fn close_arena(&mut self, arena: ArenaId, budget: &Budget) {
        self.arenas.close(arena, budget.stamp());
    }

    /// Updates this shard's account in the node's budget.
    pub(crate) fn publish(&mut self, config: &ShardConfig, delivery: &Delivery, logs: &Logs) {
        config.memory.publish_groups(config.shard, self.own_group_usage(delivery.retained()));
        if config.shards == 1 {
            config.memory.publish_alone(config.shard, self.used_bytes(delivery));
            return;
        }
        let pending_bytes = if self.has_pending_values { logs.uncommitted().value_bytes } else { 0 };
        self.has_pending_values = pending_bytes > 0;
        let arenas = &self.arenas;
        let evictable = delivery.retained().evictable();
        for (share, pool) in evictable.of_shares() {
            exchange_oldest(config, share, pool);
        }
        let evictable = evictable.common();
        let usage = Usage {
            used_bytes: self.used_bytes(delivery),
            spare_bytes: arenas.spare_bytes(None),
            pinned_bytes: arenas.pinned_bytes(),
            value_bytes: delivery.retained().value_bytes() + pending_bytes,
            evictable_bytes: evictable.kept_bytes(),
            oldest_evictable_ns: evictable.kept_range().map(|(oldest, _)| oldest.cluster_ns),
            oldest: arenas.oldest_closed(),
        };
        config.memory.publish(config.shard, usage);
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

/// Finds the memory for new blocks. For that it evicts messages, and disconnects stalled readers.
pub(crate) struct Allocator<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) logs: &'a mut Logs,
    pub(crate) delivery: &'a mut Delivery,
    pub(crate) readers: &'a mut Readers,
    pub(crate) memory: &'a mut Memory,
    pub(crate) stats: &'a mut ShardStats,
    pub(crate) chores: &'a mut Chores,
}

impl Allocator<'_> {
    pub(crate) fn count_heap(&mut self, heap: Heap, bytes: usize, out: &mut Outbox) {
        let has_grown = bytes > self.memory.heaps.insert(heap, bytes).unwrap_or(0);
        self.memory.group_heap_bytes = self.memory.heaps.values().sum();
        self.note_heap(has_grown, out);
    }

    /// Compares the node's pins with their limits, and asks for floors when it needs them.
    #[inline]
    pub(crate) fn watch_pins(&mut self, out: &mut Outbox) {
        if self.memory.pins.has_gates() {
            out.wants_floors |= self.weigh_pins();
        }
    }

    /// Returns whether the shard newly needs floors.
    pub(crate) fn weigh_pins(&mut self) -> bool {
        let ShardConfig { memory, shard, .. } = self.config;
        let mut node = memory.exchange_pins(*shard, self.memory.pins.usage());
        // Pins may hold the uncommitted messages soon.
        node.held_bytes += self.logs.pending.bytes();
        // Each push comes here, so it reads the other shards' values and groups only when the limit can matter.
        let mut max = memory.pins_max(usize::MAX);
        if node.held_bytes > max.held_bytes / 4 {
            max = memory.pins_max(self.memory.unevictable_bytes(self.config, self.delivery.retained()));
        }
        self.memory.pins.weigh(node, max)
    }

    /// Counts the interests of other nodes, up to their room. They exceed it after a failover, or when values have grown. Only
    /// the limit of the process covers that excess, because it must not leave new messages without an arena.
    pub(crate) fn count_interests(&mut self, out: &mut Outbox) {
        let bytes = match self.delivery.relay_bytes() {
            0 => 0,
            bytes => bytes.min(self.memory.room_for_interests(self.config, self.delivery.retained())),
        };
        let before = std::mem::replace(&mut self.memory.interest_bytes, bytes);
        if bytes != before {
            self.note_heap(bytes > before, out);
        }
    }

    fn note_heap(&mut self, has_grown: bool, out: &mut Outbox) {
        self.publish_usage();
        if has_grown {
            self.enforce_budget(out);
            self.ask_for_group_room(out);
        }
    }

    /// Asks other shards to evict when groups have filled the memory. Unlike blocks, a backlog opens no arena that
    /// would trigger this request.
    fn ask_for_group_room(&mut self, out: &mut Outbox) {
        let ShardConfig { memory, shard, .. } = self.config;
        let used_bytes = memory.used_by_others(*shard) + self.used_bytes();
        if used_bytes + self.memory.order.waste_bytes > memory.target_bytes() + memory.arena_bytes() {
            self.ask_to_trim(true, out);
        }
    }

    /// Gives the empty open block of a replica set a new arena, with room for `need` bytes.
    ///
    /// # Errors
    /// There is no room: all messages in memory are uncommitted, so the shard cannot evict any.
    pub(crate) fn renew_arena(&mut self, set: SetId, need: usize, out: &mut Outbox) -> Result<(), Arc<str>> {
        // Drop the handle to the old arena first: while it exists, the shard cannot reuse the memory of that arena.
        if let Some(arena) = self.logs.writers.open(set).close_buffer() {
            self.memory.close_arena(arena, &self.config.memory);
        }
        if !self.free(Some(need), out) && !self.logs.pending.is_empty() {
            return Err("the memory budget is used up by messages that wait for their replicas".into());
        }
        // The budget may still be exceeded, because stalled readers hold evicted blocks. The shard is already
        // disconnecting these readers, so accept the push instead of waiting.
        let (arena, buffer) = self.open_arena(need);
        self.logs.writers.open(set).set_buffer(arena, buffer);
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
                self.memory.close_arena(arena, &self.config.memory);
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

    fn used_bytes(&self) -> usize {
        self.memory.used_bytes(self.delivery)
    }

    fn publish_usage(&mut self) {
        self.memory.publish(self.config, self.delivery, self.logs);
    }

    /// Stalled readers can keep evicted blocks in memory. When the arenas of such blocks exceed a quarter of the
    /// budget, each shard with more than its share of them disconnects the readers that hold its oldest blocks.
    fn cut_holders(&mut self, out: &mut Outbox) {
        let (budget, pinned_bytes) = (&self.config.memory, self.memory.arenas.pinned_bytes());
        if pinned_bytes > budget.share_bytes() / 4
            && pinned_bytes + budget.sum_of_others(self.config.shard).pinned_bytes > budget.limit_bytes() / 4
            && let Some(through) = self.memory.arenas.oldest_pinned()
        {
            self.readers.cut(self.config.shard, self.delivery, through, out);
        }
    }
}

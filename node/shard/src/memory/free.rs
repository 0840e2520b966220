//! Makes room when the node's memory is full.
//!
//! The oldest arenas of the node are swept first. If another shard has them, this shard takes its new arena from the reserve,
//! and asks that shard to sweep. When the reserve is used up too, this shard sweeps its own blocks. So one busy shard can fill
//! the node's memory, and a stalled shard stops no other.
//!
//! Sparing frees no memory, and the oldest blocks can all be spared. So the shard spares in small steps while it has a reserve.
//! Without one, it spares a bounded amount, and then evicts from the largest spared histories.
//!
//! [`super::ahead`] divides this work into steps.

use broky_proto::planted::Bug;

use super::order::{Evictor, Round, SPARING_PACE};
use super::{Allocator, apart_bytes, cost};
use crate::budget::Stamp;
use crate::config::ShardConfig;
use crate::outbox::Outbox;
use crate::post::Item;

/// The most memory that one attempt spares when the node has no reserve.
const URGENT_SPARING_BYTES_MAX: usize = 16 << 20;

/// One step thins spared blocks of at most the size of so many arenas.
const THINNED_ARENAS_MAX: usize = 4;

/// The fixed margin of the process covers the allocator's waste for values and groups of this size.
const COVERED_BYTES: usize = 32 << 20;

/// Pins may exceed the node's limit by a quarter, and by so much of the process's fixed margin. A small node needs that for the
/// records of a few large jobs.
const OVERFILL_BYTES: usize = 32 << 20;

/// Where [`Allocator::evict`] pauses, although the node is above its goal.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    /// As soon as the rest can wait for the chore.
    Due,
    /// Like `Due`, but only after it has copied for one step. Without copies, an eviction is quick.
    StepAndDue,
    /// After the work of one step.
    Step,
    /// Never.
    Whole,
}

/// The result of [`Allocator::evict`].
pub(super) struct Evicted {
    /// False when the node's limit is still exceeded, and this shard could not make the needed room either.
    pub(super) fits: bool,
    pub(super) is_paused: bool,
}

/// The state of one attempt to reach the goal. It can take several steps.
#[derive(Default, Debug)]
pub(super) struct Attempt {
    /// The size of the blocks that it has spared while the node was above its limit.
    spared_bytes: usize,
    /// The size of the spared blocks that the step has thinned. It copies their remaining messages.
    pub(super) thinned_bytes: usize,
    /// With this much memory in the shard, the attempt adds nothing to the memory of the node.
    neutral_bytes: usize,
    /// Whether the attempt is for a new arena, and has not yet asked the other shards for their part.
    must_ask: bool,
    pub(super) largest: Round,
}

impl Allocator<'_> {
    /// Call this regularly, so that the other shards know the histories of a quiet shard.
    pub(crate) fn renew_census(&mut self) {
        if self.memory.order.may_have_changed(self.config) {
            self.take_census();
        }
    }

    /// Frees the unused arenas, and allows some sparing. Returns the size to which the spared blocks are to shrink: another shard may
    /// have made room from its own blocks meanwhile, but these messages go first.
    pub(super) fn begin_trim(&mut self) -> usize {
        self.memory.arenas.reclaim();
        while self.memory.arenas.release_spare(None) {}
        self.take_census();
        let arena_bytes = self.config.memory.arena_bytes();
        self.memory.order.allowance_bytes = self.memory.order.allowance_bytes.max(2 * arena_bytes);
        self.delivery.feed().spared_bytes().saturating_sub(arena_bytes)
    }

    /// Evicts spared messages that give way, down to `bytes_max`. Returns false when it has paused.
    pub(super) fn evict_spared_to(&mut self, bytes_max: usize, extent: Extent, attempt: &mut Attempt) -> bool {
        while self.delivery.feed().spared_bytes() > bytes_max
            && !self.memory.pins.awaits_gates
            && self.evict_spared(attempt)
        {
            if self.may_pause(extent, self.node_bytes()) {
                return false;
            }
        }
        true
    }

    /// Takes one step towards a lower ceiling. Returns whether another step is due.
    pub(crate) fn give_room(&mut self, out: &mut Outbox) -> bool {
        let before = self.memory.order.waste_bytes;
        let spared_bytes_max = self.begin_trim();
        self.evict_spared_to(spared_bytes_max, Extent::Whole, &mut Attempt::default());
        let mut attempt = self.begin_attempt(None);
        self.evict(None, Extent::Whole, &mut attempt, out);
        self.memory.order.end_step();
        self.cut_holders(out);
        self.memory.order.waste_bytes > before
    }

    pub(super) fn begin_attempt(&mut self, need: Option<usize>) -> Attempt {
        self.memory.arenas.reclaim();
        if self.memory.order.misses_flood(self.config) {
            self.take_census();
        }
        Attempt { neutral_bytes: self.used_bytes(), must_ask: need.is_some(), ..Attempt::default() }
    }

    /// Frees unused arenas, then evicts messages, until the node's memory fits its goal. If `need` is given, an arena
    /// for `need` more bytes has to fit as well. Leaves the rest to other shards when their blocks are older.
    pub(super) fn evict(
        &mut self,
        need: Option<usize>,
        extent: Extent,
        attempt: &mut Attempt,
        out: &mut Outbox,
    ) -> Evicted {
        let first_block = self.delivery.feed().oldest_recent();
        let bytes_before = self.used_bytes();
        let own_growth = need.map_or(0, |need| self.memory.arenas.growth_for(need));
        let mut was_full = false;
        let (evicted, is_full) = loop {
            self.publish_usage();
            self.keep_census_fresh();
            let growth = need.map_or(0, |need| self.memory.arenas.growth_for(need));
            let used = self.node_bytes() + growth;
            if used <= self.goal_bytes() {
                break (Evicted { fits: true, is_paused: false }, false);
            }
            was_full = true;
            if self.may_pause(extent, used) {
                break (Evicted { fits: true, is_paused: true }, !self.fits(used));
            }
            if self.lacks_gates(used) {
                break (Evicted { fits: true, is_paused: false }, false);
            }
            let fits = self.fits(used);
            let has_progress = self.memory.arenas.release_spare(need)
                || self.evict_spared(attempt)
                || if fits { self.sweep_in_turn() } else { self.evict_urgently(own_growth, attempt) }
                || self.abandon_pins(used);
            if !has_progress {
                let is_neutral = growth > 0 && self.used_bytes() + growth <= bytes_before;
                break (Evicted { fits: fits || is_neutral, is_paused: false }, true);
            }
        };
        // Not for each block: this can visit all subscriptions, and one arena has thousands of small blocks.
        if self.delivery.feed().oldest_recent() > first_block {
            self.cut_holders(out);
        }
        // One request for each new arena is enough, and does not flood a stalled shard. The chore asks again at its end.
        if was_full && attempt.must_ask && (need.is_some() || !evicted.is_paused) {
            self.ask_to_trim(is_full, out);
        }
        evicted
    }

    /// The memory of all shards.
    #[inline]
    pub(super) fn node_bytes(&self) -> usize {
        self.config.memory.used_by_others(self.config.shard) + self.used_bytes()
    }

    /// Whether so much memory is within the node's limit.
    pub(super) fn fits(&self, bytes: usize) -> bool {
        bytes + self.memory.order.yielded_bytes <= self.config.memory.limit_bytes()
    }

    /// Asks the shards with unused arenas, or with spared messages that must go, to free them. With `needs_eviction`, also asks
    /// those that must sweep next.
    pub(super) fn ask_to_trim(&self, needs_eviction: bool, out: &mut Outbox) {
        let ShardConfig { memory, shard, .. } = self.config;
        let oldest = self.oldest_elsewhere();
        let large_bytes = self.memory.order.large_bytes();
        for ((other, usage), (_, census)) in memory.others(*shard).zip(memory.censuses(*shard)) {
            let has_unused = usage.spare_bytes + usage.pinned_bytes > memory.arena_bytes();
            let has_spared_excess = census.giving_way > 0 || census.spared > 0 && census.largest_spared >= large_bytes;
            let is_next = memory.is_among_oldest(usage.oldest, oldest) && census.has_excess(large_bytes);
            if has_unused || has_spared_excess || needs_eviction && is_next {
                out.posts.send(other, Item::Trim);
            }
        }
    }

    /// The memory above which this shard sweeps. The reserve must last while the shard spares messages at its pace.
    pub(super) fn goal_bytes(&self) -> usize {
        let budget = &self.config.memory;
        let to_spare = self.memory.order.own.to_spare;
        // A spared block is up to a quarter larger than the original.
        let reserve = to_spare / SPARING_PACE + to_spare / 4 + to_spare.min(2 * budget.arena_bytes());
        let goal = budget.target_bytes().min(budget.limit_bytes().saturating_sub(reserve));
        goal.saturating_sub(self.memory.order.waste_bytes)
    }

    pub(super) fn keep_census_fresh(&mut self) {
        if self.memory.order.is_stale(self.config, self.memory.pins.blocked()) {
            self.take_census();
        }
    }

    fn take_census(&mut self) {
        self.renew_waste();
        self.memory.fit_retries(self.config, self.delivery.retained());
        let kept_bytes = self.memory.unevictable_bytes(self.config, self.delivery.retained());
        let room_bytes = self.config.memory.target_bytes().saturating_sub(kept_bytes);
        self.evictor().take_census(room_bytes);
    }

    /// Sets the memory that the history leaves to the allocator, and to the rest of the process.
    ///
    /// The allocator rounds the sizes of values and records up, and cannot release the holes that spared blocks leave between
    /// them. That wastes about a third of their size. But the history keeps half of its room, and at least the eighth of the
    /// memory with which the turnover counts.
    ///
    /// Below a ceiling, the history also keeps half of the remaining room. Groups store their positions after each quarter of the
    /// log, so a sudden larger cut could evict jobs that no record has.
    fn renew_waste(&mut self) {
        let ShardConfig { memory, shard, .. } = self.config;
        let kept_bytes = self.memory.value_and_group_bytes(self.config, self.delivery.retained());
        let pinned_bytes = self.memory.arenas.pinned_bytes() + memory.sum_of_others(*shard).pinned_bytes;
        let producer_bytes = memory.retries().used_bytes();
        let room_bytes = memory.target_bytes().saturating_sub(kept_bytes + pinned_bytes + producer_bytes);
        let history_bytes_min = (room_bytes / 2).max(memory.fitting_bytes() / 8);
        let wanted = (kept_bytes.saturating_sub(COVERED_BYTES) / 3).min(room_bytes.saturating_sub(history_bytes_min));
        // After a reduction of the container's limit, the half is that of the room which still fits.
        let lost_bytes = memory.limit_bytes() - memory.fitting_bytes();
        let kept_min = ((room_bytes - wanted).saturating_sub(lost_bytes) / 2).max(memory.fitting_bytes() / 8);
        let yielded = (memory.limit_bytes() - memory.ceiling_bytes()).min(room_bytes.saturating_sub(kept_min));
        // One step evicts the whole increase.
        let order = &mut self.memory.order;
        order.waste_bytes = wanted.max(yielded).min(order.waste_bytes + memory.arena_bytes());
        order.yielded_bytes = yielded.min(order.waste_bytes);
    }

    /// Thins one spared block whose messages give way.
    fn evict_spared(&mut self, attempt: &mut Attempt) -> bool {
        if attempt.thinned_bytes >= THINNED_ARENAS_MAX * self.config.memory.arena_bytes() {
            return false;
        }
        let Some(bytes) = self.evictor().evict_spared() else { return false };
        attempt.thinned_bytes += bytes;
        self.count_thinning(bytes);
        true
    }

    /// Sweeps one block if this shard has the oldest arena, and may still spare.
    fn sweep_in_turn(&mut self) -> bool {
        let has_turn = self.config.memory.is_among_oldest(self.memory.arenas.oldest_closed(), self.oldest_elsewhere());
        has_turn && self.memory.order.allowance_bytes > 0 && self.sweep()
    }

    /// The oldest arena of the other shards. A shard does not count if it would spare all its messages.
    fn oldest_elsewhere(&self) -> Option<Stamp> {
        let ShardConfig { memory, shard, .. } = self.config;
        let large_bytes = self.memory.order.large_bytes();
        let others = memory.others(*shard).zip(memory.censuses(*shard));
        others
            .filter(|(_, (_, census))| census.has_excess(large_bytes))
            .filter_map(|((_, usage), _)| usage.oldest)
            .min()
    }

    /// Takes one step while the node exceeds its limit. The shard is about to grow by `growth`.
    fn evict_urgently(&mut self, growth: usize, attempt: &mut Attempt) -> bool {
        let before = self.delivery.feed().spared_bytes();
        if attempt.spared_bytes < URGENT_SPARING_BYTES_MAX && self.sweep() {
            attempt.spared_bytes += self.delivery.feed().spared_bytes() - before;
            return true;
        }
        // A shard with a flood frees its own excess when it runs again.
        if self.used_bytes() + growth <= attempt.neutral_bytes && self.oldest_elsewhere().is_some() {
            return false;
        }
        // Less than an arena would not make room, and can be the whole history of a quiet key. Readers that pin much memory
        // are disconnected instead.
        let budget = &self.config.memory;
        let pinned_bytes = self.memory.arenas.pinned_bytes() + budget.sum_of_others(self.config.shard).pinned_bytes;
        let is_worth_it =
            self.delivery.feed().spared_bytes() > budget.arena_bytes() && pinned_bytes <= budget.limit_bytes() / 4;
        is_worth_it && self.evictor().evict_largest_spared(&mut attempt.largest) || self.sweep()
    }

    /// Whether the eviction must wait for the gates, while the node needs `used_bytes`.
    fn lacks_gates(&self, used_bytes: usize) -> bool {
        self.memory.pins.awaits_gates && !self.is_overfilled(used_bytes) && !Bug::EvictWithoutGates.is_planted()
    }

    /// Gives up some pins if they hold half of the memory of an overfilled node.
    fn abandon_pins(&mut self, used_bytes: usize) -> bool {
        let ShardConfig { memory, shard, .. } = self.config;
        let is_led = |vbucket| self.logs.replica(vbucket).is_some_and(|replica| replica.leader().is_some());
        self.is_overfilled(used_bytes)
            && memory.exchange_pins(*shard, self.memory.pins.usage()).held_bytes > memory.limit_bytes() / 2
            && self.memory.pins.abandon(self.delivery.feed(), is_led)
    }

    /// Whether the node would use up the margin of its process, even without the uncommitted messages.
    fn is_overfilled(&self, used_bytes: usize) -> bool {
        let excess_bytes_max = self.config.memory.limit_bytes() / 4 + OVERFILL_BYTES + self.logs.pending.bytes();
        !self.fits(used_bytes.saturating_sub(excess_bytes_max))
    }

    fn sweep(&mut self) -> bool {
        // Without a closed arena, a sweep frees only the memory outside the arenas, and readers miss the newest messages.
        if self.memory.arenas.oldest_closed().is_none() && self.memory.apart_bytes < self.config.memory.arena_bytes() {
            return false;
        }
        let before = self.delivery.feed().spared_bytes();
        let Some(thinned) = self.evictor().sweep() else { return false };
        let spared_bytes = self.delivery.feed().spared_bytes() - before;
        self.memory.order.allowance_bytes = self.memory.order.allowance_bytes.saturating_sub(spared_bytes);
        // A block without messages is a notice of a gap. The shard counted no memory for it.
        if thinned.block.messages > 0 {
            self.memory.overhead_bytes -= cost(&thinned.block);
            self.memory.apart_bytes -= apart_bytes(&thinned.block);
        }
        // The arena is free only without this reference to it.
        let arena = thinned.block.arena;
        drop(thinned);
        self.memory.arenas.note_gone(arena);
        true
    }

    fn evictor(&mut self) -> Evictor<'_> {
        let Self { config, memory, delivery, logs, stats, .. } = self;
        Evictor {
            config,
            order: &mut memory.order,
            pins: &mut memory.pins,
            delivery,
            replicas: &mut logs.replicas,
            stats,
        }
    }
}

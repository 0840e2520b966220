//! Decides which messages give way when the memory is full: expired ones first, and then the oldest of the largest histories.
//!
//! Blocks mix vbuckets, and an arena is free only when all its blocks are gone. So the shard still *sweeps* its feed from the
//! oldest block on. It evicts the messages that give way, and copies the others to *spared* blocks. An even load copies nothing.
//!
//! Spared messages give way later by the same rule. When the smaller histories hold three quarters of the room, the node is
//! *crowded*, and the largest of them give way too. So a quarter remains for the readers and followers of the busiest keys.
//!
//! A spared block is copied again when some of its vbuckets leave. So histories of similar size shrink together, in a *round*
//! that visits each block once.
//!
//! [Pinned](crate::pins) messages never give way. A history that begins with one does not count among the largest.

use std::collections::BTreeSet;

use broky_delivery::{BlockSeq, Delivery, Feed, Holding, Kind, Thinned, View, Work};
use broky_proto::id::VBucketId;
use broky_proto::planted::Bug;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::Replica;

use crate::budget::census::{Census, EXPIRED_DIVISOR};
use crate::budget::three_quarters;
use crate::config::ShardConfig;
use crate::pins::Pins;
use crate::stats::ShardStats;

/// While the memory has a reserve, each new byte allows the shard to spare so many bytes.
pub(super) const SPARING_PACE: usize = 8;
/// A census visits each vbucket. At least so many new bytes for each vbucket lie between two of them.
const CENSUS_BYTES_PER_VBUCKET: usize = 64;
/// With so many new bytes for each vbucket, the cost of a census does not show. But it waits for at most two arenas.
const CHEAP_CENSUS_BYTES_PER_VBUCKET: usize = 8 << 10;
/// The most unused allowance that a shard keeps for later. It would spend a larger one in one long step.
const SAVED_ALLOWANCE_BYTES_MAX: usize = 512 << 10;
/// Taking a block out of the feed is as much work as visiting so many entries.
const ENTRIES_PER_BLOCK: usize = 4;
/// Noting the keys of so many evicted messages is as much work as visiting one entry.
const MESSAGES_PER_ENTRY: usize = 4;
/// A longer step of the clock makes the census stale. It exceeds the time between two heartbeats.
const TIME_JUMP_NS: u64 = 400_000_000;

/// The state of a shard's order of eviction.
#[derive(Default, Debug)]
pub(crate) struct Order {
    pub(super) own: Census,
    /// The other shards, at the time of `own`.
    others: Census,
    rule: Rule,
    /// While the node is crowded: the size from which a history gives way.
    crowded_bytes: Option<usize>,
    /// The memory of the blocks that have come or gone since the census.
    changed_bytes: usize,
    /// Whether the census can change with the time alone.
    awaits_expiry: bool,
    /// Whether the next chance to read the cluster clock must update the rule.
    needs_time: bool,
    /// Whether the census has used a far earlier time, as after a start or a pause, or has counted other copies as dropped.
    is_outdated: bool,
    /// The number of vbuckets that pins have blocked, at the time of the census.
    blocked: usize,
    /// The memory that the shard may spare before it gets further messages.
    pub(super) allowance_bytes: usize,
    /// The node's memory that the history leaves to the allocator and the rest of the process. Each census renews it.
    pub(super) waste_bytes: usize,
    /// The part of `waste_bytes` that the ceiling demands. Even the reserve may not use it.
    pub(super) yielded_bytes: usize,
    /// The spared histories that give way by the rule.
    regular: Round,
    /// The work of the present step.
    pub(super) work: Work,
    /// The part of `work` that has copied messages.
    pub(super) copying: Work,
}

#[derive(Clone, Copy, Default, Debug)]
struct Rule {
    /// A history of at least this size gives way.
    large_bytes: usize,
    cluster_ns: i64,
}

/// Spared histories that shrink together.
#[derive(Default, Debug)]
pub(super) struct Round {
    /// The vbuckets, by their oldest spared block.
    queue: BTreeSet<(BlockSeq, VBucketId)>,
    /// A history leaves the round below this size.
    goal_bytes: usize,
}

/// Evicts and spares messages. Borrows only the necessary components of [`crate::Shard`].
pub(super) struct Evictor<'a> {
    pub(super) config: &'a ShardConfig,
    pub(super) order: &'a mut Order,
    pub(super) pins: &'a mut Pins,
    pub(super) delivery: &'a mut Delivery,
    pub(super) replicas: &'a mut VBucketMap<Option<Replica>>,
    pub(super) stats: &'a mut ShardStats,
}

impl Order {
    /// Counts a new block.
    pub(super) fn note_block(&mut self, bytes: usize, allowance_bytes_max: usize) {
        self.changed_bytes += bytes;
        self.allowance_bytes = (self.allowance_bytes + SPARING_PACE * bytes).min(allowance_bytes_max);
    }

    /// Call this when the shard has spared all that the latest blocks need.
    pub(super) fn end_step(&mut self) {
        self.allowance_bytes = self.allowance_bytes.min(SAVED_ALLOWANCE_BYTES_MAX);
    }

    /// Call this when the shard gets or drops a copy.
    pub(crate) fn note_other_copies(&mut self) {
        self.is_outdated = true;
    }

    pub(crate) fn offer_time(&mut self, cluster_ns: &dyn Fn() -> i64) {
        if std::mem::take(&mut self.needs_time) {
            let before_ns = std::mem::replace(&mut self.rule.cluster_ns, cluster_ns());
            self.is_outdated |= self.rule.cluster_ns.abs_diff(before_ns) > TIME_JUMP_NS;
        }
    }

    /// The node's memory that the newest messages cannot use, now or after the next sweep.
    pub(crate) fn spared_bytes(&self) -> usize {
        let node = self.own.plus(self.others);
        node.spared + node.to_spare
    }

    /// Whether so much has changed that the rule needs a new census.
    pub(super) fn is_stale(&self, config: &ShardConfig, blocked: usize) -> bool {
        let vbuckets = usize::from(config.vbuckets.get());
        let arena_bytes = config.memory.arena_bytes();
        let cheap_bytes = (CHEAP_CENSUS_BYTES_PER_VBUCKET * vbuckets).clamp(arena_bytes / 2, 2 * arena_bytes);
        self.is_outdated
            || self.blocked != blocked
            || self.changed_bytes >= cheap_bytes.max(CENSUS_BYTES_PER_VBUCKET * vbuckets)
    }

    /// Whether a history of another shard has grown much since the census.
    pub(super) fn misses_flood(&self, config: &ShardConfig) -> bool {
        three_quarters(census_of_others(config).largest) > self.others.largest
    }

    pub(super) fn may_have_changed(&self, config: &ShardConfig) -> bool {
        self.changed_bytes > 0 || self.awaits_expiry || self.own.total > 0 && self.others != census_of_others(config)
    }

    pub(super) fn large_bytes(&self) -> usize {
        self.rule.large_bytes
    }
}

impl Rule {
    #[inline]
    fn gives_way(self, holding: &Holding, is_used: impl FnOnce() -> bool) -> bool {
        holding.bytes() >= self.large_bytes
            || holding.oldest_expiry_ns().is_some_and(|ns| ns < self.cluster_ns)
            || !is_used()
    }
}

impl Evictor<'_> {
    /// Measures the histories, and updates the rule. `room_bytes` is the node's memory for all histories. Takes O(vbuckets).
    pub(super) fn take_census(&mut self, room_bytes: usize) {
        let ShardConfig { memory, shard, .. } = self.config;
        self.order.others = census_of_others(self.config);
        self.measure();
        let order = &mut *self.order;
        if order.spared_bytes() > three_quarters(room_bytes) {
            order.crowded_bytes = Some(three_quarters(order.own.plus(order.others).largest_spared));
        } else if order.spared_bytes() < room_bytes / 3 * 2 || self.pins.blocked() < order.blocked {
            order.crowded_bytes = None;
        }
        order.rule.large_bytes = order.rule.large_bytes.min(order.crowded_bytes.unwrap_or(usize::MAX));
        order.changed_bytes = 0;
        order.is_outdated = false;
        order.blocked = self.pins.blocked();
        order.needs_time = order.awaits_expiry;
        self.plan_round();
        memory.publish_census(*shard, self.order.own);
    }

    /// Renews this shard's census, and sets the rule for a node that is not crowded.
    fn measure(&mut self) {
        let feed = self.delivery.feed();
        let Order { own, others, rule, awaits_expiry, .. } = self.order;
        let free = || feed.holdings().filter(|(id, _)| !self.pins.is_blocked(*id));
        let used = || free().filter(|(id, _)| is_used(self.replicas, *id, feed.view(*id))).map(|(_, it)| it);
        *own = Census { spared: feed.spared_bytes(), ..Census::default() };
        *awaits_expiry = false;
        for holding in used() {
            own.total += holding.bytes();
            let enough_bytes = (self.config.memory.limit_bytes() / EXPIRED_DIVISOR + 1).saturating_sub(own.expired);
            own.expired += holding.expired_bytes(rule.cluster_ns, enough_bytes);
            *awaits_expiry |= holding.oldest_expiry_ns().is_some_and(|ns| ns >= rule.cluster_ns) || own.expired > 0;
        }
        own.largest = free().map(|(_, holding)| holding.bytes()).max().unwrap_or(0);
        own.unused = free().map(|(_, holding)| holding.bytes()).sum::<usize>() - own.total;
        if Bug::KeepExpired.is_planted() {
            own.expired = 0;
        }
        rule.large_bytes = if Bug::EvictOldestFirst.is_planted() { 0 } else { own.plus(*others).large_bytes() };
        for holding in used().filter(|holding| !rule.gives_way(holding, || true)) {
            own.to_spare += holding.recent_bytes();
            own.largest_spared = own.largest_spared.max(holding.bytes());
        }
        own.largest_spared = own.largest_spared.max(largest_spared(feed, self.pins));
        if self.pins.blocked() > 0 {
            let blocked = feed.holdings().filter(|(id, _)| self.pins.is_blocked(*id));
            own.to_spare += blocked.map(|(_, holding)| holding.recent_bytes()).sum::<usize>();
        }
    }

    /// Finds the spared histories that give way. They begin a round, unless one is under way.
    fn plan_round(&mut self) {
        let feed = self.delivery.feed();
        let Order { own, rule, regular, .. } = self.order;
        regular.goal_bytes = three_quarters(rule.large_bytes);
        let begins_round = regular.queue.is_empty();
        for (id, holding) in feed.holdings() {
            if let Some(oldest) = holding.oldest_spared()
                && !self.pins.is_blocked(id)
                && rule.gives_way(holding, || is_used(self.replicas, id, feed.view(id)))
            {
                own.giving_way += holding.bytes();
                regular.queue.extend(begins_round.then_some((oldest, id)));
            }
        }
    }

    /// Takes the oldest recent block out of its arena. `None` when the feed has no recent block.
    pub(super) fn sweep(&mut self) -> Option<Thinned> {
        let rule = self.order.rule;
        let replicas = &*self.replicas;
        let oldest = self.delivery.feed().oldest_recent();
        let pinned = self.pins.kept_in(oldest, self.delivery.feed());
        let thinned = self.delivery.thin(oldest, |id, holding, view| {
            pinned.binary_search(&id).is_err() && rule.gives_way(holding, || is_used(replicas, id, view))
        })?;
        self.note_thinned(&thinned);
        Some(thinned)
    }

    /// Evicts spared messages that give way by the rule. Returns the size of their block, or `None` when there are none.
    pub(super) fn evict_spared(&mut self) -> Option<usize> {
        let before = self.order.changed_bytes;
        let mut round = std::mem::take(&mut self.order.regular);
        let has_evicted = self.step(&mut round);
        self.order.regular = round;
        has_evicted.then(|| self.order.changed_bytes - before)
    }

    /// Evicts from this shard's largest spared histories, whatever the rule. Returns false when it has none.
    pub(super) fn evict_largest_spared(&mut self, round: &mut Round) -> bool {
        if self.step(round) {
            return true;
        }
        let feed = self.delivery.feed();
        round.goal_bytes = three_quarters(largest_spared(feed, self.pins));
        let large = feed.holdings().filter(|(id, it)| it.bytes() >= round.goal_bytes && !self.pins.is_blocked(*id));
        round.queue = large.filter_map(|(vbucket, holding)| Some((holding.oldest_spared()?, vbucket))).collect();
        self.step(round)
    }

    /// Thins the oldest block of a round. Returns false when the round has ended.
    fn step(&mut self, round: &mut Round) -> bool {
        let rule = Rule { large_bytes: round.goal_bytes, ..self.order.rule };
        let blocked = self.pins.blocked();
        while let Some(&(seq, _)) = round.queue.first() {
            let feed = self.delivery.feed();
            let at_block = round.queue.extract_if(..(seq.next(), VBucketId(0)), |_| true).map(|(_, vbucket)| vbucket);
            let pinned = self.pins.kept_in(seq, feed);
            let gives_way = |id: &VBucketId| {
                pinned.binary_search(id).is_err()
                    && rule.gives_way(feed.holding(*id), || is_used(self.replicas, *id, feed.view(*id)))
            };
            let chosen: Vec<VBucketId> = at_block.filter(gives_way).collect();
            // Another round may have taken the block.
            let is_left = chosen.iter().any(|id| feed.holding(*id).oldest_spared() == Some(seq));
            if is_left && let Some(thinned) = self.delivery.thin(seq, |id, _, _| chosen.binary_search(&id).is_ok()) {
                self.note_thinned(&thinned);
            }
            let feed = self.delivery.feed();
            round.queue.extend(chosen.iter().filter_map(|id| Some((feed.holding(*id).oldest_spared()?, *id))));
            // A newly blocked history changes the goal, so the caller must look again.
            if is_left || self.pins.blocked() > blocked {
                return true;
            }
        }
        false
    }

    fn note_thinned(&mut self, Thinned { kind, block, evicted_messages }: &Thinned) {
        self.pins.recount(self.delivery.feed());
        self.order.changed_bytes += block.framed.len() + block.overhead_bytes();
        self.order.work.count_entries(ENTRIES_PER_BLOCK + block.runs.len());
        if *evicted_messages < block.messages {
            for work in [&mut self.order.work, &mut self.order.copying] {
                work.count_messages(block.messages);
                work.count_copy(block.framed.len());
            }
            self.config.memory.report_copy(block.framed.len());
        }
        if *kind == Kind::Relayed {
            return;
        }
        self.order.work.count_entries(*evicted_messages as usize / MESSAGES_PER_ENTRY);
        self.stats.evicted_messages += u64::from(*evicted_messages);
        // Advance the start of each affected log to the oldest offset that `self.delivery` still holds. The end of the
        // evicted block could be too high. If this node discarded the log and replicated it again, a newer block can
        // hold the same offsets.
        for run in block.runs.iter() {
            if let Some(replica) = self.replicas.at_mut(run.vbucket) {
                replica.evict(self.delivery.feed().view(run.vbucket).log().start());
            }
        }
    }
}

fn census_of_others(config: &ShardConfig) -> Census {
    config.memory.censuses(config.shard).fold(Census::default(), |sum, (_, census)| sum.plus(census))
}

fn largest_spared(feed: &Feed, pins: &Pins) -> usize {
    let spared = feed.holdings().filter(|(id, it)| it.oldest_spared().is_some() && !pins.is_blocked(*id));
    spared.map(|(_, it)| it.bytes()).max().unwrap_or(0)
}

/// False when the node has dropped its copy of a vbucket, and no reader wants the vbucket.
fn is_used(replicas: &VBucketMap<Option<Replica>>, vbucket: VBucketId, view: &View) -> bool {
    replicas.at(vbucket).is_some() || view.is_relayed()
}

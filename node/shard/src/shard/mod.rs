//! The [`Shard`]: its components, its getters and settings, and the handlers to which it lends the components.
//!
//! Only this folder sees all components. Each entry point calls the handlers of several subjects in order:
//!
//! - `push` stores, seals, commits and delivers messages.
//! - `links` handles the replication links and the periodic tick.
//! - `map` applies the cluster map, and opens recovered vbuckets.
//! - `subscriptions` serves the readers of this node, and the relays between nodes.
//! - `values` removes expired and surplus values.
//! - `posts` connects the workers of one node.
//! - `saved` carries the replicas over a planned stop, and into a backup.

mod links;
mod map;
mod posts;
mod push;
pub(crate) mod saved;
mod subscriptions;
mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_delivery::{Delivery, DeliveryConfig, DeliveryStats, Quota};
use broky_proto::id::{MapVersion, VBucketId};
use broky_proto::time::Timestamp;
use broky_replication::{Replica, Role};
use broky_ring::lineage::{first_lineage, first_offset};

use crate::budget::GroupUsage;
use crate::chores::Chores;
use crate::cluster_view::ClusterView;
use crate::config::ShardConfig;
use crate::copies::Copies;
use crate::feed::{Feeder, Turnover};
use crate::follower::{Follower, FromLeaders};
use crate::gates::{Gate, Gates};
use crate::ids::ShardId;
use crate::leader::{Leader, Leading};
use crate::logs::Logs;
use crate::memory::{Allocator, Heap, Memory};
use crate::outbox::Outbox;
use crate::pins::{GroupOffsets, Urgency};
use crate::post::Item;
use crate::readers::{Poster, Readers};
use crate::relay::histories::Fetcher;
use crate::relay::upstream::{Relay, Upstreams};
use crate::relay::visible::Switch;
use crate::roles::Roles;
use crate::roles::recovery::Recovered;
use crate::stats::ShardStats;
use crate::store::{Admission, Store};
use crate::values::{Retainer, Retention};

/// One worker's share of the broker: its vbuckets, and the subscriptions of its connections.
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    /// The latest time that a caller passed in.
    now: Timestamp,
    periodic: Periodic,
    stats: ShardStats,
    /// The recoveries that the caller has not taken yet.
    recovered: BTreeMap<VBucketId, Recovered>,

    // The components.
    cluster: ClusterView,
    delivery: Delivery,
    chores: Chores,
    logs: Logs,
    readers: Readers,
    memory: Memory,
    turnover: Turnover,
    upstreams: Upstreams,
    from_leaders: FromLeaders,
    leading: Leading,
    admission: Admission,
    retention: Retention,
}

/// The times at which the shard last did its periodic work.
#[derive(Default, Debug)]
struct Periodic {
    /// When the shard last reported its current offsets to the nodes to which it relays messages.
    passed_at: Timestamp,
    /// Like `passed_at`, for the reports of news.
    passed_news_at: Timestamp,
    /// The time of the latest tick that found work on the links to other nodes. Pings do not count as work.
    busy_at: Timestamp,
    /// Whether the latest tick found the shard idle, with all frames acknowledged.
    is_idle: bool,
}

impl Shard {
    /// Creates a shard without any replica. [`Shard::handle_map`] assigns the vbuckets.
    #[must_use]
    pub fn new(config: ShardConfig) -> Self {
        let vbuckets = config.vbuckets;
        let delivery = Delivery::new(DeliveryConfig {
            cluster: config.cluster,
            first_offset: first_offset(config.cluster, first_lineage(config.cluster)),
            incarnation: config.me.incarnation,
            vbuckets,
            shard: config.shard.0,
            shards: config.shards,
            cursor_interval_bytes: config.memory.share_bytes() as u64 / 4,
        });
        Self {
            now: Timestamp::default(),
            periodic: Periodic::default(),
            stats: ShardStats::default(),
            recovered: BTreeMap::new(),
            cluster: ClusterView::new(config.me, config.cluster, vbuckets),
            delivery,
            chores: Chores::new(config.shard),
            logs: Logs::new(vbuckets),
            readers: Readers::default(),
            memory: Memory::new(&config),
            turnover: Turnover::default(),
            upstreams: Upstreams::new(vbuckets),
            from_leaders: FromLeaders::default(),
            leading: Leading::default(),
            admission: Admission::new(),
            retention: Retention::default(),
            config,
        }
    }

    /// The version of the cluster map that this shard applies.
    #[must_use]
    pub fn map_version(&self) -> MapVersion {
        self.cluster.version
    }

    /// This shard's replica of a vbucket, if it holds one.
    #[must_use]
    pub fn replica(&self, vbucket: VBucketId) -> Option<&Replica> {
        self.logs.replica(vbucket)
    }

    /// The feed of this shard's vbuckets, and the parts of subscriptions that read it.
    #[must_use]
    pub fn delivery(&self) -> &Delivery {
        &self.delivery
    }

    /// The settings of this shard.
    #[must_use]
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Whether the caller must call [`Shard::flush`]. True when producers have pushed messages, reads have arrived,
    /// or leaders have sent frames, since the last flush.
    #[must_use]
    pub fn needs_flush(&self) -> bool {
        self.from_leaders.is_turn_due() || !self.logs.writers.is_empty() || self.leading.reads.has_new()
    }

    /// Counters of this shard since its start.
    #[must_use]
    pub fn stats(&self) -> ShardStats {
        self.stats
    }

    /// Counters of this shard's readers since its start.
    #[must_use]
    pub fn delivery_stats(&self) -> DeliveryStats {
        self.delivery.stats()
    }

    /// Number of vbuckets that this shard leads.
    #[must_use]
    pub fn led(&self) -> usize {
        self.logs.replicas.values().flatten().filter(|replica| matches!(replica.role(), Role::Leader(_))).count()
    }

    /// The led vbuckets whose commits wait for a follower that is out of sync, or have waited for too long.
    #[must_use]
    pub fn stuck_vbuckets(&self) -> Vec<VBucketId> {
        let is_stuck = |vbucket: &VBucketId| {
            self.replica(*vbucket).is_some_and(|replica| self.leading.is_stuck(self.now, *vbucket, replica))
        };
        self.cluster.led().map(|(vbucket, _)| vbucket).filter(is_stuck).collect()
    }

    /// Number of vbuckets that this shard follows.
    #[must_use]
    pub fn followed(&self) -> usize {
        self.logs.replicas.values().flatten().filter(|replica| matches!(replica.role(), Role::Follower(_))).count()
    }

    /// Number of replies that wait until blocks are committed.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.logs.replies.len()
    }

    /// The log of a vbucket: its start, high watermark and end. `None` when this shard holds no copy.
    #[must_use]
    pub fn log(&self, vbucket: VBucketId) -> Option<&broky_replication::Log> {
        self.logs.log(vbucket)
    }

    /// Number of stored but uncommitted messages in the vbuckets that this shard leads.
    #[must_use]
    pub fn uncommitted_messages(&self) -> u64 {
        let led = self.logs.replicas.values().flatten().filter(|replica| replica.leader().is_some());
        led.map(|replica| replica.log().end().since(replica.log().high_watermark())).sum()
    }

    /// Total size of the arenas that hold only evicted blocks. The shard cannot reuse these arenas yet, because the
    /// transports of readers still reference them.
    #[must_use]
    pub fn pinned_bytes(&self) -> usize {
        self.memory.arenas.pinned_bytes()
    }

    /// Replaces the gates of the groups that reject pushes while their backlog is full. All shards of a node get the
    /// same gates. Takes O(patterns and key_partitions of all gates).
    pub fn set_gates(&mut self, gates: Vec<Arc<Gate>>) {
        self.memory.pins.set_gates(&gates, self.delivery.feed());
        self.admission.gates = Gates::new(gates);
        self.allocator().weigh_pins();
    }

    /// Makes the shard of a new process evict nothing, and reject pushes when it is full, until [`Shard::handle_all_gates`].
    pub fn await_gates(&mut self) {
        self.memory.pins.awaits_gates = true;
    }

    /// Call this when [`Shard::set_gates`] has had the gates of all stored groups.
    pub fn handle_all_gates(&mut self, out: &mut Outbox) {
        self.memory.pins.awaits_gates = false;
        self.allocator().enforce_budget(out);
    }

    /// The floors that the shard needs from some groups to remove their oldest pins, and how soon to call this again. Also call
    /// it after [`Outbox::wants_floors`].
    pub fn ask_floors(&mut self) -> (GroupOffsets, Urgency) {
        self.allocator().weigh_pins();
        self.memory.pins.ask()
    }

    /// Removes the pins below the floors of groups, and evicts the messages that only they have kept.
    pub fn handle_floors(&mut self, floors: &GroupOffsets, out: &mut Outbox) {
        self.allocator().handle_floors(floors, out);
    }

    /// The memory of the messages that pins keep from the eviction, in bytes.
    #[must_use]
    pub fn held_by_pins(&self) -> usize {
        self.memory.pins.usage().held_bytes
    }

    /// Replaces the users' limits and shares. All shards of a node get the same quotas. Takes O(retained
    /// values) when a quota is added or removed.
    pub fn set_quotas(&mut self, quotas: Vec<Arc<Quota>>) {
        self.config.memory.reserve(quotas.iter().filter(|quota| quota.is_share()).map(|share| share.bytes_max).sum());
        self.delivery.retained_mut().set_quotas(quotas);
        self.publish_usage();
    }

    /// Evicts about one arena towards a lower [ceiling](crate::Budget::set_ceiling). Returns whether to call this again.
    pub fn give_room(&mut self, out: &mut Outbox) -> bool {
        self.allocator().give_room(out)
    }

    /// Bytes of this shard that count towards the node's memory budget.
    #[must_use]
    pub fn memory_used(&self) -> usize {
        self.memory.used_bytes(&self.delivery)
    }

    /// Sets the heap that the coordinators of this worker use, in bytes. It counts towards the budget, so the node
    /// evicts old messages for it.
    pub fn set_group_bytes(&mut self, bytes: usize, out: &mut Outbox) {
        self.allocator().count_heap(Heap::Coordinator, bytes, out);
    }

    /// Like [`Shard::set_group_bytes`], for the queues that a protocol keeps for its sessions. The worker needs no shard.
    pub fn set_session_bytes(&mut self, bytes: usize, out: &mut Outbox) {
        let ShardConfig { shard, shards, .. } = self.config;
        match ShardId(shard.0 % shards) {
            own if own == shard => self.allocator().count_heap(Heap::Sessions(shard), bytes, out),
            other => out.posts.send(other, Item::SessionBytes(bytes)),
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
        self.memory.group_usage(&self.config, self.delivery.retained())
    }

    /// Tells all shards of the node the least `--memory` among the nodes of the cluster.
    pub fn set_smallest_memory(&self, bytes: usize) {
        self.config.memory.set_smallest(bytes);
    }

    /// Panics when the state of the shard is inconsistent. Takes O(vbuckets + uncommitted runs).
    pub fn check_invariants(&self) {
        self.logs.check_invariants(self.config.me, &self.cluster, self.delivery.feed());
    }
}

/// The handlers. Each lives for one call.
impl Shard {
    #[inline]
    fn store(&mut self) -> Store<'_> {
        let Self { delivery, memory, config, cluster, logs, admission, leading, stats, .. } = self;
        Store {
            retained: delivery.retained(),
            pins: &memory.pins,
            group_heap_bytes: memory.group_heap_bytes,
            config,
            cluster,
            logs,
            admission,
            leading,
            stats,
        }
    }

    #[inline]
    fn leader(&mut self) -> Leader<'_> {
        let Self { now, delivery, config, cluster, logs, leading, .. } = self;
        Leader { now: *now, feed: delivery.feed(), retained: delivery.retained(), config, cluster, logs, leading }
    }

    #[inline]
    fn follower(&mut self) -> Follower<'_> {
        let Self { config, delivery, memory, cluster, logs, from_leaders, stats, .. } = self;
        Follower {
            vbuckets: config.vbuckets,
            config,
            retained: delivery.retained(),
            group_heap_bytes: memory.group_heap_bytes,
            arenas: &mut memory.arenas,
            producers: &mut memory.producers,
            cluster,
            logs,
            from_leaders,
            stats,
        }
    }

    fn roles(&mut self) -> Roles<'_> {
        let Self { config, cluster, logs, delivery, memory, chores, .. } = self;
        Roles { me: config.me, cluster, logs, delivery, memory, chores }
    }

    #[inline]
    fn retainer(&mut self) -> Retainer<'_> {
        let Self { delivery, memory, config, cluster, logs, retention, stats, .. } = self;
        let group_heap_bytes = memory.group_heap_bytes;
        Retainer { retained: delivery.retained_mut(), group_heap_bytes, config, cluster, logs, retention, stats }
    }

    #[inline]
    fn allocator(&mut self) -> Allocator<'_> {
        let Self { config, logs, delivery, readers, memory, stats, chores, .. } = self;
        Allocator { config, logs, delivery, readers, memory, stats, chores }
    }

    #[inline]
    fn feeder(&mut self) -> Feeder<'_> {
        let Self { config, delivery, memory, turnover, stats, .. } = self;
        Feeder { config, delivery, memory, turnover, stats }
    }

    #[inline]
    fn poster(&mut self) -> Poster<'_> {
        let Self { readers, config, delivery, chores, .. } = self;
        Poster { parts: &mut readers.parts, config, delivery, chores }
    }

    fn relay(&mut self) -> Relay<'_> {
        let Self { config, cluster, delivery, upstreams, .. } = self;
        Relay { config, cluster, delivery, upstreams }
    }

    #[inline]
    fn fetcher(&mut self) -> Fetcher<'_> {
        let Self { config, upstreams, turnover, cluster, delivery, .. } = self;
        Fetcher { me: config.me, histories: &mut upstreams.histories, copied: &mut turnover.copied, cluster, delivery }
    }

    fn switch(&mut self) -> Switch<'_> {
        let Self { config, delivery, memory, turnover, stats, cluster, logs, upstreams, .. } = self;
        Switch { feeder: Feeder { config, delivery, memory, turnover, stats }, cluster, logs, upstreams }
    }

    fn copies(&self) -> Copies<'_> {
        Copies { logs: &self.logs, delivery: &self.delivery }
    }

    /// Updates this shard's account in the node's budget.
    #[inline]
    fn publish_usage(&mut self) {
        self.memory.publish(&self.config, &self.delivery, &self.logs);
    }
}

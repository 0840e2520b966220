//! The [`Shard`] struct, its constructor and its getters.
//!
//! A shard lends its components to *handlers*: [`Store`], [`Leader`] and [`Follower`]. Each handler borrows only the
//! components of its subject, and calls no other handler.

mod links;
mod push;

use std::collections::BTreeMap;

use broky_delivery::{Delivery, DeliveryConfig, DeliveryStats};
use broky_proto::id::{MapVersion, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::{Replica, Role};
use broky_ring::lineage::{first_lineage, first_offset};

use crate::chores::Chores;
use crate::cluster_view::ClusterView;
use crate::config::ShardConfig;
use crate::follower::{Follower, FromLeaders};
use crate::leader::read::Reads;
use crate::leader::{Leader, Leading};
use crate::logs::pending::Pending;
use crate::logs::replies::Replies;
use crate::logs::reserved::Reserved;
use crate::logs::writers::Writers;
use crate::memory::Memory;
use crate::readers::{Parts, Readers};
use crate::relay::upstream::Upstreams;
use crate::roles::recovery::Recovered;
use crate::stats::ShardStats;
use crate::store::Store;
use crate::store::early::EarlyRejections;
use crate::store::gates::Gates;
use crate::store::held::Held;
use crate::values::Sweep;
use crate::values::eviction::Eviction;

/// One worker's share of the broker: its vbuckets, and the subscriptions of its connections.
#[derive(Debug)]
pub struct Shard {
    pub(crate) config: ShardConfig,
    /// The latest time that a caller passed in.
    pub(crate) now: Timestamp,
    pub(crate) cluster: ClusterView,
    /// This shard's copy of each vbucket. `None` when another shard owns the vbucket, or this node holds no copy.
    pub(crate) replicas: VBucketMap<Option<Replica>>,
    pub(crate) delivery: Delivery,
    pub(crate) parts: Parts,
    pub(crate) readers: Readers,
    pub(crate) writers: Writers,
    pub(crate) pending: Pending,
    pub(crate) replies: Replies,
    pub(crate) reads: Reads,
    pub(crate) memory: Memory,
    pub(crate) leading: Leading,
    pub(crate) held: Held,
    pub(crate) early: EarlyRejections,
    pub(crate) gates: Gates,
    pub(crate) reserved: Reserved,
    pub(crate) from_leaders: FromLeaders,
    pub(crate) upstreams: Upstreams,
    pub(crate) periodic: Periodic,
    pub(crate) chores: Chores,
    pub(crate) sweep: Sweep,
    pub(crate) eviction: Eviction,
    pub(crate) recovered: BTreeMap<VBucketId, Recovered>,
    pub(crate) stats: ShardStats,
}

/// The times at which the shard last did its periodic work.
#[derive(Default, Debug)]
pub(crate) struct Periodic {
    /// When the shard last reported its current offsets to the nodes to which it relays messages.
    pub(crate) passed_at: Timestamp,
    /// Like `passed_at`, for the reports of news.
    pub(crate) passed_news_at: Timestamp,
    /// The time of the latest tick that found work on the links to other nodes. Pings do not count as work.
    pub(crate) busy_at: Timestamp,
    /// Whether the latest tick found the shard idle, with all frames acknowledged.
    pub(crate) is_idle: bool,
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
            cluster: ClusterView::new(config.me, config.cluster, vbuckets),
            replicas: VBucketMap::new(vbuckets, |_| None),
            delivery,
            parts: Parts::default(),
            readers: Readers::default(),
            writers: Writers::new(vbuckets),
            pending: Pending::default(),
            replies: Replies::default(),
            reads: Reads::default(),
            memory: Memory::new(&config),
            leading: Leading::default(),
            held: Held::default(),
            early: EarlyRejections::default(),
            gates: Gates::new(Vec::new()),
            reserved: Reserved::default(),
            from_leaders: FromLeaders::default(),
            upstreams: Upstreams::new(vbuckets),
            periodic: Periodic::default(),
            chores: Chores::default(),
            sweep: Sweep::default(),
            eviction: Eviction::default(),
            recovered: BTreeMap::new(),
            stats: ShardStats::default(),
            config,
        }
    }

    /// The handler that stores pushed messages.
    #[inline]
    pub(crate) fn store(&mut self) -> Store<'_> {
        Store {
            config: &self.config,
            cluster: &self.cluster,
            retained: self.delivery.retained(),
            replicas: &mut self.replicas,
            writers: &mut self.writers,
            pending: &mut self.pending,
            replies: &mut self.replies,
            early: &mut self.early,
            gates: &mut self.gates,
            reserved: &mut self.reserved,
            leading: &self.leading,
            group_heap_bytes: self.memory.group_heap_bytes,
            stats: &mut self.stats,
        }
    }

    /// The handler for the links to followers. It uses the shard's time at this call.
    #[inline]
    pub(crate) fn leader(&mut self) -> Leader<'_> {
        Leader {
            now: self.now,
            config: &self.config,
            cluster: &self.cluster,
            feed: self.delivery.feed(),
            retained: self.delivery.retained(),
            writers: &self.writers,
            pending: &self.pending,
            from_leaders: &self.from_leaders,
            replicas: &mut self.replicas,
            leading: &mut self.leading,
        }
    }

    /// The handler for the links from leaders.
    #[inline]
    pub(crate) fn follower(&mut self) -> Follower<'_> {
        Follower {
            vbuckets: self.config.vbuckets,
            cluster: &self.cluster,
            replicas: &mut self.replicas,
            pending: &mut self.pending,
            evictable: self.delivery.retained().evictable(),
            arenas: &mut self.memory.arenas,
            producers: &mut self.memory.producers,
            from_leaders: &mut self.from_leaders,
            stats: &mut self.stats,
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
        self.replicas.get(vbucket).and_then(Option::as_ref)
    }

    pub(crate) fn replica_mut(&mut self, vbucket: VBucketId) -> Option<&mut Replica> {
        self.replicas.get_mut(vbucket).and_then(Option::as_mut)
    }

    pub(crate) fn count_producers(&mut self, vbucket: VBucketId) {
        let replica = self.replicas.get(vbucket).and_then(Option::as_ref);
        self.memory.producers.set(vbucket, replica.map(Replica::dedup));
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
        self.from_leaders.is_turn_due() || !self.writers.is_empty() || self.reads.has_new()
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
        self.replicas.values().flatten().filter(|replica| matches!(replica.role(), Role::Leader(_))).count()
    }

    /// Number of vbuckets that this shard follows.
    #[must_use]
    pub fn followed(&self) -> usize {
        self.replicas.values().flatten().filter(|replica| matches!(replica.role(), Role::Follower(_))).count()
    }

    /// Number of replies that wait until blocks are committed.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.replies.len()
    }

    /// The log of a vbucket: its start, high watermark and end. `None` when this shard holds no copy.
    #[must_use]
    pub fn log(&self, vbucket: VBucketId) -> Option<&broky_replication::Log> {
        self.replica(vbucket).map(Replica::log)
    }

    /// Number of stored but uncommitted messages in the vbuckets that this shard leads.
    #[must_use]
    pub fn uncommitted_messages(&self) -> u64 {
        let led = self.replicas.values().flatten().filter(|replica| replica.leader().is_some());
        led.map(|replica| replica.log().end().since(replica.log().high_watermark())).sum()
    }

    /// Total size of the arenas that hold only evicted blocks. The shard cannot reuse these arenas yet, because the
    /// transports of readers still reference them.
    #[must_use]
    pub fn pinned_bytes(&self) -> usize {
        self.memory.arenas.pinned_bytes()
    }

    /// Panics when the state of the shard is inconsistent. Takes O(vbuckets + uncommitted runs).
    pub fn check_invariants(&self) {
        for (vbucket, replica) in self.replicas.iter() {
            let Some(replica) = replica else { continue };
            replica.check_invariants();
            let (log, readable) = (replica.log(), self.delivery.feed().view(vbucket).log());
            let (start, end) = (readable.start(), readable.end());
            // Readers must be able to read the whole log, and may have older messages too. `start` is below
            // `log.start()` after a follower has fallen behind its leader's log start. The follower then restarts its
            // log at a higher offset, but its older blocks stay readable.
            assert!(
                start <= log.start(),
                "readers of vbucket {vbucket} can read all of its log, from {}, not only from {start} to {end}",
                log.start()
            );
            assert!(end <= log.high_watermark(), "readers of vbucket {vbucket} see committed messages only");
        }
        // Outside the ISR, nothing bounds the wait for a commit.
        for sealed in self.pending.iter() {
            for vbucket in sealed.block.runs.iter().map(|run| run.vbucket) {
                let is_awaited = sealed.waiting.iter().any(|it| it.duplicate.is_none_or(|(_, own)| own == vbucket));
                let is_in_isr = self.cluster.assignment(vbucket).isr.contains(&self.config.me);
                assert!(is_in_isr || !is_awaited, "a push waits for vbucket {vbucket} at a node outside its ISR");
            }
        }
    }
}

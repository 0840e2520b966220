//! A simulated node: a process that dies, pauses and restarts. It has a control thread, and one or more workers.

use broky_group::Settings;
use broky_proto::id::{Member, VBucketCount, VBucketId};
use broky_proto::time::Timestamp;
use broky_replication::Log;
use broky_ring::clock::ClusterClock;
use broky_ring::gossip::Rounds;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_shard::{Budget, Shard, ShardConfig, ShardId};

use super::groups;
use super::metadata::CLUSTER;
use super::network::Clock;
use super::saved::Saved;
use super::sickness::Stalls;
use super::worker::Worker;
use super::world::Event;

/// The timers of a node's control thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NodeTimer {
    Register,
    Beat,
    Gossip,
    Round,
    Stalls,
}

pub(super) struct Node {
    pub(super) name: String,
    /// The number of the node's current process. Each start of the node raises the number.
    pub(super) life: u64,
    pub(super) is_running: bool,
    pub(super) is_paused: bool,
    pub(super) boot: BootId,
    pub(super) clock: Clock,
    /// By how much the wall clock is ahead, besides the drift of `clock`.
    pub(super) wall_error_ns: i64,
    /// The current process. `None` until the control plane has registered the process.
    pub(super) process: Option<Process>,
    /// Events that arrived while the process was paused, or their worker stalled. The simulator handles them when the pause ends.
    pub(super) deferred: Vec<Event>,
    pub(super) saved: Option<Saved>,
}

impl Node {
    pub(super) fn is_at_work(&self) -> bool {
        self.is_running && !self.is_paused
    }

    pub(super) fn member(&self) -> Option<Member> {
        self.process.as_ref().map(|process| process.member)
    }
}

/// A process that the control plane has registered.
pub(super) struct Process {
    pub(super) member: Member,
    /// The newest cluster map of the control thread. Each worker gets it through its inbox.
    pub(super) map: ClusterMap,
    pub(super) cluster_clock: ClusterClock,
    pub(super) rounds: Rounds<usize>,
    /// When the node will next compare its cluster map with the map of another node, by the node's own clock.
    pub(super) compares_at: Timestamp,
    pub(super) rounds_of_groups: groups::Rounds,
    pub(super) stalls: Stalls,
    pub(super) workers: Vec<Worker>,
}

impl Process {
    /// Creates a process with a worker for each shard, and `spare` further workers.
    pub(super) fn new(
        member: Member,
        vbuckets: VBucketCount,
        (shards, spare): (u16, u16),
        shard_bytes: usize,
        seed: u64,
        settings: Settings,
    ) -> Self {
        let memory = Budget::new(shard_bytes * usize::from(shards), shards).unwrap();
        // The nodes have room for one, two or three evictable values of the shop.
        let memory = memory.with_evictable_cap([400, 800, 1_200][usize::try_from(seed % 3).unwrap()]);
        let memory = memory.with_lean_retries();
        let config = |shard| ShardConfig {
            shard: ShardId(shard),
            shards,
            me: member,
            cluster: CLUSTER,
            vbuckets,
            memory: memory.clone(),
            block_bytes_max: ShardConfig::BLOCK_BYTES_MAX_DEFAULT,
        };
        Self {
            member,
            map: ClusterMap::default(),
            cluster_clock: ClusterClock::default(),
            rounds: Rounds::new(seed),
            compares_at: Timestamp::default(),
            rounds_of_groups: groups::Rounds::default(),
            stalls: Stalls::default(),
            workers: (0..shards + spare).map(|shard| Worker::new(config(shard), settings)).collect(),
        }
    }

    /// The shard that owns a vbucket.
    pub(super) fn shard_of(&self, vbucket: VBucketId) -> &Shard {
        let shards = self.workers[0].core.shard.config().shards;
        &self.workers[usize::from(ShardId::of(vbucket, shards).0)].core.shard
    }

    /// The log of a vbucket. `None` when the process holds no copy.
    pub(super) fn log(&self, vbucket: VBucketId) -> Option<&Log> {
        self.shard_of(vbucket).log(vbucket)
    }
}

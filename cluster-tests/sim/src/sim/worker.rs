//! A simulated worker thread, with the real core in it.
//!
//! The simulator replaces a real worker's thread and its sockets. The protocol logic is still the real one, because a
//! worker thread only carries out the decisions of its core.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use broky_delivery::RelayId;
use broky_group::Settings;
use broky_proto::id::Member;
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use broky_ring::map::ClusterMap;
use broky_shard::{HistoryId, InboundId, ReaderId, SessionId, Shard, ShardConfig, UpstreamId};
use bytes::Bytes;

use super::groups::Driver;
use super::inbox::Inbox;
use super::requests::Caller;
use super::streams::StreamId;
use super::world::World;

/// Another node gets the outcomes of its forwarded requests on their connection.
pub(super) type Core = broky_host::worker::Core<Caller, StreamId>;
pub(super) type Effects = broky_host::worker::Effects<Caller, StreamId>;

/// Identifies a worker by the index of its node and the number of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WorkerId {
    pub(super) node: usize,
    pub(super) shard: u16,
}

impl WorkerId {
    /// A number that identifies the worker in the hash of a trace.
    pub(super) fn code(self) -> u64 {
        (self.node as u64) << 16 | u64::from(self.shard)
    }
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "worker {} of node {}", self.shard, self.node)
    }
}

/// The timers of a worker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Timer {
    Tick,
    Flush,
    Notice,
    Heartbeat,
    Retries,
    Reroute,
    Link(Purpose, Member),
}

/// The purpose of a permanent link, which the worker reopens after each break.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Purpose {
    Replicate,
    Relay,
}

/// A link that the worker's shard needs. The link is open, or the worker is dialling it, or the worker waits for the next
/// attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) stream: Option<StreamId>,
    pub(super) backoff: Duration,
}

pub(super) struct Worker {
    pub(super) core: Core,
    /// The size with which the core's requests count towards the node's limit.
    pub(super) waiting_bytes: usize,
    /// The newest cluster map that the worker has taken from its inbox.
    pub(super) map: Arc<ClusterMap>,
    pub(super) inbox: Inbox,
    /// Whether the thread does not run, while the other threads of its process do.
    pub(super) is_stalled: bool,
    pub(super) timers: Timers,
    pub(super) links: BTreeMap<(Purpose, Member), Link>,
    pub(super) connections: Connections,
    pub(super) forwarding: Forwarding,
    /// For each client connection: the numbers of its unanswered push requests, oldest first, with the responses that wait.
    pub(super) unanswered: BTreeMap<StreamId, VecDeque<(u64, Option<PushResponse>)>>,
    pub(super) groups: Driver,
    pub(super) mqtt: Option<super::mqtt::Driver>,
    /// The counter for the ids of links and requests.
    next: u64,
}

/// The state of a worker's timers. A flag `is_*_due` is set while that [`Timer`] is scheduled, so that the worker
/// does not schedule it twice.
#[derive(Default)]
pub(super) struct Timers {
    /// When the shard had its previous tick, by the node's own clock.
    pub(super) ticked_at: Timestamp,
    pub(super) is_flush_due: bool,
    pub(super) is_notice_due: bool,
    pub(super) is_reroute_due: bool,
}

/// The connections of a worker's shard. Each table maps an id that the shard uses to the simulated connection.
#[derive(Default)]
pub(super) struct Connections {
    pub(super) sessions: BTreeMap<SessionId, StreamId>,
    pub(super) inbound: BTreeMap<InboundId, StreamId>,
    pub(super) upstreams: BTreeMap<UpstreamId, StreamId>,
    pub(super) relays: BTreeMap<RelayId, StreamId>,
    pub(super) histories: BTreeMap<HistoryId, StreamId>,
    pub(super) subscriptions: BTreeMap<ReaderId, StreamId>,
}

/// The parts of push requests that a worker forwards to other nodes.
#[derive(Default)]
pub(super) struct Forwarding {
    /// For each other node: the connection on which this worker forwards parts.
    pub(super) outgoing: BTreeMap<Member, StreamId>,
    /// Parts of push requests for other nodes. They wait here until the other node accepts the connection.
    pub(super) unsent: BTreeMap<StreamId, Vec<Bytes>>,
}

impl Worker {
    pub(super) fn new(config: ShardConfig, settings: Settings) -> Self {
        Self {
            core: Core::new(Shard::new(config)),
            waiting_bytes: 0,
            map: Arc::default(),
            inbox: Inbox::default(),
            is_stalled: false,
            timers: Timers::default(),
            links: BTreeMap::new(),
            connections: Connections::default(),
            forwarding: Forwarding::default(),
            unanswered: BTreeMap::new(),
            groups: Driver::new(settings),
            mqtt: None,
            // It skips 0, because a real node reserves 0 for streams without an id.
            next: 1,
        }
    }

    pub(super) fn next(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl World {
    /// A worker of a worker that runs.
    pub(super) fn worker(&self, at: WorkerId) -> &Worker {
        &self.nodes[at.node].process.as_ref().unwrap().workers[usize::from(at.shard)]
    }

    pub(super) fn worker_mut(&mut self, at: WorkerId) -> &mut Worker {
        &mut self.nodes[at.node].process.as_mut().unwrap().workers[usize::from(at.shard)]
    }

    /// The number of shards of each node.
    pub(super) fn shards(&self) -> u16 {
        u16::try_from(self.options.shards).unwrap()
    }

    /// The number of workers of a node. A node without a process has those that every process has.
    fn worker_count(&self, node: usize) -> u16 {
        let process = self.nodes[node].process.as_ref();
        process.map_or(self.shards(), |process| u16::try_from(process.workers.len()).unwrap())
    }

    /// All workers of a node.
    pub(super) fn workers_of(&self, node: usize) -> impl Iterator<Item = WorkerId> + use<> {
        (0..self.worker_count(node)).map(move |shard| WorkerId { node, shard })
    }

    /// The worker of a node that gets a client's new connection.
    pub(super) fn any_worker(&mut self, node: usize) -> WorkerId {
        let count = self.worker_count(node).into();
        WorkerId { node, shard: u16::try_from(self.rngs.workers.below(count)).unwrap() }
    }

    /// Whether a worker handles no events now, because it is stalled or its process is paused.
    pub(super) fn is_held_up(&self, at: WorkerId) -> bool {
        let node = &self.nodes[at.node];
        let worker = node.process.as_ref().and_then(|process| process.workers.get(usize::from(at.shard)));
        node.is_paused || worker.is_some_and(|worker| worker.is_stalled)
    }

    /// The time that the clock of a worker's node shows.
    pub(super) fn clock(&self, at: WorkerId) -> Timestamp {
        self.nodes[at.node].clock.shows(self.now())
    }
}

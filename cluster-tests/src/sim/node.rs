//! A simulated node: a process that dies, pauses and restarts, with the real shard and router in it.
//!
//! The simulator replaces a real node's worker thread (`node::worker`) and its sockets. The protocol logic is still the
//! real one, because a worker thread only carries out the decisions of the shard and the router.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_delivery::{RelayId, SubscriptionId};
use broky_proto::frame;
use broky_proto::id::{Member, VBucketCount};
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use broky_ring::gossip::Rounds;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_shard::{
    Collector, HistoryId, InboundId, PartOutcome, Router, SessionId, Shard, ShardConfig, ShardId, UpstreamId,
};
use bytes::Bytes;

use super::groups::Coordinators;
use super::metadata::CLUSTER;
use super::network::Clock;
use super::streams::StreamId;
use super::world::Event;

/// The timers of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Timer {
    Register,
    Beat,
    Tick,
    Flush,
    Notice,
    Heartbeat,
    Reroute,
    Link(Purpose, Member),
}

/// The purpose of a permanent link, which the node reopens after each break.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Purpose {
    Replicate,
    Relay,
}

/// A link that the node's shard needs. The link is open, or the node is dialling it, or the node waits for the next
/// attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) stream: Option<StreamId>,
    pub(super) backoff: Duration,
}

/// A client's push request.
struct Request {
    stream: StreamId,
    collector: Option<Collector>,
    response: Option<PushResponse>,
}

/// A part of a push request that another node forwarded. The other node waits for the outcome.
pub(super) struct Waiting {
    pub(super) part: u64,
    pub(super) stream: StreamId,
    pub(super) collector: Collector,
}

pub(super) struct Node {
    pub(super) name: String,
    /// The number of the node's current process. Each start of the node raises the number.
    pub(super) life: u64,
    pub(super) is_running: bool,
    pub(super) is_paused: bool,
    pub(super) boot: BootId,
    pub(super) clock: Clock,
    /// The current process. `None` until the control plane has registered the process.
    pub(super) process: Option<Process>,
    /// Events that arrived while the process was paused. The simulator handles them when the pause ends.
    pub(super) deferred: Vec<Event>,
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
    pub(super) shard: Shard,
    pub(super) router: Router,
    pub(super) map: ClusterMap,
    pub(super) rounds: Rounds<usize>,
    pub(super) timers: Timers,
    pub(super) links: BTreeMap<(Purpose, Member), Link>,
    pub(super) connections: Connections,
    pub(super) forwarding: Forwarding,
    pub(super) requests: Requests,
    pub(super) coordinators: Coordinators,
    pub(super) next: u64,
}

/// The state of a process's timers. A flag `is_*_due` is set while that [`Timer`] is scheduled, so that the process
/// does not schedule it twice.
#[derive(Default)]
pub(super) struct Timers {
    /// When the shard had its previous tick, by the node's own clock.
    pub(super) ticked_at: Timestamp,
    /// When the node will next compare its cluster map with the map of another node, by the node's own clock.
    pub(super) compares_at: Timestamp,
    pub(super) is_flush_due: bool,
    pub(super) is_notice_due: bool,
    pub(super) is_reroute_due: bool,
}

/// The connections of a process's shard. Each table maps an id that the shard uses to the simulated connection.
#[derive(Default)]
pub(super) struct Connections {
    pub(super) sessions: BTreeMap<SessionId, StreamId>,
    pub(super) inbound: BTreeMap<InboundId, StreamId>,
    pub(super) upstreams: BTreeMap<UpstreamId, StreamId>,
    pub(super) relays: BTreeMap<RelayId, StreamId>,
    pub(super) histories: BTreeMap<HistoryId, StreamId>,
    pub(super) subscriptions: BTreeMap<SubscriptionId, StreamId>,
}

/// The parts of push requests that a process forwards to other nodes, or receives from them.
#[derive(Default)]
pub(super) struct Forwarding {
    /// For each other node: the connection on which this process forwards parts.
    pub(super) outgoing: BTreeMap<Member, StreamId>,
    /// Parts of push requests for other nodes. They wait here until the other node accepts the connection.
    pub(super) unsent: BTreeMap<StreamId, Vec<Bytes>>,
    /// Parts from other nodes that have no complete outcome yet.
    pub(super) waiting: BTreeMap<usize, Waiting>,
}

/// The push requests of clients that a process has not answered yet.
#[derive(Default)]
pub(super) struct Requests {
    by_number: BTreeMap<usize, Request>,
    /// For each client connection: its unanswered push requests, oldest first, as keys of `by_number`.
    pub(super) order: BTreeMap<StreamId, VecDeque<usize>>,
}

impl Process {
    pub(super) fn new(member: Member, vbuckets: VBucketCount, seed: u64) -> Self {
        let config = ShardConfig {
            shard: ShardId(0),
            shards: 1,
            me: member,
            cluster: CLUSTER,
            vbuckets,
            memory_bytes: ShardConfig::MEMORY_BYTES_MIN,
            block_bytes_max: ShardConfig::BLOCK_BYTES_MAX_DEFAULT,
        };
        Self {
            member,
            shard: Shard::new(config).unwrap(),
            router: Router::new(member, 1, vbuckets),
            map: ClusterMap::default(),
            rounds: Rounds::new(seed),
            timers: Timers::default(),
            links: BTreeMap::new(),
            connections: Connections::default(),
            forwarding: Forwarding::default(),
            requests: Requests::default(),
            coordinators: Coordinators::default(),
            // The counter for the ids of links and requests. It skips 0, because a real node reserves 0 for streams
            // without an id.
            next: 1,
        }
    }

    pub(super) fn next(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

impl Requests {
    /// Adds a request that has arrived on the connection `stream`.
    pub(super) fn add(&mut self, number: usize, stream: StreamId, collector: Collector) {
        self.by_number.insert(number, Request { stream, collector: Some(collector), response: None });
        self.order.entry(stream).or_default().push_back(number);
    }

    /// Adds an outcome to the response for request `number`. When that response is complete, returns the request's
    /// connection and the encoded responses that are next in order. Returns `None` if the connection has closed.
    pub(super) fn handle_outcome(&mut self, number: usize, outcome: PartOutcome) -> Option<(StreamId, Vec<Bytes>)> {
        let request = self.by_number.get_mut(&number)?;
        if !request.collector.as_mut().is_some_and(|collector| collector.take(outcome)) {
            return None;
        }
        request.response = request.collector.take().map(Collector::into_response);
        let stream = request.stream;
        let Some(queue) = self.order.get_mut(&stream) else {
            self.by_number.remove(&number);
            return None;
        };
        let mut responses = Vec::new();
        while let Some(first) = queue.front() {
            let Some(response) = self.by_number.get_mut(first).and_then(|request| request.response.take()) else {
                break;
            };
            self.by_number.remove(first);
            queue.pop_front();
            responses.push(frame::encode(&response));
        }
        Some((stream, responses))
    }
}

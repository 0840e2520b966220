//! Two nodes with one shard each, and their links. The first node leads all vbuckets.

use std::time::Duration;

use broky_delivery::RelayId;
use broky_proto::id::{Member, VBucketCount};
use broky_proto::relay::{decode_to_owner, decode_to_relay};
use broky_proto::replicate::{FromLeader, decode_to_follower, decode_to_leader};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, ErrorCode};
use broky_proto::wire::{Push, scan_push};
use broky_ring::command::{Command, Step};
use broky_ring::member::Copies;
use broky_ring::saved::Trust;
use broky_shard::{
    Budget, Collector, Frame, InboundId, Outbox, SessionId, Shard, ShardConfig, ShardId, Survey, TICK, UpstreamId,
    ValueLimit,
};
use bytes::Bytes;
use prost::Message as _;

use crate::cluster::Cluster;
use crate::world::{CLUSTER, push_time, ticket_of};

pub(crate) struct Pair {
    pub(crate) leader: Shard,
    pub(crate) other: Shard,
    /// Whether the other node misses the values that the leader sends apart from the log.
    pub(crate) loses_values: bool,
    /// Whether the leader's relay sends nothing.
    pub(crate) is_relay_stalled: bool,
    /// The number of retry keys in each `Synced` that the leader has sent.
    pub(crate) synced_keys: Vec<usize>,
    cluster: Cluster,
    members: [Member; 2],
    relay: RelayId,
    /// The outboxes of the leader and of the other node.
    pub(crate) outs: [Outbox; 2],
    now: Timestamp,
}

impl Pair {
    /// The other node holds no copy, so the leader relays to it.
    pub(crate) fn new(memory_bytes: usize) -> Self {
        Self::with_memories([memory_bytes; 2])
    }

    pub(crate) fn with_memories(memory_bytes: [usize; 2]) -> Self {
        let vbuckets = VBucketCount::new(4).unwrap();
        let mut cluster = Cluster::new(vbuckets, 2, 1);
        let members = [cluster.register("leader"), cluster.register("other")];
        cluster.place(0, vbuckets.iter(), &[members[0].node]);
        let mut outs = [Outbox::default(), Outbox::default()];
        let [mut leader, mut other] = [0, 1].map(|at| {
            let (memory, me) = (Budget::new(memory_bytes[at], 1).unwrap(), members[at]);
            let (shard, block_bytes_max) = (ShardId(0), ShardConfig::BLOCK_BYTES_MAX_DEFAULT);
            let mut shard =
                Shard::new(ShardConfig { shard, shards: 1, me, cluster: CLUSTER, vbuckets, memory, block_bytes_max });
            shard.handle_map(cluster.map(), &mut outs[at]);
            shard
        });
        let relay = leader.open_relay();
        other.handle_upstream_open(UpstreamId(0), members[0], &mut outs[1]);
        Self {
            leader,
            other,
            loses_values: false,
            is_relay_stalled: false,
            synced_keys: Vec::new(),
            cluster,
            members,
            relay,
            outs,
            now: Timestamp::default(),
        }
    }

    /// Makes the other node a learner of all vbuckets, and waits until it is in sync.
    pub(crate) fn add_follower(&mut self) {
        self.add_learner();
        self.until_in_sync();
    }

    /// Makes the other node a learner of all vbuckets, and links it to the leader.
    pub(crate) fn add_learner(&mut self) {
        let (vbuckets, [leader, other]) = (self.leader.config().vbuckets, self.members);
        self.cluster.place(0, vbuckets.iter(), &[leader.node, other.node]);
        let steps = vbuckets.iter().map(|vbucket| Step::AddLearner { vbucket, node: other.node }).collect();
        self.apply(Command::Move { steps });
        self.other.handle_inbound_open(InboundId(0), leader, &mut self.outs[1]);
        self.leader.handle_session_open(self.now, SessionId(0), other, &mut self.outs[0]);
    }

    /// Replaces the relay's stream by one that is not stalled.
    pub(crate) fn reopen_relay(&mut self) {
        self.leader.close_relay(self.relay);
        self.other.handle_upstream_closed(UpstreamId(0), &mut self.outs[1]);
        self.relay = self.leader.open_relay();
        self.other.handle_upstream_open(UpstreamId(0), self.members[0], &mut self.outs[1]);
        self.is_relay_stalled = false;
    }

    /// Makes the other node drop all its copies.
    pub(crate) fn drop_follower(&mut self) {
        let vbuckets = self.leader.config().vbuckets;
        let [leader, other] = self.members;
        self.apply(Command::Configure { copies: Copies { replicas: 1, min_isr: 1 } });
        self.cluster.place(0, vbuckets.iter(), &[leader.node]);
        let steps = vbuckets.iter().map(|vbucket| Step::Drop { vbucket, node: other.node }).collect();
        self.apply(Command::Move { steps });
    }

    /// Replaces the other node's shard with one that has loaded its records, and links that one to the leader.
    pub(crate) fn reload_other(&mut self) {
        let [leader, other] = self.members;
        let history: Vec<_> = self.other.saved_history().collect();
        let blocks = history.into_iter().rev().chain(self.other.saved_uncommitted());
        let records: Vec<_> = self.other.saved_state().chain(blocks).collect();
        let mut survey = Survey::default();
        records.iter().try_for_each(|record| survey.note(&record.head).map(drop)).unwrap();
        let memory = Budget::new(self.other.config().memory.limit_bytes(), 1).unwrap();
        let mut shard = Shard::new(ShardConfig { memory, ..self.other.config().clone() });
        self.outs = Default::default();
        let mut loader = shard.load(self.cluster.map(), Trust::Recent, &survey);
        records.iter().for_each(|record| loader.add(&record.head, record.body, &mut self.outs[1]).unwrap());
        loader.finish(&mut self.outs[1]).unwrap();
        self.other = shard;
        self.other.handle_map(self.cluster.map(), &mut self.outs[1]);
        self.other.handle_upstream_open(UpstreamId(0), leader, &mut self.outs[1]);
        self.other.handle_inbound_open(InboundId(0), leader, &mut self.outs[1]);
        self.leader.handle_session_closed(self.now, SessionId(0), false);
        self.leader.handle_session_open(self.now, SessionId(0), other, &mut self.outs[0]);
    }

    /// Waits until the other node is in all ISRs.
    pub(crate) fn until_in_sync(&mut self) {
        let vbuckets = self.leader.config().vbuckets.len();
        assert!((0..1_000).any(|_| self.step_to_sync() == vbuckets), "the learner has not caught up");
    }

    /// Lets one tick pass, and applies the proposed ISRs. Returns the number of ISRs that the other node is in.
    pub(crate) fn step_to_sync(&mut self) -> usize {
        let [leader, other] = self.members;
        self.tick();
        while let Some((_, chore)) = self.other.take_posts(&|| 0, &mut self.outs[1]).last() {
            self.other.handle_post(&|| 0, chore, &mut self.outs[1]);
        }
        let changes = std::mem::take(&mut self.outs[0].proposals.isr_changes);
        self.apply(Command::AlterIsr { leader, changes });
        self.cluster.map().vbuckets().filter(|(_, vbucket)| vbucket.isr.contains(&other)).count()
    }

    /// Registers a third node, so that the cluster has more nodes than copies.
    pub(crate) fn add_bystander(&mut self) {
        self.cluster.register("bystander");
        self.leader.handle_map(self.cluster.map(), &mut self.outs[0]);
        self.other.handle_map(self.cluster.map(), &mut self.outs[1]);
    }

    fn apply(&mut self, command: Command) {
        self.cluster.apply(command);
        self.leader.handle_map(self.cluster.map(), &mut self.outs[0]);
        self.other.handle_map(self.cluster.map(), &mut self.outs[1]);
    }

    /// Pushes messages without a producer id to the leader. Returns the code of each message.
    pub(crate) fn push(&mut self, messages: Vec<v1::Message>) -> Vec<ErrorCode> {
        codes(&self.push_with(ValueLimit::Enforced, &v1::PushRequest { messages, ..Default::default() }, |_| {}))
    }

    /// Pushes a request to the leader, and returns its response. `change` edits the scanned request.
    pub(crate) fn push_with(
        &mut self,
        limit: ValueLimit,
        request: &v1::PushRequest,
        change: impl FnOnce(&mut Push),
    ) -> v1::PushResponse {
        let response = store(&mut self.leader, limit, request, change, &mut self.outs[0]);
        self.leader.flush(&mut self.outs[0]);
        self.carry();
        response
    }

    /// Lets the time of one tick pass.
    pub(crate) fn tick(&mut self) {
        self.now = self.now.plus(TICK);
        self.leader.handle_tick(self.now, self.now, &mut self.outs[0]);
        self.other.handle_tick(self.now, self.now, &mut self.outs[1]);
        self.carry();
    }

    /// Lets time pass, with a heartbeat slot after every second tick.
    pub(crate) fn wait(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / (2 * TICK).as_millis() {
            (0..2).for_each(|_| self.tick());
            self.leader.handle_heartbeat(&mut self.outs[0]);
            self.other.handle_heartbeat(&mut self.outs[1]);
        }
    }

    /// Carries frames until no link has any.
    pub(crate) fn carry(&mut self) {
        let [at_leader, at_other] = &mut self.outs;
        loop {
            for (_, frame) in std::mem::take(&mut at_other.to_upstreams) {
                self.leader.handle_to_upstream(self.relay, decode_to_owner(body(&frame)).unwrap(), at_leader).unwrap();
            }
            while !self.is_relay_stalled
                && let Some(frame) = self.leader.poll_relay(self.relay)
            {
                let frame = decode_to_relay(body(&frame)).unwrap();
                self.other.handle_to_relay(UpstreamId(0), frame, at_other).unwrap();
            }
            for (_, frame) in std::mem::take(&mut at_leader.to_followers) {
                let mut frame = decode_to_follower(body(&frame)).unwrap();
                if let (true, FromLeader::Ping(ping)) = (self.loses_values, &mut frame) {
                    ping.values.clear();
                }
                if let FromLeader::Synced(synced) = &frame {
                    self.synced_keys.push(synced.vbuckets.iter().map(|it| it.retry_keys.len() / 3).sum());
                }
                self.other.handle_to_follower(self.now, InboundId(0), frame, at_other).unwrap();
                self.other.flush(at_other);
            }
            for (_, frame) in std::mem::take(&mut at_other.to_leaders) {
                let frame = decode_to_leader(body(&frame)).unwrap();
                self.leader.handle_to_leader(self.now, SessionId(0), frame, at_leader).unwrap();
            }
            if at_leader.to_followers.is_empty() && at_other.to_upstreams.is_empty() {
                return;
            }
        }
    }
}

/// Stores a request without a flush, and returns the leader's immediate response.
pub(crate) fn store(
    shard: &mut Shard,
    limit: ValueLimit,
    request: &v1::PushRequest,
    change: impl FnOnce(&mut Push),
    out: &mut Outbox,
) -> v1::PushResponse {
    let bytes = request.encode_to_vec();
    let mut push = Push { acks: v1::Acks::Leader, ..scan_push(&bytes, usize::MAX).unwrap() };
    change(&mut push);
    shard.push_with(limit, push_time(1), &bytes, &push, ticket_of(0), out);
    let mut collector = Collector::new(&push);
    assert!(collector.take(out.replies.pop().unwrap().outcome));
    collector.into_response()
}

/// The code of each message. `Unspecified` stands for a stored message.
pub(crate) fn codes(response: &v1::PushResponse) -> Vec<ErrorCode> {
    response.outcomes.iter().flat_map(|outcome| (0..outcome.count).map(|_| outcome.code())).collect()
}

pub(crate) fn message(key: &str, payload_bytes: usize) -> v1::Message {
    v1::Message { key: key.to_owned().into(), payload: vec![7; payload_bytes].into(), ..v1::Message::default() }
}

/// The record `name` of a group.
pub(crate) fn record(group: &str, name: &str, payload_bytes: usize) -> v1::Message {
    let partition = format!("!system/group/{group}");
    let message = message(&format!("{partition}/{name}"), payload_bytes);
    v1::Message { key_partition: partition.into(), retain: true, ..message }
}

/// A frame without its gRPC prefix.
pub(crate) fn body(frame: &Frame) -> Bytes {
    let bytes = [&frame.head[5..], &frame.body[..]].concat();
    assert!(bytes.len() <= broky_proto::replicate::FRAME_BYTES_MAX, "a frame has {} bytes", bytes.len());
    bytes.into()
}

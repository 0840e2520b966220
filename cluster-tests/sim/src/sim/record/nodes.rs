//! Records changes to the logs and roles of the nodes' replicas, and the decisions of the control plane.

use std::collections::BTreeMap;
use std::hash::Hasher as _;

use broky_proto::id::{Epoch, Lineage, Member, Offset, VBucketId};
use broky_replication::{EpochHistory, Replica, Role as Holds};
use broky_ring::lineage::lineage_base;
use broky_ring::map::{ClusterMap, VBucket};
use broky_shard::{ExceptionKind, PartOutcome};
use rustc_hash::FxHasher;

use super::CLUSTER;
use crate::history::{
    AckSent, Append, ChainHash, Continue, Event, Exit, Hash64, HwAdvance, IncarnationStart, Meta, Pid, Role,
    RoleChange, Spawn, Stop, Truncate,
};
use crate::sim::node::Process;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

/// Number of committed messages between two recorded hashes of a log.
const HASH_EVERY: u64 = 16;
/// The signal that a kill sends to the process.
const SIGKILL: i32 = 9;

/// The last recorded state of a replica.
#[derive(Clone, Copy, Debug)]
struct Seen {
    lineage: Lineage,
    end: Offset,
    high_watermark: Offset,
    epoch: Epoch,
    role: Role,
}

/// A hash over all committed messages of a log, from the start of its lineage.
#[derive(Clone, Copy, Debug)]
struct Chain {
    next: u64,
    hash: u64,
}

/// The last recorded state and the running log hash of each replica, by node index and vbucket.
#[derive(Default)]
pub(super) struct Nodes {
    seen: BTreeMap<(usize, VBucketId), Seen>,
    chains: BTreeMap<(usize, VBucketId), Chain>,
}

/// The vbuckets that changed between two successive cluster maps, with their new state.
pub(in crate::sim) fn metas(before: &ClusterMap, after: &ClusterMap) -> Vec<Meta> {
    let is_new = |vbucket: VBucketId| before.vbucket(vbucket) != after.vbucket(vbucket);
    let changed = after.vbuckets().filter(|(vbucket, _)| before.version() != after.version() && is_new(*vbucket));
    let meta = |(vbucket, now): (VBucketId, &broky_ring::map::VBucket)| Meta {
        by: None,
        cluster: CLUSTER.to_owned(),
        index: now.version,
        vbucket,
        epoch: now.epoch,
        isr_version: now.isr_version,
        leader: now.leader,
        replicas: now.replicas.clone(),
        isr: now.isr.clone(),
        eligible: now.eligible.clone(),
        min_isr: now.min_isr,
        lineage: now.lineage,
    };
    changed.map(meta).collect()
}

impl World {
    /// Records how the control plane has changed the vbuckets since the previous call.
    pub(in crate::sim) fn record_decisions(&mut self) {
        for meta in self.metadata.take_changes() {
            self.record(|| Event::Meta(meta));
        }
    }

    fn pid(&self, at: usize) -> Pid {
        Pid(u32::try_from(at as u64 * 1_000_000 + self.nodes[at].life).unwrap())
    }

    pub(in crate::sim) fn record_spawn(&mut self, at: usize) {
        let (node, pid) = (self.nodes[at].name.clone(), self.pid(at));
        self.record(|| Event::Spawn(Spawn { node, pid }));
    }

    pub(in crate::sim) fn record_exit(&mut self, at: usize) {
        let (node, pid) = (self.nodes[at].name.clone(), self.pid(at));
        self.record(|| Event::Exit(Exit { node, pid, signal: Some(SIGKILL) }));
        if let Some(recorder) = &mut self.output.recorder {
            recorder.nodes.seen.retain(|(node, _), _| *node != at);
            recorder.nodes.chains.retain(|(node, _), _| *node != at);
        }
    }

    pub(in crate::sim) fn record_stop(&mut self, at: usize) {
        let (node, pid) = (self.nodes[at].name.clone(), self.pid(at));
        self.record(|| Event::Stop(Stop { node, pid }));
    }

    pub(in crate::sim) fn record_continue(&mut self, at: usize) {
        let (node, pid) = (self.nodes[at].name.clone(), self.pid(at));
        self.record(|| Event::Continue(Continue { node, pid }));
    }

    /// Records the node id and incarnation under which the control plane registered a process. The process may have
    /// died since it asked to register.
    pub(in crate::sim) fn record_incarnation(&mut self, at: usize, member: Member) {
        let (node, pid, cluster) = (self.nodes[at].name.clone(), self.pid(at), CLUSTER.to_owned());
        self.record(|| Event::IncarnationStart(IncarnationStart { node, pid, cluster, member }));
    }

    /// Records that a worker acknowledges the committed messages of a push. Skips vbuckets that the node no longer
    /// leads, because an `AckSent` event describes a leader and its epoch.
    pub(in crate::sim) fn record_answer(&mut self, at: WorkerId, outcome: &PartOutcome) {
        if self.output.recorder.is_none() {
            return;
        }
        let is_excepted = |index: u32| {
            let exception = outcome.exceptions.iter().find(|exception| exception.index == index);
            exception.is_some_and(|exception| exception.kind != ExceptionKind::Duplicate)
        };
        for position in &outcome.positions {
            let mut committed = (0..position.count).rev().filter(|number| !is_excepted(position.first + number));
            let Some(last) = committed.next() else { continue };
            let vbucket = VBucketId(u16::try_from(position.vbucket).unwrap());
            let shard = &self.worker(at).core.shard;
            let leader = shard.replica(vbucket).and_then(Replica::leader);
            let Some(epoch) = leader.map(broky_replication::Leader::epoch) else { continue };
            let offset = Offset(position.offset + u64::from(last));
            let (cluster, member, lineage) = (CLUSTER.to_owned(), shard.config().me, Lineage(position.lineage));
            self.record(|| Event::AckSent(AckSent { cluster, member, vbucket, lineage, epoch, offset }));
        }
    }

    /// Compares a node's replicas with their recorded state, and records the changes.
    pub(in crate::sim) fn record_node(&mut self, at: usize) {
        let now = self.now();
        let (Some(recorder), Some(process)) = (&mut self.output.recorder, &self.nodes[at].process) else { return };
        let mut events = Vec::new();
        for vbucket in self.vbuckets.iter() {
            let mut known = recorder.nodes.seen.get(&(at, vbucket)).copied();
            match process.shard_of(vbucket).replica(vbucket) {
                Some(replica) => {
                    let replaced = known.take_if(|known| has_replaced_copy(process, vbucket, replica, *known));
                    events.extend(replaced.map(|known| role(process.member, vbucket, known.epoch, Role::Absent)));
                    let seen = look_at(process, vbucket, replica, known, &mut events);
                    recorder.nodes.seen.insert((at, vbucket), seen);
                }
                None => {
                    recorder.nodes.seen.remove(&(at, vbucket));
                    recorder.nodes.chains.remove(&(at, vbucket));
                    events.extend(known.map(|known| role(process.member, vbucket, known.epoch, Role::Absent)));
                }
            }
        }
        events.into_iter().for_each(|event| recorder.add(now, event));
    }

    /// Adds committed messages of a node to the hash of the log that they belong to. The messages begin at the offset
    /// `from`, and no offset is missing.
    pub(in crate::sim) fn record_held<'a>(
        &mut self,
        at: usize,
        (vbucket, lineage): (VBucketId, Lineage),
        from: u64,
        held: impl Iterator<Item = (u64, &'a [u8])>,
    ) {
        let now = self.now();
        let (Some(recorder), Some(member)) = (&mut self.output.recorder, self.nodes[at].member()) else { return };
        let key = (at, vbucket);
        if lineage_base(lineage).0 == from {
            recorder.nodes.chains.insert(key, Chain { next: from, hash: 0 });
        }
        // Stop hashing this log if the replica has skipped offsets. The hash covers all messages since the start of the
        // lineage, so it would no longer match the other replicas.
        let Some(mut chain) = recorder.nodes.chains.remove(&key).filter(|chain| chain.next == from) else { return };
        for (epoch, payload) in held {
            let mut hasher = FxHasher::default();
            hasher.write_u64(chain.hash);
            hasher.write_u64(epoch);
            hasher.write(payload);
            chain = Chain { next: chain.next + 1, hash: hasher.finish() };
            if chain.next.is_multiple_of(HASH_EVERY) {
                recorder.add(now, chain_hash(member, vbucket, lineage, chain));
            }
        }
        recorder.nodes.chains.insert(key, chain);
    }

    /// Records the final hash of every log.
    pub(super) fn record_last_hashes(&mut self) {
        let now = self.now();
        let Some(recorder) = &mut self.output.recorder else { return };
        let mut events = Vec::new();
        for ((at, vbucket), chain) in &recorder.nodes.chains {
            let lineage = recorder.nodes.seen.get(&(*at, *vbucket)).map(|seen| seen.lineage);
            let is_some = lineage.is_some_and(|lineage| chain.next > lineage_base(lineage).0);
            let member = self.nodes[*at].member().filter(|_| is_some);
            events.extend(member.zip(lineage).map(|(member, lineage)| chain_hash(member, *vbucket, lineage, *chain)));
        }
        events.into_iter().for_each(|event| recorder.add(now, event));
    }
}

fn chain_hash(member: Member, vbucket: VBucketId, lineage: Lineage, chain: Chain) -> Event<'static> {
    let (cluster, offset, hash) = (CLUSTER.to_owned(), Offset(chain.next - 1), Hash64(chain.hash));
    Event::ChainHash(ChainHash { cluster, member, vbucket, lineage, offset, hash })
}

fn role(member: Member, vbucket: VBucketId, epoch: Epoch, role: Role) -> Event<'static> {
    Event::RoleChange(RoleChange { cluster: CLUSTER.to_owned(), member, vbucket, epoch, role })
}

/// Whether a follower has replaced its copy by an empty one. After a loss, a follower outside the ISR does so when it has reported
/// no commit of the new lineage. The first commits can arrive between that report and the leader's answer.
fn has_replaced_copy(process: &Process, vbucket: VBucketId, replica: &Replica, known: Seen) -> bool {
    let log = replica.log();
    let is_holder = |it: &VBucket| it.isr.contains(&process.member) || it.eligible.contains(&process.member);
    known.lineage == log.lineage()
        && log.lineage() > Lineage(0)
        && log.start() == log.end()
        && log.end().max(lineage_base(log.lineage())) < known.high_watermark
        && !process.map.vbucket(vbucket).is_some_and(is_holder)
}

/// Compares a replica with its recorded state `known`, and adds an event for each change.
fn look_at(
    process: &Process,
    vbucket: VBucketId,
    replica: &Replica,
    known: Option<Seen>,
    events: &mut Vec<Event<'static>>,
) -> Seen {
    let (log, member) = (replica.log(), process.member);
    let (lineage, start, end, high_watermark) = (log.lineage(), log.start(), log.end(), log.high_watermark());
    let map = process.map.vbucket(vbucket);
    let (epoch, role_now) = match replica.role() {
        Holds::Leader(leader) => (leader.epoch(), Role::Leader),
        Holds::Follower(following) if map.is_some_and(|vbucket| vbucket.learners.contains(&member.node)) => {
            (following.epoch, Role::Learner)
        }
        Holds::Follower(following) => (following.epoch, Role::Follower),
        Holds::Idle => (replica.epoch(), Role::Idle),
    };
    let base = lineage_base(lineage);
    // A follower that copies the messages before its lineage has none of the lineage yet.
    let end = end.max(base);
    let high_watermark = high_watermark.max(base);
    let anew = Seen { lineage, end: base, high_watermark: base, epoch: Epoch(0), role: Role::Absent };
    let known = known.filter(|known| known.lineage == lineage).unwrap_or(anew);
    if (known.epoch, known.role) != (epoch, role_now) {
        events.push(role(member, vbucket, epoch, role_now));
    }
    let cluster = || CLUSTER.to_owned();
    if end < known.end {
        let (cluster, from, to, why) = (cluster(), end, known.end, "its leader's log goes on elsewhere".to_owned());
        events.push(Event::Truncate(Truncate { cluster, member, vbucket, lineage, from, to, why }));
    }
    // When a follower lacks messages that its leader has evicted, the follower's log restarts at a higher `start`.
    // Record no append for the skipped offsets.
    let mut from = known.end.max(start);
    let epochs = if from < end { replica.summary().epochs } else { EpochHistory::default() };
    while from < end {
        let epoch = epochs.epoch_at(from).unwrap_or_default();
        let to = epochs.end_of(epoch, end).map_or(end, |(_, to)| to);
        events.push(Event::Append(Append { cluster: cluster(), member, vbucket, lineage, epoch, from, to }));
        from = to;
    }
    if high_watermark > known.high_watermark {
        let (cluster, hw) = (cluster(), high_watermark);
        events.push(Event::HwAdvance(HwAdvance { cluster, member, vbucket, lineage, hw }));
    }
    Seen { lineage, end, high_watermark, epoch, role: role_now }
}

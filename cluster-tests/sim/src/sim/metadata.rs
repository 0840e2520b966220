//! The control plane as nodes and clients see it: an ordered log, whose decisions can arrive late or get lost, and a
//! failure detector based on heartbeats.
//!
//! The simulator does not run raft itself, but gives the same guarantees. The real [`ClusterState`] applies the entries
//! one after the other, and never takes one back. A node that proposes an entry does not know whether the proposal
//! arrived. Nodes can learn of decisions late. They can get several decisions at once, or all of them as a snapshot.
//! The one exception is a lost majority ([`super::refound`]): the control plane then continues from a survivor's state.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::time::Duration;

use broky_proto::id::{ClusterId, Epoch, Lineage, MapVersion, Member, NodeId, VBucketCount, VBucketId};
use broky_proto::time::Timestamp;
use broky_ring::command::{Command, Outcome};
use broky_ring::generation::GenerationId;
use broky_ring::level::Level;
use broky_ring::majority::SILENCE;
use broky_ring::map::{ClusterMap, Liveness};
use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
use broky_ring::resignations::Resignations;
use broky_ring::state::{Bequest, ClusterState, MoveLimits};

use super::options::Options;
use super::record::metas;
use crate::history::Meta;

/// The id of the only cluster in a run.
pub(super) const CLUSTER: ClusterId = ClusterId([5; 16]);
/// The wall clock at the start of a run, for the numbers of a new generation.
const START: Duration = Duration::from_secs(1_800_000_000);
/// The interval between two heartbeats of a node.
pub(super) const BEAT: Duration = Duration::from_millis(250);
/// The interval at which the control plane looks for silent processes, and moves copies and leaders between nodes.
pub(super) const WATCH: Duration = Duration::from_millis(50);
/// A real steward leaves each new leader alone for this time. The simulated one does so only after a loss and under a
/// block, and so moves leaders more often.
const RETURN: Duration = Duration::from_secs(3);

/// The heartbeats of a process.
#[derive(Clone, Copy, Debug)]
struct Heard {
    /// The time of the latest heartbeat of the process.
    last: Timestamp,
    /// The number of heartbeats since the process was fenced.
    beats: u32,
    /// The newest map version that the process reported.
    version: MapVersion,
}

/// The simulated control plane.
pub(super) struct Metadata {
    state: ClusterState,
    /// The entries of the newest raft group lie above this index.
    base: LogIndex,
    heard: BTreeMap<Member, Heard>,
    /// When each epoch after a loss or under a block was first seen.
    epochs: BTreeMap<(VBucketId, Epoch), Timestamp>,
    /// They count only under a block.
    resignations: Resignations,
    leaderless_until: Timestamp,
    boots: u64,
    /// The nodes whose machines an operator has declared gone, until the next re-founding.
    pub(super) gone: Vec<String>,
    /// The number of heartbeats so far.
    pub(super) beats: u64,
    /// The first violation of an invariant of the cluster state, as text.
    pub(super) broken: Option<String>,
    pub(super) decisions: u64,
    /// Whether a broadcast of the newest cluster map is already scheduled.
    pub(super) is_broadcast_due: bool,
    /// The changes to vbuckets since the previous call of `take_changes`. `None` if the run records no history.
    changes: Option<Vec<Meta>>,
}

impl Metadata {
    pub(super) fn new(options: &Options, is_recorded: bool) -> Self {
        let mut metadata = Self {
            state: ClusterState::new(),
            base: LogIndex::default(),
            heard: BTreeMap::new(),
            epochs: BTreeMap::new(),
            resignations: Resignations::default(),
            leaderless_until: Timestamp::default(),
            boots: 0,
            gone: Vec::new(),
            beats: 0,
            broken: None,
            decisions: 0,
            is_broadcast_due: false,
            changes: is_recorded.then(Vec::new),
        };
        let copies = options.copies();
        let vbuckets = VBucketCount::new(u32::try_from(options.vbuckets).unwrap()).unwrap();
        let shards = NonZeroU16::new(u16::try_from(options.shards).unwrap()).unwrap();
        let (cluster, shards, expect) = (CLUSTER, shards, u16::try_from(options.nodes).unwrap_or(1));
        metadata.apply(Command::Found { cluster, vbuckets, shards, copies, expect });
        metadata.state.set_level(Level::CURRENT);
        metadata
    }

    pub(super) fn map(&self) -> &ClusterMap {
        self.state.map()
    }

    pub(super) fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Continues in a new raft group, from a state that may be older than the newest one.
    pub(super) fn refound(
        &mut self,
        from: &ClusterState,
        heard: &ClusterMap,
        survivors: &[(Member, BootId)],
        now: Timestamp,
    ) {
        let id = GenerationId(self.next_boot().0);
        let unix_time = START + now.since(Timestamp::default());
        let gone = &std::mem::take(&mut self.gone);
        self.state = from.refounded(&Bequest {
            map: heard,
            survivors,
            consents: &[],
            gone,
            level: Level::CURRENT,
            id,
            unix_time,
        });
        self.base = self.state.applied();
        if let Err(violation) = self.state.check_invariants() {
            self.broken.get_or_insert_with(|| format!("{violation:?}"));
        }
        if let Some(changes) = &mut self.changes {
            changes.extend(metas(heard, self.state.map()));
        }
        self.leaderless_until = now;
        let members = heard.nodes().map(|(id, node)| Member { node: id, incarnation: node.incarnation });
        self.heard = members.map(|member| (member, Heard { last: now, beats: 0, version: MapVersion(0) })).collect();
    }

    /// Whether the newest map comes from a re-founding. Its lineages can end while their holders live.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.map().version().0 == self.base.0
    }

    pub(super) fn apply(&mut self, command: Command) -> Outcome {
        for step in self.state.preparation(&command) {
            self.apply(step);
        }
        let before = self.state.clone();
        let next = LogIndex(self.state.applied().max(self.base).0 + 1);
        let may_inherit = matches!(command, Command::Resume { .. });
        let outcome = self.state.apply(next, command);
        let sound = self
            .state
            .check_invariants()
            .and_then(|()| if may_inherit { Ok(()) } else { self.state.check_successor(&before) });
        if let Err(violation) = sound {
            self.broken.get_or_insert_with(|| format!("{violation:?}"));
        }
        self.decisions += 1;
        if let Some(changes) = &mut self.changes {
            changes.extend(metas(before.map(), self.state.map()));
        }
        outcome
    }

    /// Removes and returns the changes to vbuckets since the previous call of this function.
    pub(super) fn take_changes(&mut self) -> Vec<Meta> {
        self.changes.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Registers a process under a node's name. A repeated request with the same name and boot id returns the same
    /// member id.
    pub(super) fn register(
        &mut self,
        name: &str,
        zone: Zone,
        (boot, predecessors): (BootId, Vec<BootId>),
        now: Timestamp,
    ) -> Option<Member> {
        let addresses = Addresses::default();
        match self.apply(Command::register(name.to_owned(), boot, addresses, zone, predecessors)) {
            Outcome::Register(Ok(registration)) => {
                self.hear(registration.member, MapVersion(0), now);
                Some(registration.member)
            }
            _ => None,
        }
    }

    /// See [`ClusterState::boot_before`].
    pub(super) fn boot_before(&self, node: NodeId, boot: BootId) -> Option<BootId> {
        self.state.boot_before(node, boot)
    }

    /// The boot id of a new process.
    pub(super) fn next_boot(&mut self) -> BootId {
        self.boots += 1;
        BootId(u128::from(self.boots).to_be_bytes())
    }

    pub(super) fn is_leaderless(&self, now: Timestamp) -> bool {
        now < self.leaderless_until
    }

    /// Leaves the control plane without a raft leader until the time `until`. The heartbeat timeouts of all processes
    /// restart at that time. So does the wait after a loss, because the next steward knows no epoch's age.
    pub(super) fn lose_leader(&mut self, until: Timestamp) {
        self.epochs.clear();
        self.leaderless_until = until;
        self.heard.values_mut().for_each(|heard| heard.last = heard.last.max(until));
    }

    /// Leaves the control plane without a raft leader at least until the time `until`.
    pub(super) fn delay_leader(&mut self, until: Timestamp) {
        self.lose_leader(self.leaderless_until.max(until));
    }

    /// Notes a heartbeat of a process. The heartbeat contains the version of the process's cluster map.
    pub(super) fn hear(&mut self, member: Member, version: MapVersion, now: Timestamp) {
        let heard = self.heard.entry(member).or_insert(Heard { last: now, beats: 0, version });
        heard.last = heard.last.max(now);
        heard.beats += 1;
        self.beats += 1;
        heard.version = heard.version.max(version);
    }

    /// The newest version of the cluster map that a process has reported.
    pub(super) fn version_of(&self, member: Member) -> MapVersion {
        self.heard.get(&member).map_or(MapVersion(0), |heard| heard.version)
    }

    /// Fences a process. Returns false if the cluster map does not list the process as alive.
    pub(super) fn fence(&mut self, member: Member) -> bool {
        if !self.map().is_alive(member) {
            return false;
        }
        if let Some(heard) = self.heard.get_mut(&member) {
            heard.beats = 0;
        }
        self.apply(Command::Fence { member });
        true
    }

    /// Fences silent processes, and unfences processes with new heartbeats. Then takes the next steps to move copies
    /// and leaders between nodes.
    pub(super) fn watch(&mut self, now: Timestamp, has_blocks: bool) {
        if self.is_leaderless(now) {
            return;
        }
        let map = self.map().clone();
        self.heard.retain(|member, _| map.is_current(*member));
        for (id, node) in map.nodes() {
            let member = Member { node: id, incarnation: node.incarnation };
            let Some(heard) = self.heard.get(&member).copied() else { continue };
            let is_silent = now.since(heard.last) > SILENCE;
            match node.liveness {
                Liveness::Alive if is_silent => drop(self.fence(member)),
                Liveness::Fenced | Liveness::Evicted if !is_silent && heard.beats >= 2 => {
                    self.apply(Command::Unfence { member });
                }
                Liveness::Alive | Liveness::Fenced | Liveness::Evicted | Liveness::Left => {}
            }
        }
        let mut unsettled = self.unsettled(now, has_blocks);
        if has_blocks {
            self.resignations.handle_map(now, self.state.map());
            unsettled.extend(self.resignations.paused(now, self.state.map()));
        } else {
            self.resignations = Resignations::default();
        }
        for command in self.state.next_moves_around(MoveLimits::default(), &unsettled) {
            self.apply(command);
        }
    }

    /// The vbuckets whose epoch is younger than [`RETURN`]. Without blocks, only those that have had a loss.
    fn unsettled(&mut self, now: Timestamp, has_blocks: bool) -> BTreeSet<VBucketId> {
        let watched = self.state.map().vbuckets().filter(|(_, vbucket)| has_blocks || vbucket.lineage > Lineage(0));
        let mut is_young = |id, epoch| now.since(*self.epochs.entry((id, epoch)).or_insert(now)) < RETURN;
        watched.filter(|(id, vbucket)| is_young(*id, vbucket.epoch)).map(|(id, _)| id).collect()
    }

    /// Takes the next step to remove a node, as an operator would:
    /// - A live node gets `Drain`.
    /// - A fenced node gets `Evict`, which makes other nodes rebuild its copies.
    /// - An evicted node gets `Forget`.
    pub(super) fn tidy(&mut self, id: NodeId) {
        let Some(node) = self.map().node(id).cloned() else { return };
        let member = Member { node: id, incarnation: node.incarnation };
        match node.liveness {
            Liveness::Alive => drop(self.apply(Command::Drain { node: id, force: false })),
            Liveness::Fenced => drop(self.apply(Command::Evict { member })),
            Liveness::Evicted | Liveness::Left => drop(self.apply(Command::Forget { node: id })),
        }
    }

    /// Changes the number of copies as `broky set` does: not if a vbucket would then reject pushes.
    pub(super) fn set(&mut self, copies: Copies) {
        if self.map().frozen_by(copies) == 0 {
            self.restore(copies);
        }
    }

    /// Changes the number of copies, even if vbuckets then reject pushes until their replicas are in sync.
    pub(super) fn restore(&mut self, copies: Copies) {
        if copies != self.map().copies() {
            self.apply(Command::Configure { copies });
        }
    }

    /// Ends all drains.
    pub(super) fn undrain(&mut self) {
        let draining: Vec<NodeId> = self.map().nodes().filter(|(_, node)| node.is_draining).map(|(id, _)| id).collect();
        draining.into_iter().for_each(|node| drop(self.apply(Command::Undrain { node })));
    }
}

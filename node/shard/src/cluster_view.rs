//! The part of the cluster map that a shard needs.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{
    ClusterId, Epoch, IsrVersion, Lineage, MapVersion, Member, NodeId, Offset, VBucketCount, VBucketId,
};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::vbucket_map::VBucketMap;
use broky_replication::{Isr, Survey};
use broky_ring::generation::Ancestry;
use broky_ring::lineage::first_lineage;
use broky_ring::map::{ClusterMap, Liveness, Node, VBucket};

/// The state of one vbucket in the cluster map, reduced to the fields that a shard needs.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Assignment {
    pub(crate) version: MapVersion,
    /// When this shard learned of this state.
    pub(crate) since: Timestamp,
    pub(crate) is_held: bool,
    pub(crate) leader: Option<Member>,
    pub(crate) epoch: Epoch,
    pub(crate) isr: Vec<Member>,
    pub(crate) isr_version: IsrVersion,
    pub(crate) min_isr: usize,
    /// See [`VBucket::isr_to_spare_one`].
    pub(crate) isr_to_spare_one: Option<usize>,
    /// Former ISR members that can still be elected. They hold all committed messages, because the ISR has been too
    /// small to commit ever since they left it.
    pub(crate) eligible: Vec<Member>,
    /// Whether every replica is in the ISR, and the vbucket has as many replicas as its target.
    pub(crate) is_whole: bool,
    pub(crate) lineage: Lineage,
    pub(crate) lineage_end: Lineage,
    /// Whether the vbucket has never lost its complete copies.
    pub(crate) is_first_lineage: bool,
    /// See [`ClusterMap::needs_release`].
    pub(crate) needs_release: bool,
    /// Nodes that copy the vbucket to become replicas.
    pub(crate) learners: Vec<NodeId>,
    /// The replicas and learners of the vbucket, except this node.
    pub(crate) others: Vec<NodeId>,
}

impl Assignment {
    pub(crate) fn of(vbucket: &VBucket, map: &ClusterMap, me: Member, since: Timestamp) -> Self {
        let all = vbucket.replicas.iter().chain(&vbucket.learners);
        Self {
            version: vbucket.version,
            since,
            is_held: vbucket.has_copy_at(me.node) && map.is_current(me),
            leader: vbucket.leader.filter(|_| map.is_current(me)),
            epoch: vbucket.epoch,
            isr: vbucket.isr.clone(),
            isr_version: vbucket.isr_version,
            min_isr: usize::from(vbucket.min_isr).max(1),
            isr_to_spare_one: vbucket.isr_to_spare_one(),
            eligible: vbucket.eligible.clone(),
            is_whole: vbucket.isr.len() >= vbucket.replicas.len().max(vbucket.target.0.len()),
            lineage: vbucket.lineage,
            lineage_end: vbucket.lineage_end,
            is_first_lineage: vbucket.lineage == first_lineage(map.cluster()),
            needs_release: map.needs_release(vbucket),
            learners: vbucket.learners.clone(),
            others: all.copied().filter(|node| *node != me.node).collect(),
        }
    }

    pub(crate) fn isr(&self) -> Isr {
        Isr { members: self.isr.clone(), version: self.isr_version, min: self.min_isr }
    }
}

/// The facts about a node that a recovery needs.
#[derive(Clone, Copy, Debug)]
struct Standing {
    member: Member,
    liveness: Liveness,
    is_draining: bool,
}

/// The parts of the newest cluster map that this shard uses.
#[derive(Debug)]
pub(crate) struct ClusterView {
    me: Member,
    cluster: ClusterId,
    ancestry: Ancestry,
    pub(crate) version: MapVersion,
    /// Current processes of all nodes, ascending.
    pub(crate) members: Vec<Member>,
    /// See [`ClusterMap::aside`].
    pub(crate) aside: Option<Member>,
    /// The followers of the vbuckets that this shard leads, ascending. The shard needs a link to each.
    pub(crate) wanted_sessions: Vec<Member>,
    /// The sum of the sizes of all ISRs.
    pub(crate) copies_in_sync: usize,
    /// Whether each node is meant to hold each vbucket.
    pub(crate) is_mirrored: bool,
    names: BTreeMap<NodeId, String>,
    /// The leader, ISR and replicas of each vbucket. Only the entries of vbuckets that this shard owns are up to date.
    assignments: VBucketMap<Assignment>,
    leaders: VBucketMap<Option<Member>>,
    standings: BTreeMap<NodeId, Standing>,
    /// The vbuckets whose replica at this shard does not reach into their lineage yet: see [`crate::roles::recovery`].
    closed: BTreeSet<VBucketId>,
    /// The vbuckets whose replica is open and has content of an earlier lineage, while other replicas may still be closed.
    carried: BTreeSet<VBucketId>,
}

impl ClusterView {
    pub(crate) fn new(me: Member, cluster: ClusterId, vbuckets: VBucketCount) -> Self {
        Self {
            me,
            cluster,
            ancestry: Ancestry::default(),
            version: MapVersion(0),
            copies_in_sync: 0,
            is_mirrored: true,
            names: BTreeMap::new(),
            members: Vec::new(),
            aside: None,
            wanted_sessions: Vec::new(),
            assignments: VBucketMap::new(vbuckets, |_| Assignment::default()),
            leaders: VBucketMap::new(vbuckets, |_| None),
            standings: BTreeMap::new(),
            closed: BTreeSet::new(),
            carried: BTreeSet::new(),
        }
    }

    /// Updates this view from a newer map: the version, the process of each node, and the leader of each vbucket.
    pub(crate) fn handle_map(&mut self, map: &ClusterMap) {
        self.version = map.version();
        self.aside = map.aside();
        self.ancestry.clone_from(map.ancestry());
        self.copies_in_sync = map.vbuckets().map(|(_, vbucket)| vbucket.isr.len()).sum();
        self.members = map.nodes().map(|(node, entry)| Member { node, incarnation: entry.incarnation }).collect();
        let standing = |(member, (id, node)): (&Member, (NodeId, &Node))| {
            (id, Standing { member: *member, liveness: node.liveness, is_draining: node.is_draining })
        };
        self.standings = self.members.iter().zip(map.nodes()).map(standing).collect();
        for (leader, (_, vbucket)) in self.leaders.values_mut().zip(map.vbuckets()) {
            *leader = vbucket.leader;
        }
        self.is_mirrored = self.members.len() <= usize::from(map.copies().replicas);
        if !self.names.iter().map(|(id, name)| (*id, name)).eq(map.nodes().map(|(id, node)| (id, &node.name))) {
            self.names = map.nodes().map(|(id, node)| (id, node.name.clone())).collect();
        }
    }

    /// The name of a node, for people.
    pub(crate) fn name_of(&self, node: NodeId) -> &str {
        self.names.get(&node).map_or("unknown", String::as_str)
    }

    /// The offset of the first message of a lineage.
    pub(crate) fn first_offset(&self, lineage: Lineage) -> Offset {
        self.ancestry.first_offset(self.cluster, lineage)
    }

    /// The first offset of a lineage that follows a loss.
    pub(crate) fn base_of(&self, lineage: Lineage) -> Offset {
        // A deliberate bug that tests the simulator: a log that restarts after a loss reuses offsets from 0.
        if Bug::ResetOffsetAfterLoss.is_planted() { Offset::ZERO } else { self.first_offset(lineage) }
    }

    /// The state of a vbucket in `map`, if it differs from the state that this shard knows.
    pub(crate) fn change(
        &self,
        id: VBucketId,
        vbucket: &VBucket,
        map: &ClusterMap,
        now: Timestamp,
    ) -> Option<Assignment> {
        let known = self.assignments.get(id)?;
        let assignment = Assignment::of(vbucket, map, self.me, known.since);
        (*known != assignment).then_some(Assignment { since: now, ..assignment })
    }

    /// Sets the assignment of a vbucket, and returns the former one.
    pub(crate) fn assign(&mut self, vbucket: VBucketId, assignment: Assignment) -> Assignment {
        // Closed followers leave the ISR, and return with the content.
        let is_new_isr = assignment.isr_version != self.assignment(vbucket).isr_version;
        if is_new_isr && assignment.is_whole && assignment.learners.is_empty() {
            self.carried.remove(&vbucket);
        }
        std::mem::replace(self.assignments.at_mut(vbucket), assignment)
    }

    pub(crate) fn assignment(&self, vbucket: VBucketId) -> &Assignment {
        self.assignments.at(vbucket)
    }

    pub(crate) fn assignments(&self) -> impl Iterator<Item = &Assignment> {
        self.assignments.values()
    }

    pub(crate) fn leader_of(&self, vbucket: VBucketId) -> Option<Member> {
        self.leaders.get(vbucket).copied().flatten()
    }

    /// Whether this node has a replica of the vbucket that is in its ISR, and is not closed.
    pub(crate) fn is_in_sync(&self, vbucket: VBucketId) -> bool {
        let assignment = self.assignment(vbucket);
        assignment.is_held && assignment.isr.contains(&self.me) && !self.is_closed(vbucket)
    }

    pub(crate) fn is_closed(&self, vbucket: VBucketId) -> bool {
        self.closed.contains(&vbucket)
    }

    pub(crate) fn closed(&self) -> impl Iterator<Item = VBucketId> {
        self.closed.iter().copied()
    }

    pub(crate) fn set_closed(&mut self, vbucket: VBucketId, is_closed: bool) {
        if is_closed {
            self.closed.insert(vbucket);
        } else {
            self.closed.remove(&vbucket);
        }
    }

    /// Notes that this shard's replica has carried older content into the lineage of a vbucket.
    pub(crate) fn note_carried(&mut self, vbucket: VBucketId) {
        self.carried.insert(vbucket);
    }

    /// Whether another holder of the vbucket may still lack the content that this shard has carried into its lineage.
    pub(crate) fn is_carrying(&self, vbucket: VBucketId) -> bool {
        self.carried.contains(&vbucket) && !self.assignment(vbucket).others.is_empty()
    }

    /// The nodes whose copies the recovering leader of a vbucket still has to learn.
    pub(crate) fn awaited(&self, vbucket: VBucketId, survey: &Survey) -> Vec<NodeId> {
        let is_missing = |it: &&Standing| it.liveness != Liveness::Alive || survey.copy_of(it.member).is_none();
        self.surveyed(vbucket).filter(is_missing).map(|it| it.member.node).collect()
    }

    /// Whether a recovery of the vbucket has to wait for a node that is dead.
    pub(crate) fn awaits_dead_node(&self, vbucket: VBucketId) -> bool {
        self.surveyed(vbucket).any(|it| it.liveness != Liveness::Alive)
    }

    /// The other nodes that may have the best copy of a vbucket. A dead learner has only a part.
    fn surveyed(&self, vbucket: VBucketId) -> impl Iterator<Item = &Standing> {
        let assignment = self.assignment(vbucket);
        let others = assignment.others.iter().filter_map(|node| self.standings.get(node));
        others.filter(|it| it.liveness == Liveness::Alive || !assignment.learners.contains(&it.member.node))
    }

    /// Whether this process is alive, and has a copy of the vbucket by the map.
    pub(crate) fn is_candidate(&self, vbucket: VBucketId, member: Member) -> bool {
        self.surveyed(vbucket).any(|it| it.member == member && it.liveness == Liveness::Alive)
    }

    /// Whether a drain keeps this process out of the ISR of a vbucket.
    pub(crate) fn is_drained_from(&self, vbucket: VBucketId, member: Member) -> bool {
        let is_draining = self.standings.get(&member.node).is_some_and(|it| it.is_draining);
        is_draining && !self.assignment(vbucket).isr.contains(&member)
    }

    /// Vbuckets that this shard leads.
    pub(crate) fn led(&self) -> impl Iterator<Item = (VBucketId, &Assignment)> {
        self.assignments.iter().filter(|(_, assignment)| assignment.leader == Some(self.me) && assignment.is_held)
    }

    /// The vbuckets that this shard leads and replicates to the node of `member`.
    pub(crate) fn led_with_copy_at(&self, member: Member) -> impl Iterator<Item = VBucketId> {
        let has_copy = move |assignment: &Assignment| assignment.others.contains(&member.node);
        let led = self.assignments.iter().filter(|(_, assignment)| assignment.leader == Some(self.me));
        led.filter(move |(_, assignment)| has_copy(assignment)).map(|(vbucket, _)| vbucket)
    }

    /// Recomputes the followers to which this shard needs a replication link.
    pub(crate) fn update_wanted_sessions(&mut self) {
        let mut nodes: Vec<NodeId> = self.led().flat_map(|(_, assignment)| assignment.others.iter().copied()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        let is_wanted = |member: &Member| nodes.binary_search(&member.node).is_ok();
        self.wanted_sessions = self.members.iter().copied().filter(is_wanted).collect();
    }
}

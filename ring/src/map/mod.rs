//! The cluster map: the one description of the cluster that every node and client follows.
//!
//! The map is one versioned table. Only entries of the raft log (the *control log*) change it. Each component compares
//! the newest map with the component's own state, and acts on the difference. So a component can safely skip versions.
//! A node can get a new version from log entries, from a raft snapshot or from a peer's [`MapDiff`], with the same
//! effect.
//!
//! Versions, epochs and ISR versions are indices of control-log entries. So they rise, are never reused, and can be
//! compared across vbuckets.

mod diff;

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use broky_proto::id::{
    ClusterId, Epoch, Incarnation, IsrVersion, Lineage, MapVersion, NodeId, Offset, VBucketCount, VBucketId,
};
use serde::{Deserialize, Serialize};

use crate::generation::Ancestry;
use crate::level::Level;
use crate::loss::Losses;
use crate::member::{Addresses, Copies, Member, Zone};
use crate::placement::Placement;

pub use diff::{DiffError, MapDiff};

/// The nodes of the cluster, and the nodes that hold and lead each vbucket.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ClusterMap {
    pub(crate) cluster: ClusterId,
    pub(crate) version: MapVersion,
    pub(crate) copies: Copies,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) shards: Option<NonZeroU16>,
    /// The state of each vbucket, indexed by vbucket id. Empty until the cluster is founded.
    pub(crate) vbuckets: Vec<VBucket>,
    /// Control logs and 0.7.0 fix the layout of a map, so these four are stored and sent beside its bytes.
    #[serde(skip)]
    pub(crate) ancestry: Ancestry,
    #[serde(skip)]
    pub(crate) level: Level,
    #[serde(skip)]
    pub(crate) aside: Option<Member>,
    #[serde(skip)]
    pub(crate) losses: Losses,
}

/// One registered node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Version of the map in which this entry last changed.
    pub version: MapVersion,
    /// The name that the operator gave the node.
    pub name: String,
    /// The incarnation of the node's current process. Ignore processes of the node with an older incarnation.
    pub incarnation: Incarnation,
    /// The addresses at which clients, nodes and operators reach the node.
    pub addresses: Addresses,
    /// The node's failure domain.
    pub zone: Zone,
    /// Whether the node takes part in the cluster, or was declared dead.
    pub liveness: Liveness,
    /// Whether the node is being drained. A draining node gets no new copies. It gives each copy and leadership away as
    /// soon as another node can take over.
    pub is_draining: bool,
}

/// Whether a node takes part in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Liveness {
    /// The node's current process takes part in the cluster. It can lead vbuckets and be in an ISR.
    Alive,
    /// The process was declared dead, so it leads no vbucket and is in no ISR. The process may still be alive. When it
    /// answers again, it can lead the vbuckets for which it still holds all committed messages.
    Fenced,
    /// The process was fenced for too long, so the cluster rebuilds its copies on other nodes.
    Evicted,
    /// The node is no longer registered, but its process may register again. [`ClusterMap::nodes`] and [`ClusterMap::node`] omit
    /// such a node.
    Left,
}

/// The nodes that hold and lead one vbucket.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct VBucket {
    /// Version of the map in which this entry last changed.
    pub version: MapVersion,
    /// The leader. `None` while the cluster has no live candidate to elect.
    pub leader: Option<Member>,
    /// The leader epoch: the index of the control-log entry that last changed the leader or the lineage.
    pub epoch: Epoch,
    /// The nodes that hold a copy, the preferred leader first. A node stays in the list when its process dies.
    pub replicas: Vec<NodeId>,
    /// The nodes that copy the vbucket in order to become replicas.
    pub learners: Vec<NodeId>,
    /// The in-sync replicas, sorted by node id. Each is a live process that holds all committed messages.
    pub isr: Vec<Member>,
    /// Fences outdated ISR proposals: the cluster accepts only a proposal that names this version. The version is the
    /// index of a control-log entry, and rises when the ISR or the learners change. It also rises when the cluster
    /// rejects a proposal that named the current version.
    pub isr_version: IsrVersion,
    /// Processes outside the ISR that still hold all committed messages, sorted by node id. Since they left, the ISR
    /// has been smaller than `min_isr`, so no message was committed without them. When no ISR member is alive, one of
    /// these processes can be elected (KIP-966).
    pub eligible: Vec<Member>,
    /// The minimum size of the ISR. With a smaller ISR, the leader commits no message.
    pub min_isr: u8,
    /// The number that identifies the vbucket's current log. It rises when all copies are lost and a new, empty log
    /// starts; see [`crate::lineage`].
    pub lineage: Lineage,
    /// The exclusive end of the offsets that the vbucket has reserved, in units of 2^40 offsets. The leader may assign
    /// only offsets below `lineage_end << 40`. If all copies are lost, `lineage` takes this value. The new log then
    /// starts at the first unreserved offset, so no offset is used twice.
    pub lineage_end: Lineage,
    /// The nodes that should hold the copies. `Command::Move` changes `replicas` step by step until it equals this
    /// list.
    pub target: Placement,
}

impl ClusterMap {
    /// The cluster's id.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The map's version: the index of the last control-log entry that changed the map.
    #[must_use]
    pub fn version(&self) -> MapVersion {
        self.version
    }

    /// The generation that has decided this map, with its ancestors.
    #[must_use]
    pub fn ancestry(&self) -> &Ancestry {
        &self.ancestry
    }

    /// The level that all present and future processes of the cluster have.
    #[must_use]
    pub fn level(&self) -> Level {
        self.level
    }

    /// The recent losses, and the date of the last one.
    #[must_use]
    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    /// The offset of the first message of a lineage.
    #[must_use]
    pub fn first_offset(&self, lineage: Lineage) -> Offset {
        self.ancestry.first_offset(self.cluster, lineage)
    }

    /// The configured number of replicas per vbucket, and the minimum size of the ISR. A cluster with too few nodes
    /// uses lower values.
    #[must_use]
    pub fn copies(&self) -> Copies {
        self.copies
    }

    /// The number of replicas and the `min_isr` that each vbucket should have now. These are the configured values,
    /// capped at the number of nodes that are not draining. Dead nodes count too, so only draining or removing a node
    /// lowers the cap.
    #[must_use]
    pub fn goal(&self) -> Copies {
        self.capped(self.copies)
    }

    /// For each vbucket: the number of in-sync copies that it lacks. A replica outside the ISR counts, and so does a
    /// copy that no node holds yet, for example after the removal of a dead node.
    pub fn missing_copies(&self) -> impl Iterator<Item = usize> {
        let wanted = usize::from(self.goal().replicas);
        self.vbuckets.iter().map(move |vb| wanted.max(vb.replicas.len()).saturating_sub(vb.isr.len()))
    }

    /// The number of vbuckets that would reject pushes if the cluster got the settings `copies` now. A higher `min_isr`
    /// waits for new copies, but not for a replica that is out of sync.
    #[must_use]
    pub fn frozen_by(&self, copies: Copies) -> usize {
        let wanted = usize::from(self.capped(copies).min_isr);
        let freezes = |vb: &&VBucket| wanted.min(vb.replicas.len()) > vb.isr.len().max(vb.min_isr.into());
        if copies == self.copies { 0 } else { self.vbuckets.iter().filter(freezes).count() }
    }

    /// Lowers `copies` to the number of nodes that are not draining.
    #[must_use]
    pub fn capped(&self, copies: Copies) -> Copies {
        copies.capped(self.nodes().filter(|(_, node)| !node.is_draining).count())
    }

    /// The number of vbuckets. `None` before the cluster is founded.
    #[must_use]
    pub fn vbucket_count(&self) -> Option<VBucketCount> {
        VBucketCount::new(u32::try_from(self.vbuckets.len()).ok()?)
    }

    /// The number of shards of every node. Vbucket `v` belongs to shard `v` modulo this number. `None` before the
    /// cluster is founded.
    #[must_use]
    pub fn shards(&self) -> Option<NonZeroU16> {
        self.shards
    }

    /// The registered nodes, by id ascending.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.entries().filter(|(_, node)| node.liveness != Liveness::Left)
    }

    /// The registered nodes and those that have left, by id ascending.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// The registered node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id).filter(|node| node.liveness != Liveness::Left)
    }

    /// The name that the operator gave a node. Empty when the node is not registered.
    #[must_use]
    pub fn name_of(&self, id: NodeId) -> &str {
        self.node(id).map_or("", |node| &node.name)
    }

    /// The vbuckets, ascending.
    pub fn vbuckets(&self) -> impl Iterator<Item = (VBucketId, &VBucket)> {
        (0..=u16::MAX).map(VBucketId).zip(&self.vbuckets)
    }

    /// The vbucket with this id.
    #[must_use]
    pub fn vbucket(&self, id: VBucketId) -> Option<&VBucket> {
        self.vbuckets.get(usize::from(id.0))
    }

    /// Whether `member` is the current process of a registered node.
    #[must_use]
    pub fn is_current(&self, member: Member) -> bool {
        self.node(member.node).is_some_and(|node| node.incarnation == member.incarnation)
    }

    /// Whether `member` is the current process of its node, and the node is [`Liveness::Alive`].
    #[must_use]
    pub fn is_alive(&self, member: Member) -> bool {
        self.alive(member.node) == Some(member)
    }

    /// The current process of a node. `None` unless the node is [`Liveness::Alive`].
    #[must_use]
    pub fn alive(&self, id: NodeId) -> Option<Member> {
        let node = self.node(id).filter(|node| node.liveness == Liveness::Alive)?;
        Some(Member { node: id, incarnation: node.incarnation })
    }

    /// The number of vbuckets that have the node as a replica or learner.
    #[must_use]
    pub fn copies_at(&self, node: NodeId) -> usize {
        self.vbuckets.iter().filter(|vb| vb.has_copy_at(node)).count()
    }

    /// Whether `member` is alive, and is in the ISR of every vbucket that has a replica on its node.
    #[must_use]
    pub fn is_caught_up(&self, member: Member) -> bool {
        let lacks = |vb: &VBucket| vb.replicas.contains(&member.node) && !vb.isr.contains(&member);
        self.is_alive(member) && !self.vbuckets.iter().any(lacks)
    }

    /// The number of vbuckets that have the node of `member` in their `target`, but do not have `member` in their ISR.
    #[must_use]
    pub fn missing_at(&self, member: Member) -> usize {
        self.vbuckets.iter().filter(|vb| vb.target.contains(member.node) && !vb.isr.contains(&member)).count()
    }

    /// Whether `member` is alive, and is in the ISR of every vbucket that its node should hold according to `target`.
    ///
    /// Returns false while no vbucket is assigned to the node. Otherwise a node that has just joined would count as
    /// settled before it gets any data. The exception is a cluster with more nodes than vbucket copies, where some
    /// nodes always stay empty.
    #[must_use]
    pub fn is_settled(&self, member: Member) -> bool {
        let copies: usize = self.vbuckets.iter().map(|vb| vb.target.0.len()).sum();
        let is_placed = self.vbuckets.iter().any(|vb| vb.target.contains(member.node));
        let is_spare = copies > 0 && copies < self.nodes().count();
        self.is_alive(member) && (is_placed || is_spare) && self.missing_at(member) == 0
    }
}

impl VBucket {
    /// Whether `node` is a replica or learner.
    #[must_use]
    pub fn has_copy_at(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.learners.contains(&node)
    }

    /// Whether the high watermark cannot move because too few copies are in sync.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.isr.len() < usize::from(self.min_isr)
    }

    /// Whether any process holds all committed messages, as a member of `isr` or `eligible`.
    ///
    /// `false` means that the vbucket has an empty log, which has had no leader yet. This is also the case after the
    /// loss of all copies, because the vbucket then starts a new log at once.
    #[must_use]
    pub fn has_holders(&self) -> bool {
        !self.isr.is_empty() || !self.eligible.is_empty()
    }
}

#[cfg(test)]
mod tests;

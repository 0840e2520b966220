//! Nodes that leave the cluster without a `Forget`.
//!
//! A long-dead node leaves when the cluster needs nothing of it. The nodes whose machines an operator has declared gone leave
//! with the [founding](super::refound) of the next generation.
//!
//! A node that has left is not registered: it gets no copy, lowers no feature level, and no founder awaits it. But its process may
//! only be cut off, and must not take itself for forgotten. So the map remembers the node as [`Liveness::Left`], and that process
//! registers again under its incarnation.
//!
//! **Invariant:** the version of such an entry is that of the departure. So it shows in which generation the node has left.

use broky_proto::id::{MapVersion, Member, NodeId};

use super::ClusterState;
use crate::command::{Command, Effect};
use crate::generation::GenerationId;
use crate::map::{ClusterMap, Liveness, Node};

/// The map remembers this many nodes that have left. An earlier one counts as forgotten.
pub(super) const DEPARTED_MAX: usize = 64;

impl ClusterMap {
    /// The nodes that have left, by id ascending.
    pub fn departed(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.entries().filter(|(_, node)| node.liveness == Liveness::Left)
    }

    /// The node of this name, whether it is registered or has left.
    #[must_use]
    pub fn known_as(&self, name: &str) -> Option<(NodeId, &Node)> {
        self.entries().find(|(_, node)| node.name == name)
    }

    /// Whether `member` is the last process of a node that has left.
    #[must_use]
    pub fn has_left(&self, member: Member) -> bool {
        self.departed().any(|(id, node)| id == member.node && node.incarnation == member.incarnation)
    }

    /// The version at which the node has left, if that was before the end of the generation `ancestor`.
    #[must_use]
    pub fn left_before_end_of(&self, ancestor: GenerationId, name: &str) -> Option<MapVersion> {
        let (_, node) = self.departed().find(|(_, node)| node.name == name)?;
        (node.version.0 < self.ancestry.end_of(ancestor)?.0).then_some(node.version)
    }

    /// Whether a process of this name and with the map `own` may follow this map's generation, although no founder has asked it.
    /// That holds when its own generation had replaced all its copies, and it has not returned since.
    #[must_use]
    pub fn has_released(&self, name: &str, own: &Self) -> bool {
        let is_listed = own.nodes().any(|(_, node)| node.name == name);
        self.left_before_end_of(own.ancestry.id(), name).is_some_and(|left| own.version <= left || !is_listed)
    }
}

impl ClusterState {
    /// The command by which the next dead node leaves. `votes` tells whether a node is a voter of the raft group.
    #[must_use]
    pub fn next_departure(&self, votes: impl Fn(NodeId) -> bool) -> Option<Command> {
        let mut members = self.map.nodes().map(|(id, node)| Member { node: id, incarnation: node.incarnation });
        members.find(|member| self.may_leave(*member) && !votes(member.node)).map(|member| Command::Leave { member })
    }

    /// A vbucket that lacks a copy could still use the node, or its saved file. So all vbuckets must be whole.
    fn may_leave(&self, member: Member) -> bool {
        let Some(node) = self.map.node(member.node).filter(|_| self.map.is_current(member)) else { return false };
        let keeps_goal = node.is_draining || self.staying().count() > usize::from(self.map.copies.replicas);
        node.liveness == Liveness::Evicted
            && keeps_goal
            && !self.map.vbuckets.iter().any(|it| it.has_copy_at(member.node) || it.target.contains(member.node))
            && self.map.missing_copies().all(|missing| missing == 0)
    }

    pub(super) fn leave(&mut self, member: Member) -> Effect {
        if !self.may_leave(member) {
            return Effect::Unchanged;
        }
        self.map.version = self.version();
        self.depart(member.node, self.version());
        Effect::Changed
    }

    /// Takes a node out of the cluster. If it holds copies, the caller must then end the lineages of their vbuckets.
    pub(super) fn depart(&mut self, id: NodeId, version: MapVersion) {
        if self.map.departed().count() >= DEPARTED_MAX
            && let Some((oldest, _)) = self.map.departed().min_by_key(|(_, node)| node.version)
        {
            self.map.nodes.remove(&oldest);
            self.boots.remove(&oldest);
        }
        if let Some(node) = self.map.nodes.get_mut(&id) {
            node.liveness = Liveness::Left;
            node.version = version;
        }
        self.map.vbuckets.iter_mut().for_each(|vbucket| vbucket.remove_places(id));
    }
}

//! Which nodes should be members of the raft group, and which of them should vote. This is a pure function of the
//! registered processes and the current members.
//!
//! The number of voters depends on the number of living nodes, because a dead voter would raise the majority without
//! ever voting:
//!
//! - At most five nodes vote.
//! - Of four living nodes, three vote.
//! - Two living nodes both vote. If only one voted, its death would lose every decision that it had committed alone.
//! - With two or four living nodes, a voter that has died keeps its vote. It may return, and keeping it does not raise
//!   the majority.
//!
//! When the living nodes have three zones or more, [`zones`](super::zones) chooses among them instead.
//!
//! A draining node does not vote. If it leads the raft group, another voter has to take over the lead first
//! ([`View::successors`]) before the voters change. When only two other nodes live and a further one is dead, the
//! draining node votes until its copies have moved. Two voters would not survive another death.
//!
//! [`View::next_change`] returns one change at a time, and computes it from the current state. So it makes no
//! difference which changes an earlier leader has finished.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::NodeId;
use broky_ring::majority::voter_count;
use broky_ring::map::{ClusterMap, Liveness};

use super::zones::spread;
use crate::raft::types::{Membership, Peer, RaftId};

/// The next change to the raft group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    /// Add these registered processes to the group, as learners.
    Add(BTreeMap<RaftId, Peer>),
    /// Update the address or name of these members.
    Update(BTreeMap<RaftId, Peer>),
    /// These members vote from now on, and no others.
    Vote(BTreeSet<RaftId>),
    /// Remove these members. They never return under these raft ids.
    Remove(BTreeSet<RaftId>),
}

/// The state from which the raft leader computes the next change of members or voters.
pub(crate) struct View<'a> {
    pub(crate) me: RaftId,
    /// Whether most voters cannot call this node.
    pub(crate) is_blocked: bool,
    pub(crate) map: &'a ClusterMap,
    /// The registered processes. All of them should be members of the group.
    pub(crate) wanted: &'a BTreeMap<RaftId, (NodeId, Peer)>,
    pub(crate) membership: &'a Membership,
    /// Members that have all or nearly all of the raft log.
    pub(crate) caught_up: &'a BTreeSet<RaftId>,
    /// Raft members that will never be registered under their raft id. Each one missed the deadline to register, lost
    /// its node name to a newer process, or was removed by `broky forget`.
    pub(crate) overdue: &'a BTreeSet<RaftId>,
}

/// Whether the raft group is as strong with the new process `me` as it should be. That holds when `me` votes, or when
/// enough other living nodes vote. No change of the voters may be under way, and no replaced process may vote.
pub(crate) fn has_its_vote(
    me: RaftId,
    map: &ClusterMap,
    wanted: &BTreeMap<RaftId, (NodeId, Peer)>,
    membership: &Membership,
) -> bool {
    let [voters] = membership.get_joint_config().as_slice() else { return false };
    let is_fit = |node| map.node(node).is_some_and(|node| node.liveness == Liveness::Alive && !node.is_draining);
    let fit: BTreeSet<RaftId> = wanted.iter().filter(|(_, (node, _))| is_fit(*node)).map(|(id, _)| *id).collect();
    let zones: Vec<_> = fit.iter().filter_map(|id| Some((*id, &map.node(wanted.get(id)?.0)?.zone))).collect();
    let needed = spread(&zones).map_or(voter_count(fit.len(), false), |voters| voters.len());
    voters.iter().all(|id| wanted.contains_key(id))
        && (voters.contains(&me) || voters.intersection(&fit).count() >= needed)
}

/// The state of a member of the raft group. The variants are in order of preference: the best voters are
/// [`Fitness::Fit`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    /// The process is registered and alive, and its node is not being drained.
    Fit,
    /// The process took part in the founding of the group, and has not registered yet.
    Pending,
    /// The process was declared dead. It may return.
    Dead,
    /// The node of the process is being drained.
    Leaving,
}

impl View<'_> {
    /// The next change that the raft group needs. `None` when the group is as it should be.
    pub(crate) fn next_change(&self) -> Option<Change> {
        let present: BTreeMap<RaftId, &Peer> = self.membership.nodes().map(|(id, peer)| (*id, peer)).collect();
        let peer = |(id, (_, peer)): (&RaftId, &(NodeId, Peer))| (*id, peer.clone());
        let missing: BTreeMap<_, _> =
            self.wanted.iter().filter(|(id, _)| !present.contains_key(id)).map(peer).collect();
        if !missing.is_empty() {
            return Some(Change::Add(missing));
        }
        let differs = |id: &RaftId, peer: &Peer| present.get(id).is_some_and(|present| *present != peer);
        let moved: BTreeMap<_, _> = self.wanted.iter().filter(|(id, (_, peer))| differs(id, peer)).map(peer).collect();
        if !moved.is_empty() {
            return Some(Change::Update(moved));
        }
        let voters = self.voters();
        let is_settled = self.membership.get_joint_config().len() == 1;
        if !(is_settled && voters == self.membership.voter_ids().collect()) {
            return Some(Change::Vote(voters));
        }
        // A leader that has removed itself makes openraft panic at its next change. So its successor removes it.
        let gone: BTreeSet<_> =
            present.keys().copied().filter(|id| self.is_gone(*id) && !voters.contains(id) && *id != self.me).collect();
        (!gone.is_empty()).then_some(Change::Remove(gone))
    }

    /// The voters that can replace this node as the raft leader. Empty unless this node is being drained, is set aside, or is blocked.
    pub(crate) fn successors(&self) -> BTreeSet<RaftId> {
        let is_successor = |id: &RaftId| *id != self.me && self.fitness(*id) == Fitness::Fit;
        let is_aside = self.map.aside().is_some_and(|aside| aside.node == self.node(self.me));
        // A successor could not tell a blocked node from one on a saturated link. So that node first fences itself.
        let has_fenced_itself = self.is_blocked && self.fitness(self.me) == Fitness::Dead;
        let must_resign = self.is_leaving() || is_aside || has_fenced_itself;
        self.membership.voter_ids().filter(|id| must_resign && is_successor(id)).collect()
    }

    /// Whether this node, which leads the raft group, is being drained.
    fn is_leaving(&self) -> bool {
        self.fitness(self.me) == Fitness::Leaving
    }

    /// The nodes that should vote. Never empty: the leader votes as long as it leads.
    fn voters(&self) -> BTreeSet<RaftId> {
        let current: BTreeSet<RaftId> = self.membership.voter_ids().filter(|id| !self.is_gone(*id)).collect();
        let has = |fitness: Fitness| current.iter().any(|id| self.fitness(*id) == fitness);
        let fit = self.wanted.keys().filter(|id| self.fitness(**id) == Fitness::Fit).count();
        // The founders of the raft group vote before they are registered. Count them as living nodes until they
        // register.
        let pending = current.iter().filter(|id| self.fitness(**id) == Fitness::Pending).count();
        let goal = voter_count(fit + pending, has(Fitness::Dead) || fit == 2 && self.drain_awaits_dead_node());
        let ready = |id: &RaftId| self.fitness(*id) == Fitness::Fit && self.caught_up.contains(id);
        let mut candidates: Vec<RaftId> = current.iter().copied().collect();
        candidates.extend(self.wanted.keys().copied().filter(|id| !current.contains(id) && ready(id)));
        // Prefer the raft leader unless it is being drained, then members with a better `Fitness`, then current voters.
        let is_staying_leader = |id: RaftId| id == self.me && !self.is_leaving();
        candidates
            .sort_by_key(|id| (!is_staying_leader(*id), self.fitness(*id), !current.contains(id), self.node(*id)));
        let living = candidates.iter().filter(|id| self.fitness(**id) == Fitness::Fit);
        let zones: Vec<_> = living.filter_map(|id| Some((*id, &self.map.node(self.node(*id))?.zone))).collect();
        let is_zoned = pending == 0 && self.fitness(self.me) == Fitness::Fit;
        let mut voters: BTreeSet<RaftId> = match spread(&zones).filter(|_| is_zoned) {
            Some(voters) => voters.into_iter().collect(),
            None => candidates.into_iter().take(goal).collect(),
        };
        if self.is_leaving() || voters.is_empty() {
            voters.insert(self.me);
        }
        voters
    }

    /// Whether a draining voter still has copies, while another node is dead. That node may return and take the vote.
    fn drain_awaits_dead_node(&self) -> bool {
        let has_copies = |id| self.map.vbuckets().any(|(_, vbucket)| vbucket.has_copy_at(self.node(id)));
        self.wanted.keys().any(|id| self.fitness(*id) == Fitness::Dead)
            && self.membership.voter_ids().any(|id| self.fitness(id) == Fitness::Leaving && has_copies(id))
    }

    fn node(&self, id: RaftId) -> NodeId {
        self.wanted.get(&id).map_or(NodeId(u32::MAX), |(node, _)| *node)
    }

    fn fitness(&self, id: RaftId) -> Fitness {
        let Some((node, _)) = self.wanted.get(&id) else { return Fitness::Pending };
        match self.map.node(*node) {
            Some(node) if node.is_draining => Fitness::Leaving,
            Some(node) if node.liveness == Liveness::Alive => Fitness::Fit,
            Some(_) | None => Fitness::Dead,
        }
    }

    /// Whether no process will use this raft id again. Its process missed the deadline to register, lost its node name
    /// to a newer process, or was removed by `broky forget`.
    fn is_gone(&self, id: RaftId) -> bool {
        if self.wanted.contains_key(&id) {
            return false;
        }
        let name = self.membership.get_node(&id).map(|peer| peer.name.as_str());
        let is_replaced = self.wanted.values().any(|(_, peer)| Some(peer.name.as_str()) == name);
        is_replaced || self.overdue.contains(&id)
    }
}

#[cfg(test)]
#[path = "voters_tests.rs"]
mod tests;

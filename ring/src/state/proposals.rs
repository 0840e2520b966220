//! Computes the commands with which the controller (the raft leader) rebalances the cluster.
//!
//! First the controller sets each vbucket's *target*, the nodes that should hold it. Then it proposes steps that bring
//! the vbuckets closer to their targets, waits until these are applied, and repeats this. Vbuckets with the fewest
//! copies in sync come first. When every vbucket is at its target, there is no further command.
//!
//! No plan is stored: each step follows from the difference between a vbucket's target and its replicas. So a new
//! controller continues where the previous one stopped. An outdated proposal does no harm, because the state checks
//! each step again when it applies the step.

use std::collections::BTreeSet;

use broky_proto::id::{NodeId, VBucketCount, VBucketId};

use super::ClusterState;
use super::election::Tally;
use crate::command::{BATCH_MAX, Command, Step};
use crate::lineage::first_lineage;
use crate::map::VBucket;
use crate::member::Member;
use crate::placement::{Candidate, Placement, placement};

/// How many moves may run at the same time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MoveLimits {
    /// The most vbuckets that the whole cluster copies at the same time. Default 4,096. It bounds the size of a change
    /// of the map.
    ///
    /// This number does not pace the copies: each leader paces them by bytes. A leader scans its blocks once for all
    /// vbuckets that it copies to a node, so starting them together takes the least work.
    pub learners: usize,
    /// The most vbuckets that one proposal gives a new leader. Default 32. With a higher value, more pushes wait for a
    /// new leader at the same time.
    pub transfers: usize,
}

impl Default for MoveLimits {
    fn default() -> Self {
        Self::for_vbuckets(VBucketCount::DEFAULT.len())
    }
}

impl MoveLimits {
    /// The limits for a cluster with `count` vbuckets. One proposal gives at most a 32nd of them a new leader.
    #[must_use]
    pub fn for_vbuckets(count: usize) -> Self {
        Self { learners: BATCH_MAX, transfers: (count / 32).max(1) }
    }
}

impl ClusterState {
    /// The next commands that move replicas and leaders towards the wanted placement. Empty when the cluster has
    /// reached that placement, or when `limits` allows no further step. Call this again after the commands are applied.
    #[must_use]
    pub fn next_moves(&self, limits: MoveLimits) -> Vec<Command> {
        self.next_moves_around(limits, &BTreeSet::new())
    }

    /// As [`Self::next_moves`], but vbuckets in `unsettled` keep their leader, unless that leader is draining or must
    /// give up its replica. Pass the vbuckets that have just changed their leader.
    ///
    /// This prevents a loop. A preferred leader resigns when it cannot reach its followers, but it stays in the ISR
    /// until its successor removes it. In that time, rebalancing would give it the leadership back, and it would resign
    /// again. No push would ever commit.
    #[must_use]
    pub fn next_moves_around(&self, limits: MoveLimits, unsettled: &BTreeSet<VBucketId>) -> Vec<Command> {
        let targets = self.next_targets();
        if !targets.is_empty() {
            return targets.chunks(BATCH_MAX).map(|targets| Command::Reassign { targets: targets.to_vec() }).collect();
        }
        let steps = self.next_steps(limits, unsettled, &self.unreleased());
        if steps.is_empty() { Vec::new() } else { vec![Command::Move { steps }] }
    }

    /// Computes the placement for the current nodes. Returns the vbuckets whose wanted nodes (`target`) change.
    fn next_targets(&self) -> Vec<(VBucketId, Placement)> {
        let Some(vbuckets) = self.map.vbucket_count() else { return Vec::new() };
        let is_placed = self.map.vbuckets.iter().any(|vbucket| !vbucket.target.0.is_empty());
        if !is_placed && self.map.nodes.len() < usize::from(self.expect) {
            return Vec::new();
        }
        let candidates = self.candidates();
        if candidates.is_empty() {
            return Vec::new();
        }
        let before: Vec<Placement> = self.map.vbuckets.iter().map(|vbucket| vbucket.target.clone()).collect();
        let after = placement(&candidates, vbuckets, self.map.copies.replicas, &before);
        vbuckets
            .iter()
            .zip(after)
            .zip(before)
            .filter(|((_, after), before)| after != before)
            .map(|(new, _)| new)
            .filter(|(id, target)| !self.would_abandon_copy(*id, target))
            .collect()
    }

    /// Whether a new target would remove a replica that may have the best copy. A vbucket whose new lineage has no leader
    /// yet takes its target as its replicas at once. So it keeps its target until a replica returns, or all are forgotten.
    fn would_abandon_copy(&self, id: VBucketId, target: &Placement) -> bool {
        let Some(vbucket) = self.map.vbucket(id) else { return false };
        let awaits_leader = vbucket.lineage != first_lineage(self.map.cluster) && !vbucket.has_holders();
        awaits_leader && !vbucket.replicas.iter().all(|node| target.contains(*node))
    }

    /// The nodes over which placement spreads the copies.
    ///
    /// A dead node normally keeps its copies until it is evicted, so that a restart moves no data. But a living node
    /// without copies needs data anyway. Dead nodes are then left out, so that this node restores the missing copies.
    /// They stay out until they return, unless the other nodes are too few.
    fn candidates(&self) -> Vec<Candidate> {
        let placed: BTreeSet<NodeId> = self.map.vbuckets.iter().flat_map(|it| it.target.0.iter().copied()).collect();
        let mut candidates: Vec<Candidate> = self
            .map
            .nodes()
            .filter(|(id, _)| self.is_placeable(*id))
            .map(|(id, node)| Candidate { node: id, zone: node.zone.clone(), is_open: self.map.alive(id).is_some() })
            .collect();
        let has_newcomer = candidates.iter().any(|it| it.is_open && !placed.contains(&it.node));
        let dead = candidates.iter().filter(|it| !it.is_open).map(|it| it.node);
        let mut left_out: Vec<NodeId> = dead.filter(|node| has_newcomer || !placed.contains(node)).collect();
        left_out.sort_by_key(|node| placed.contains(node));
        left_out.truncate(candidates.len().saturating_sub(self.map.copies.replicas.into()));
        candidates.retain(|it| !left_out.contains(&it.node));
        candidates
    }

    fn next_steps(
        &self,
        limits: MoveLimits,
        unsettled: &BTreeSet<VBucketId>,
        unreleased: &BTreeSet<VBucketId>,
    ) -> Vec<Step> {
        let mut budget = self.budget(limits);
        let tally = Tally::of(self);
        let mut vbuckets: Vec<(VBucketId, &VBucket)> = self.map.vbuckets().collect();
        vbuckets.sort_by_key(|(_, vbucket)| vbucket.isr.len());
        vbuckets
            .into_iter()
            .filter_map(|(id, vbucket)| {
                let step = self.next_step((id, unsettled.contains(&id)), vbucket, &tally, &mut budget)?;
                let drops_replica = matches!(step, Step::Drop { node, .. } if vbucket.replicas.contains(&node));
                (!drops_replica || !unreleased.contains(&id)).then_some(step)
            })
            .take(BATCH_MAX)
            .collect()
    }

    /// The moves that may still start.
    fn budget(&self, limits: MoveLimits) -> MoveLimits {
        // A new replica (a learner) on a dead node copies nothing, so it does not count towards `limits`.
        let learners = self.map.vbuckets.iter().flat_map(|vbucket| &vbucket.learners);
        let running = learners.filter(|node| self.map.alive(**node).is_some()).count();
        MoveLimits { learners: limits.learners.saturating_sub(running), ..limits }
    }

    /// The next step of a vbucket's reassignment. `None` when none is needed, or too many moves are running.
    fn next_step(
        &self,
        (id, is_unsettled): (VBucketId, bool),
        vbucket: &VBucket,
        tally: &Tally,
        budget: &mut MoveLimits,
    ) -> Option<Step> {
        let leader = vbucket.leader?;
        let stale = vbucket.learners.iter().copied().find(|node| !vbucket.target.contains(*node));
        if let Some(node) = stale {
            return Some(Step::Drop { vbucket: id, node });
        }
        // After a loss, the lead moves to the best copy, which may be no target. It needs a moment to open the lineage.
        let has_had_loss = vbucket.lineage != first_lineage(self.map.cluster);
        let may_recover = is_unsettled && has_had_loss;
        let may_stay = may_recover || !self.is_draining(leader.node) && vbucket.target.contains(leader.node);
        if !(is_unsettled && may_stay)
            && let Some(to) = self.better_leader(vbucket, leader, tally)
            && take_one(&mut budget.transfers)
        {
            return Some(Step::TransferLeadership { vbucket: id, to });
        }
        let can = |step: &Step| self.check_step(vbucket, *step).is_ok();
        if !vbucket.learners.iter().any(|node| self.map.alive(*node).is_some()) {
            let mut missing = vbucket.target.0.iter().map(|node| Step::AddLearner { vbucket: id, node: *node });
            if let Some(step) = missing.find(can) {
                return take_one(&mut budget.learners).then_some(step);
            }
        }
        // Drop old copies only when all live nodes that should hold the vbucket are in the ISR.
        let has_it = |node: &NodeId| self.map.alive(*node).is_none_or(|member| vbucket.isr.contains(&member));
        let obsolete = vbucket.replicas.iter().copied().filter(|node| !self.is_substitute(vbucket, *node));
        let mut drops = obsolete.map(|node| Step::Drop { vbucket: id, node });
        if vbucket.target.0.iter().all(has_it) { drops.find(can) } else { None }
    }

    /// Whether the vbucket needs the in-sync copy of `node`, because a node of its target is dead. A draining node gives
    /// up its copy nevertheless.
    fn is_substitute(&self, vbucket: &VBucket, node: NodeId) -> bool {
        let is_in_sync = vbucket.isr.iter().any(|member| member.node == node);
        is_in_sync && vbucket.isr.len() <= vbucket.target.0.len() && !self.is_draining(node)
    }

    /// The node that should take over from `leader`. `None` when `leader` should stay.
    ///
    /// The first choice is the preferred leader, if it is in sync. Another in-sync replica takes over only if `leader`
    /// is draining, is set aside, or must give up its copy.
    fn better_leader(&self, vbucket: &VBucket, leader: Member, tally: &Tally) -> Option<NodeId> {
        let can_lead = |node: &NodeId| {
            let step = Step::TransferLeadership { vbucket: VBucketId::default(), to: *node };
            *node != leader.node && self.check_step(vbucket, step).is_ok()
        };
        let is_aside = |node: NodeId| self.map.aside().is_some_and(|aside| aside.node == node);
        if vbucket.target.leader() == Some(leader.node) && !is_aside(leader.node) {
            return None;
        }
        if let Some(preferred) = vbucket.target.leader().filter(|node| can_lead(node) && !is_aside(*node)) {
            return Some(preferred);
        }
        let is_staying = !self.is_draining(leader.node);
        if is_staying && vbucket.target.contains(leader.node) && !is_aside(leader.node) {
            return None;
        }
        let rank = |node: &NodeId| (is_aside(*node), tally.leads(*node));
        let least = |nodes: &[NodeId]| nodes.iter().copied().filter(can_lead).min_by_key(rank);
        least(&vbucket.target.0).or_else(|| if is_staying { None } else { least(&vbucket.replicas) })
    }
}

/// Takes one from a number of remaining moves. Returns false when none is left.
fn take_one(left: &mut usize) -> bool {
    left.checked_sub(1).map(|rest| *left = rest).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_with_few_vbuckets_change_fewer_leaders_at_a_time() {
        let limits = [1, 64, 512, 1024, 32_768].map(MoveLimits::for_vbuckets);
        assert_eq!(limits.map(|it| it.transfers), [1, 2, 16, 32, 1024]);
    }
}

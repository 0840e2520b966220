//! Elects the leader of a vbucket, and starts a new, empty log when all its committed messages are lost.
//!
//! Only a *holder* can be elected: a process that holds all committed messages. Every member of the ISR is a holder. A
//! process that left the ISR remains one while the ISR stays below `min_isr`, because no further message commits
//! (KIP-966). When all holders are fenced (declared dead), the vbucket waits without a leader, because one of them may
//! only be paused.
//!
//! Messages are kept only in memory. So they are lost when the nodes of all holders have restarted or were removed from
//! the cluster. The vbucket then begins a new log (a *lineage*), above all offsets of the old one. The live replicas
//! form its first ISR. Their shards then look for the best copy that is left of the old log.
//!
//! **Invariant:** a vbucket has a leader whenever a process that may lead it is alive.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, NodeId};
use broky_proto::planted::Bug;

use super::ClusterState;
use crate::lineage::LINEAGE_END;
use crate::map::VBucket;
use crate::member::Member;

/// Cluster-wide inputs of elections, computed once per entry of the raft log.
/// - `leads` is the number of vbuckets that each node leads. Elections use it to spread a dead leader's vbuckets over
///   the other nodes.
/// - `min_isr` is the configured value, capped at the number of nodes.
pub(super) struct Tally {
    leads: BTreeMap<NodeId, usize>,
    min_isr: u8,
}

impl Tally {
    pub(super) fn of(state: &ClusterState) -> Self {
        let mut tally = Self { leads: BTreeMap::new(), min_isr: state.goal().min_isr };
        state.map.vbuckets.iter().for_each(|vbucket| tally.replace(None, vbucket.leader));
        tally
    }

    pub(super) fn replace(&mut self, before: Option<Member>, after: Option<Member>) {
        if let Some(leads) = before.and_then(|leader| self.leads.get_mut(&leader.node)) {
            *leads = leads.saturating_sub(1);
        }
        if let Some(leader) = after {
            *self.leads.entry(leader.node).or_default() += 1;
        }
    }

    pub(super) fn leads(&self, node: NodeId) -> usize {
        self.leads.get(&node).copied().unwrap_or_default()
    }
}

impl ClusterState {
    /// Restores all invariants of a changed vbucket. `before` is the vbucket before the change.
    pub(super) fn settle(&self, before: &VBucket, vbucket: &mut VBucket, tally: &Tally) {
        vbucket.order();
        // When a drain, a removal or a new setting lowers the cluster's `min_isr`, the vbucket follows at once. The
        // death of a node does not lower it.
        //
        // When the cluster's `min_isr` is higher, the end of this function raises the vbucket's value, but only up to
        // the ISR's size. Otherwise a growing cluster would reject pushes until its new replicas have caught up.
        vbucket.min_isr = vbucket.min_isr.min(tally.min_isr);
        if before.has_holders() && !vbucket.has_holders() {
            vbucket.begin_lineage();
        }
        if !vbucket.has_holders() && (vbucket.replicas.is_empty() || self.is_any_alive(&vbucket.target.0)) {
            // The vbucket has no messages to copy, so the target nodes become its replicas at once.
            vbucket.replicas.clone_from(&vbucket.target.0);
            vbucket.learners.clear();
        }
        if vbucket.leader.is_some_and(|leader| !vbucket.isr.contains(&leader)) {
            vbucket.leader = None;
        }
        if vbucket.leader.is_none() {
            self.elect(vbucket, tally);
        }
        if !vbucket.is_frozen() {
            vbucket.eligible.clear();
        }
        let in_sync = u8::try_from(vbucket.isr.len()).unwrap_or(u8::MAX);
        vbucket.min_isr = vbucket.min_isr.max(tally.min_isr.min(in_sync));
    }

    /// The process that should lead next: a member of the ISR if one is alive, else a process outside the ISR that
    /// holds all committed messages (`eligible`). Never returns the process `but`.
    pub(super) fn successor(&self, vbucket: &VBucket, but: Option<Member>, tally: &Tally) -> Option<Member> {
        let alive = |members: &[Member]| -> Vec<Member> {
            members.iter().copied().filter(|member| Some(*member) != but && self.map.is_alive(*member)).collect()
        };
        self.best(vbucket, &alive(&vbucket.isr), tally).or_else(|| self.best(vbucket, &alive(&vbucket.eligible), tally))
    }

    fn elect(&self, vbucket: &mut VBucket, tally: &Tally) {
        if vbucket.has_holders() {
            if let Some(leader) = self.successor(vbucket, None, tally) {
                vbucket.install(leader);
            } else if Bug::ElectUnclean.is_planted()
                && let Some(leader) = self.best(vbucket, &self.openers(vbucket), tally)
            {
                // A deliberate bug that tests the simulator: an unclean election of any live replica.
                vbucket.install(leader);
            }
        } else if vbucket.lineage < vbucket.lineage_end {
            let empty = self.openers(vbucket);
            if let Some(leader) = self.best(vbucket, &empty, tally) {
                let replicas = u8::try_from(vbucket.replicas.len()).unwrap_or(u8::MAX);
                vbucket.min_isr = vbucket.min_isr.max(tally.min_isr.min(replicas)).max(1);
                vbucket.isr = empty;
                vbucket.leader = Some(leader);
            }
        }
    }

    fn is_any_alive(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().any(|node| self.map.alive(*node).is_some())
    }

    /// The first ISR of a vbucket that starts a new, empty log: all live replicas. Replicas on draining nodes are used
    /// only if no other replica is alive.
    fn openers(&self, vbucket: &VBucket) -> Vec<Member> {
        let mut alive: Vec<Member> = vbucket.replicas.iter().filter_map(|node| self.map.alive(*node)).collect();
        alive.sort_unstable();
        let staying: Vec<Member> = alive.iter().copied().filter(|member| !self.is_draining(member.node)).collect();
        if staying.is_empty() { alive } else { staying }
    }

    /// Chooses the best leader among `candidates`. The criteria, in order:
    /// 1. The candidate's node is not draining.
    /// 2. The candidate is not set aside.
    /// 3. The node is the vbucket's preferred leader.
    /// 4. The node leads the fewest vbuckets.
    /// 5. The node comes first in the list of replicas.
    fn best(&self, vbucket: &VBucket, candidates: &[Member], tally: &Tally) -> Option<Member> {
        let rank = |member: &Member| {
            let is_preferred = vbucket.target.leader() == Some(member.node);
            let place = vbucket.replicas.iter().position(|node| *node == member.node);
            let is_aside = self.map.aside() == Some(*member);
            (self.is_draining(member.node), is_aside, !is_preferred, tally.leads(member.node), place, member.node)
        };
        candidates.iter().copied().min_by_key(rank)
    }

    pub(super) fn is_draining(&self, node: NodeId) -> bool {
        self.map.node(node).is_some_and(|node| node.is_draining)
    }
}

impl VBucket {
    /// Removes members from the ISR. If fewer than `min_isr` remain, the leader cannot commit. The removed members then
    /// still hold all committed messages, and stay eligible as leaders.
    pub(super) fn shrink(&mut self, leaves: impl Fn(&Member) -> bool) {
        let (left, stay) = self.isr.iter().partition(|member| leaves(member));
        self.isr = stay;
        self.keep_eligible(left);
    }

    /// If the ISR is below `min_isr`, keeps the processes in `left`, which have just left the ISR, eligible as leaders.
    /// Electing one of them loses no committed message, because the leader commits no further message while the ISR is
    /// that small.
    pub(super) fn keep_eligible(&mut self, left: Vec<Member>) {
        if self.is_frozen() {
            self.eligible.extend(left);
            self.eligible.sort_unstable();
            self.eligible.dedup();
        }
    }

    /// Removes a node's processes from the ISR and from `eligible`. If the node was the leader, the vbucket now has no
    /// leader.
    pub(super) fn strip(&mut self, node: NodeId) {
        self.isr.retain(|member| member.node != node);
        self.eligible.retain(|member| member.node != node);
        self.leader = self.leader.filter(|leader| leader.node != node);
    }

    /// Removes a node from the replicas, the learners and the target.
    pub(super) fn remove_places(&mut self, node: NodeId) {
        for nodes in [&mut self.replicas, &mut self.learners, &mut self.target.0] {
            nodes.retain(|other| *other != node);
        }
    }

    /// Makes `leader` the vbucket's leader. The process must hold all committed messages.
    ///
    /// A leader from outside the ISR starts as the only ISR member, because it must first compare the other logs with
    /// its own. If the ISR is then below `min_isr`, the leader cannot commit, and the former ISR members stay eligible
    /// as leaders.
    pub(super) fn install(&mut self, leader: Member) {
        if !self.isr.contains(&leader) {
            let left = std::mem::replace(&mut self.isr, vec![leader]);
            self.eligible.retain(|member| *member != leader);
            self.keep_eligible(left);
        }
        self.leader = Some(leader);
    }

    /// Starts a new, empty log (a lineage) at the vbucket's first unreserved offset. Call this when all copies of the
    /// old log are lost. When all offsets are used up, the vbucket stays without a leader.
    pub(super) fn begin_lineage(&mut self) {
        self.lineage = self.lineage_end;
        self.lineage_end = Lineage((self.lineage_end.0 + 1).min(LINEAGE_END.0));
        self.leader = None;
    }

    /// Sorts the replicas as in `target`, the wanted placement. Replicas that `target` does not list come last.
    fn order(&mut self) {
        let target = &self.target.0;
        self.replicas.sort_by_key(|node| target.iter().position(|other| other == node).unwrap_or(target.len()));
    }
}

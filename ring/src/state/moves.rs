//! The steps that move a copy of a vbucket to another node:
//! 1. Add the new node as a *learner*, which copies the messages but does not count as a replica yet.
//! 2. When the learner has caught up, the vbucket's leader adds it to the ISR (`AlterIsr`).
//! 3. Transfer the leadership, if necessary.
//! 4. Drop the old copy.
//!
//! Each step is a separate entry in the raft log, and the vbucket can stay in the resulting state for any time. So an
//! interrupted move does no harm. The proposer of a step may have seen an older state, so each step is checked again
//! when it is applied.

use broky_proto::id::NodeId;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use super::election::Tally;
use crate::command::{Effect, Step};
use crate::map::VBucket;

/// Why a step of a vbucket's reassignment was rejected. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum MoveRefusal {
    /// The vbucket does not exist. Do not retry.
    #[error("no such vbucket")]
    UnknownVBucket,
    /// The same command has already changed the vbucket. Propose the next step in another command.
    #[error("one step per entry")]
    OneStepPerEntry,
    /// The node is not in the vbucket's target placement ([`VBucket::target`]). Do not retry: the target has changed.
    #[error("not a target")]
    NotTarget,
    /// The node is in the vbucket's target placement ([`VBucket::target`]), so its copy must stay. Do not retry.
    #[error("a target")]
    Target,
    /// The node already holds a copy. Do not retry.
    #[error("holds a copy")]
    HasCopy,
    /// The node holds no copy. Do not retry.
    #[error("holds no copy")]
    NoCopy,
    /// The node is dead, draining or unknown. Retry when the node is registered, alive and not draining.
    #[error("takes no part")]
    Unfit,
    /// The node is not in the ISR. Retry when the node has joined it.
    #[error("not in sync")]
    NotInSync,
    /// The node leads the vbucket. Transfer leadership first.
    #[error("leads")]
    Leads,
    /// Without this copy, too few copies would remain. Retry when the vbucket has more replicas and a larger ISR.
    #[error("holds committed messages that too few others hold")]
    Needed,
}

impl ClusterState {
    pub(super) fn take_step(&mut self, tally: &mut Tally, step: Step) -> Result<Effect, MoveRefusal> {
        let id = step.vbucket();
        let vbucket = self.map.vbucket(id).ok_or(MoveRefusal::UnknownVBucket)?;
        if vbucket.version == self.version() {
            return Err(MoveRefusal::OneStepPerEntry);
        }
        self.check_step(vbucket, step)?;
        let leader = match step {
            Step::TransferLeadership { to, .. } => self.map.alive(to),
            Step::AddLearner { .. } | Step::Drop { .. } => None,
        };
        Ok(self.edit(id, tally, |vbucket| match step {
            Step::AddLearner { node, .. } => vbucket.learners.push(node),
            Step::TransferLeadership { .. } => vbucket.leader = leader.or(vbucket.leader),
            Step::Drop { node, .. } => {
                vbucket.learners.retain(|other| *other != node);
                vbucket.replicas.retain(|other| *other != node);
                vbucket.isr.retain(|member| member.node != node);
            }
        }))
    }

    /// Whether the vbucket can take this step of a move now.
    pub(super) fn check_step(&self, vbucket: &VBucket, step: Step) -> Result<(), MoveRefusal> {
        match step {
            Step::AddLearner { node, .. } => self.check_learner(vbucket, node),
            Step::TransferLeadership { to, .. } => self.check_transfer(vbucket, to),
            Step::Drop { node, .. } => self.check_drop(vbucket, node),
        }
    }

    fn check_learner(&self, vbucket: &VBucket, node: NodeId) -> Result<(), MoveRefusal> {
        if !vbucket.target.contains(node) {
            return Err(MoveRefusal::NotTarget);
        }
        if vbucket.has_copy_at(node) {
            return Err(MoveRefusal::HasCopy);
        }
        if self.map.alive(node).is_none() || self.is_draining(node) {
            return Err(MoveRefusal::Unfit);
        }
        Ok(())
    }

    fn check_transfer(&self, vbucket: &VBucket, to: NodeId) -> Result<(), MoveRefusal> {
        if self.map.alive(to).is_none() || self.is_draining(to) {
            return Err(MoveRefusal::Unfit);
        }
        if !vbucket.isr.iter().any(|member| member.node == to) {
            return Err(MoveRefusal::NotInSync);
        }
        Ok(())
    }

    fn check_drop(&self, vbucket: &VBucket, node: NodeId) -> Result<(), MoveRefusal> {
        if vbucket.target.contains(node) {
            return Err(MoveRefusal::Target);
        }
        if vbucket.learners.contains(&node) {
            return Ok(());
        }
        if !vbucket.replicas.contains(&node) {
            return Err(MoveRefusal::NoCopy);
        }
        if vbucket.leader.is_some_and(|leader| leader.node == node) {
            return Err(MoveRefusal::Leads);
        }
        let is_in_sync = vbucket.isr.iter().any(|member| member.node == node);
        let too_few_in_sync = is_in_sync && vbucket.isr.len() <= usize::from(vbucket.min_isr);
        // Keep a replica until it has a replacement, even if its node is dead. The exception is a draining node,
        // because an operator accepts fewer copies by starting a drain.
        let too_few = !self.is_draining(node) && vbucket.replicas.len() <= usize::from(self.goal().replicas);
        if too_few_in_sync || too_few || vbucket.eligible.iter().any(|member| member.node == node) {
            return Err(MoveRefusal::Needed);
        }
        Ok(())
    }
}

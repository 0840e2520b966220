//! ISR changes: compare-and-swap by the leader.
//!
//! A vbucket's leader sees which followers keep up, and proposes a new ISR through raft. The cluster accepts a change
//! only from the leader of the current epoch, and only if it names the current ISR version. All members of the proposed
//! ISR must be the current processes of their nodes, and must not be fenced (KIP-841, KIP-903). So when a follower
//! restarts while the leader proposes to add it, the change is rejected.
//!
//! Each ISR version allows only one proposal, because the version rises even when the proposed ISR is rejected. A
//! learner becomes a replica when it enters the ISR, so an incomplete copy never counts as a replica.
//!
//! Committed messages are safe only if leaders also follow two rules:
//! - The high watermark waits for all members of the ISR in the cluster map, *and* for all members of undecided
//!   proposals.
//! - The high watermark does not move while the ISR in the cluster map has fewer than `min_isr` members.

use broky_proto::id::{Epoch, Incarnation, IsrVersion, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use super::election::Tally;
use crate::command::IsrChange;
use crate::map::{Liveness, VBucket};
use crate::member::Member;

/// Why an ISR was not changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum IsrRefusal {
    /// The vbucket does not exist. Do not retry.
    #[error("no such vbucket")]
    UnknownVBucket,
    /// The proposer does not lead the vbucket in this epoch. Stop leading; the map names the leader.
    #[error("not the leader in this epoch; it is {epoch}")]
    NotLeader {
        /// The current leader.
        leader: Option<Member>,
        /// The current epoch.
        epoch: Epoch,
    },
    /// The ISR has changed since the version that the proposal names. Propose the change again, based on the current
    /// version.
    #[error("the isr is at version {current}")]
    StaleVersion {
        /// The current ISR version.
        current: IsrVersion,
    },
    /// The proposed ISR lacks the leader. This is a bug of the proposer.
    #[error("the isr must contain its leader")]
    WithoutLeader,
    /// The proposed ISR names a node twice. This is a bug of the proposer.
    #[error("node {node} is named twice")]
    Duplicate {
        /// The node that is named twice.
        node: NodeId,
    },
    /// The proposed ISR names a node that is neither replica nor learner. Propose the change without it.
    #[error("node {node} holds no copy")]
    NoCopy {
        /// The node without a copy.
        node: NodeId,
    },
    /// The proposed ISR names a process that is not allowed in an ISR. Propose the change without that process.
    #[error("{member} may not be in sync: {reason}")]
    Ineligible {
        /// The process that is not allowed in the ISR.
        member: Member,
        /// Why the process is not allowed in the ISR.
        reason: Ineligible,
    },
}

/// Why a process is not allowed in an ISR.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum Ineligible {
    /// The process's node is not registered.
    #[error("not registered")]
    Unregistered,
    /// The node has restarted and registered a new process, but the proposal still names the old one.
    #[error("its incarnation is {current}")]
    Replaced {
        /// The current incarnation of the node.
        current: Incarnation,
    },
    /// The cluster has declared the process dead.
    #[error("fenced")]
    Fenced,
    /// The node is draining, and was not in the ISR before.
    #[error("draining")]
    Draining,
}

impl IsrRefusal {
    /// Whether this rejection raises the ISR version, although the ISR stays the same.
    ///
    /// The leader may send a proposal twice. If the version stayed, the cluster could reject the proposal and later
    /// accept its duplicate. With the new version, the duplicate fails as `StaleVersion`. So the leader can rely on the
    /// rejection being final.
    fn uses_up_version(&self) -> bool {
        match self {
            Self::UnknownVBucket | Self::NotLeader { .. } | Self::StaleVersion { .. } => false,
            Self::WithoutLeader | Self::Duplicate { .. } | Self::NoCopy { .. } | Self::Ineligible { .. } => true,
        }
    }
}

impl ClusterState {
    pub(super) fn alter_isr(
        &mut self,
        tally: &mut Tally,
        leader: Member,
        change: IsrChange,
    ) -> Result<IsrVersion, IsrRefusal> {
        let id = change.vbucket;
        match self.check_isr(leader, change) {
            Ok(isr) => {
                if let Some(vbucket) = self.map.vbucket(id).filter(|vbucket| vbucket.isr == isr) {
                    self.releases.note(id, vbucket.lineage);
                }
                self.edit(id, tally, |vbucket| vbucket.set_isr(isr))
            }
            Err(refusal) => {
                if refusal.uses_up_version() {
                    let version = IsrVersion(self.applied.0);
                    self.edit(id, tally, |vbucket| vbucket.isr_version = version);
                }
                return Err(refusal);
            }
        };
        self.map.vbucket(id).map(|vbucket| vbucket.isr_version).ok_or(IsrRefusal::UnknownVBucket)
    }

    /// The proposed ISR, sorted. An error when it is not acceptable.
    fn check_isr(&self, leader: Member, change: IsrChange) -> Result<Vec<Member>, IsrRefusal> {
        let vbucket = self.map.vbucket(change.vbucket).ok_or(IsrRefusal::UnknownVBucket)?;
        if vbucket.leader != Some(leader) || vbucket.epoch != change.epoch {
            return Err(IsrRefusal::NotLeader { leader: vbucket.leader, epoch: vbucket.epoch });
        }
        if vbucket.isr_version != change.expected {
            return Err(IsrRefusal::StaleVersion { current: vbucket.isr_version });
        }
        let mut isr = change.isr;
        isr.sort_unstable();
        if !isr.contains(&leader) {
            return Err(IsrRefusal::WithoutLeader);
        }
        let twice = |pair: &[Member]| match pair {
            [one, other] if one.node == other.node => Some(one.node),
            _ => None,
        };
        if let Some(node) = isr.windows(2).find_map(twice) {
            return Err(IsrRefusal::Duplicate { node });
        }
        for member in isr.iter().copied() {
            if !vbucket.has_copy_at(member.node) {
                return Err(IsrRefusal::NoCopy { node: member.node });
            }
            self.check_member(member, vbucket).map_err(|reason| IsrRefusal::Ineligible { member, reason })?;
        }
        Ok(isr)
    }

    fn check_member(&self, member: Member, vbucket: &VBucket) -> Result<(), Ineligible> {
        let node = self.map.node(member.node).ok_or(Ineligible::Unregistered)?;
        if node.incarnation != member.incarnation {
            return Err(Ineligible::Replaced { current: node.incarnation });
        }
        match node.liveness {
            Liveness::Fenced | Liveness::Evicted | Liveness::Left => Err(Ineligible::Fenced),
            // A draining node may stay in the ISR until other nodes have replaced it. It may not join an ISR, because
            // its replica will be dropped.
            Liveness::Alive if node.is_draining && !vbucket.isr.contains(&member) => Err(Ineligible::Draining),
            Liveness::Alive => Ok(()),
        }
    }
}

impl VBucket {
    fn set_isr(&mut self, isr: Vec<Member>) {
        for member in &isr {
            if let Some(at) = self.learners.iter().position(|node| *node == member.node) {
                self.replicas.push(self.learners.remove(at));
            }
        }
        let before = std::mem::replace(&mut self.isr, isr);
        let left = before.into_iter().filter(|member| !self.isr.contains(member)).collect();
        self.eligible.retain(|member| !self.isr.contains(member));
        self.keep_eligible(left);
    }
}

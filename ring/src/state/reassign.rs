//! Sets the *target* of a vbucket: the nodes that should hold its copies.
//!
//! Only the raft leader runs the placement algorithm, and its command lists the resulting targets. So all nodes store
//! the same targets, even if their broky versions have different algorithms.
//!
//! A new target alone moves no copy: the raft leader proposes the moves one by one. Only a vbucket without any data
//! takes its new replicas at once (see `election`). A new cluster gets its first replicas in this way.

use broky_proto::id::{NodeId, VBucketId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use super::election::Tally;
use crate::command::Effect;
use crate::map::Liveness;
use crate::member::REPLICAS_MAX;
use crate::placement::Placement;

/// Why a vbucket's new target was rejected. The *target* lists the nodes that should hold the vbucket. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum ReassignRefusal {
    /// The vbucket does not exist. Do not retry.
    #[error("no such vbucket")]
    UnknownVBucket,
    /// The target names no node, too many nodes, or one node twice. This is a bug of the proposer.
    #[error("a target is 1 to {REPLICAS_MAX} distinct nodes")]
    Malformed,
    /// The target names a node that is draining, not registered, or evicted (dead for too long). Compute the placement
    /// again.
    #[error("node {node} takes no copies")]
    Unfit {
        /// The node that takes no copies.
        node: NodeId,
    },
}

impl ClusterState {
    pub(super) fn reassign(
        &mut self,
        tally: &mut Tally,
        id: VBucketId,
        target: Placement,
    ) -> Result<Effect, ReassignRefusal> {
        self.map.vbucket(id).ok_or(ReassignRefusal::UnknownVBucket)?;
        let nodes = &target.0;
        let is_distinct = nodes.iter().enumerate().all(|(rank, node)| !nodes.iter().take(rank).any(|n| n == node));
        if !(1..=usize::from(REPLICAS_MAX)).contains(&nodes.len()) || !is_distinct {
            return Err(ReassignRefusal::Malformed);
        }
        if let Some(node) = nodes.iter().copied().find(|node| !self.is_placeable(*node)) {
            return Err(ReassignRefusal::Unfit { node });
        }
        Ok(self.edit(id, tally, |vbucket| vbucket.target = target))
    }

    /// Whether vbuckets may be assigned to this node.
    pub(super) fn is_placeable(&self, id: NodeId) -> bool {
        self.map.node(id).is_some_and(|node| !node.is_draining && node.liveness != Liveness::Evicted)
    }
}

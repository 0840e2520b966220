//! Drain and forget: how a node leaves the cluster.
//!
//! A drain moves the copies of a node to other nodes, so no copy is lost. `Forget` removes a node that is empty or
//! dead. When too few nodes remain, both commands lower the number of copies per vbucket. The death of a node does not
//! lower this number.

use broky_proto::id::{Incarnation, NodeId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use crate::command::Effect;
use crate::map::Liveness;

/// Why the state of a node did not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum NodeRefusal {
    /// The node is not registered. Do not retry.
    #[error("no such node")]
    Unregistered,
    /// The command names an old process of a node that has restarted since. Do not retry: the command no longer
    /// applies.
    #[error("replaced by incarnation {current}")]
    Replaced {
        /// The current incarnation of the node.
        current: Incarnation,
    },
    /// The process is not fenced. If it is dead, fence it first.
    #[error("the node is alive")]
    Alive,
    /// The node is alive, and it still holds copies or is not draining. Drain it first.
    #[error("the node is alive and holds {copies} copies; drain it first")]
    NotDrained {
        /// The number of copies that the node holds.
        copies: usize,
    },
    /// All other nodes are draining, or there is no other node. Add a node first.
    #[error("no other node is left")]
    LastNode,
    /// Fewer live nodes would remain than a commit needs. Add or restart a node, or use `force`.
    #[error("{alive} nodes would remain for a min_isr of {min_isr}")]
    BelowMinIsr {
        /// The number of nodes that would remain, alive and not draining.
        alive: usize,
        /// The number of copies that a commit needs now.
        min_isr: u8,
    },
}

impl ClusterState {
    pub(super) fn drain(&mut self, id: NodeId, force: bool) -> Result<Effect, NodeRefusal> {
        let node = self.map.nodes.get(&id).ok_or(NodeRefusal::Unregistered)?;
        if node.is_draining || node.liveness == Liveness::Left {
            return Ok(Effect::Unchanged);
        }
        if self.staying().all(|(other, _)| other == id) {
            return Err(NodeRefusal::LastNode);
        }
        let min_isr = self.goal().min_isr;
        let stays = |(other, _): &(NodeId, _)| *other != id && self.map.alive(*other).is_some();
        let alive = self.staying().filter(stays).count();
        if alive < usize::from(min_isr) && !force {
            return Err(NodeRefusal::BelowMinIsr { alive, min_isr });
        }
        Ok(self.edit_node(id, |node| node.is_draining = true, |_| ()))
    }

    pub(super) fn undrain(&mut self, id: NodeId) -> Result<Effect, NodeRefusal> {
        self.map.node(id).ok_or(NodeRefusal::Unregistered)?;
        Ok(self.edit_node(id, |node| node.is_draining = false, |_| ()))
    }

    pub(super) fn forget(&mut self, id: NodeId) -> Result<Effect, NodeRefusal> {
        let node = self.map.nodes.get(&id).ok_or(NodeRefusal::Unregistered)?;
        if self.map.nodes().map(|(registered, _)| registered).eq([id]) {
            return Err(NodeRefusal::LastNode);
        }
        let copies = self.map.copies_at(id);
        if node.liveness == Liveness::Alive && (copies > 0 || !node.is_draining) {
            return Err(NodeRefusal::NotDrained { copies });
        }
        self.map.nodes.remove(&id);
        self.boots.remove(&id);
        self.map.version = self.version();
        self.edit_all(|vbucket| {
            vbucket.strip(id);
            vbucket.remove_places(id);
        });
        Ok(Effect::Changed)
    }
}

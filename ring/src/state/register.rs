//! Registration: how a process becomes a member of the cluster.
//!
//! Every start of a process is a new incarnation, and it starts empty. So the raft entry that registers a process
//! removes the node's earlier processes from every ISR, leadership and list of eligible leaders (KIP-903). The process
//! serves no request before that entry is applied.
//!
//! The exception is a process with the copies that the registered one has saved at its end. It holds all that its predecessor
//! has acknowledged, so it inherits each place as a holder. It leads only after an election, which begins a new epoch.
//!
//! Registrations are retried and may arrive late. Each carries the random [`BootId`] of its process, so the cluster
//! recognizes a retry and repeats its answer. But if a newer process of the node has registered in the meantime, the
//! cluster rejects the retry. So a delayed proposal of a dead process cannot replace the living one.

use broky_proto::id::{Incarnation, NodeId};
use broky_proto::planted::Bug;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ClusterState;
use crate::command::Command;
use crate::map::{Liveness, Node, VBucket};
use crate::member::{Addresses, BootId, Member, Zone};

/// The most nodes a cluster can have.
pub const NODES_MAX: usize = 4096;

/// The greatest length of a name, zone or address, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// How many boot ids the cluster remembers per node. A delayed registration with an older, forgotten boot id looks like
/// a new process. It then replaces the node's living process, and the node has to copy its data again.
pub(super) const BOOTS_MAX: usize = 8;

/// The identity that a registered process keeps until it ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Registration {
    /// The node and the incarnation of the process.
    pub member: Member,
}

/// Why a process was not registered. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum RegisterRefusal {
    /// The name is empty, or the name, the zone or an address is too long. Correct it.
    #[error("the name is empty, or the name, the zone or an address is longer than {NAME_BYTES_MAX} bytes")]
    Name,
    /// The cluster already has [`NODES_MAX`] nodes. Remove a node with `Forget`.
    #[error("the cluster has {NODES_MAX} nodes")]
    Full,
    /// A newer process has registered under this name. The rejected process must exit, because names are unique.
    #[error("replaced by incarnation {current}")]
    Replaced {
        /// The incarnation of the newer process.
        current: Incarnation,
    },
}

impl ClusterState {
    /// The process of a node that has registered before the process `boot`. `None` when the cluster remembers none.
    #[must_use]
    pub fn boot_before(&self, node: NodeId, boot: BootId) -> Option<BootId> {
        self.boots.get(&node)?.iter().copied().skip_while(|known| *known != boot).nth(1)
    }

    /// The living process at another address that this registration would replace.
    #[must_use]
    pub fn living_namesake(&self, registration: &Command) -> Option<Member> {
        let (name, boot, addresses, predecessors) = match registration {
            Command::Register { name, boot, addresses, .. } => (name, boot, addresses, &[][..]),
            Command::Resume { name, boot, addresses, predecessors, .. } => (name, boot, addresses, &predecessors[..]),
            _ => return None,
        };
        let (id, node) = self.map.nodes().find(|(_, node)| node.name == *name)?;
        let is_known = self.boots.get(&id)?.iter().any(|known| known == boot || predecessors.contains(known));
        self.map.alive(id).filter(|_| !is_known && node.addresses.peer != addresses.peer)
    }

    /// Whether `holder` has the last living complete copy of a vbucket.
    #[must_use]
    pub fn has_last_copy(&self, holder: Member) -> bool {
        self.last_copies(holder).next().is_some()
    }

    /// Whether `holder` has such a copy, and no other node is going to copy it.
    #[must_use]
    pub fn is_irreplaceable(&self, holder: Member) -> bool {
        self.map.goal().replicas == 1 && self.last_copies(holder).any(|vbucket| vbucket.replicas.len() == 1)
    }

    fn last_copies(&self, holder: Member) -> impl Iterator<Item = &VBucket> {
        let is_last = move |vbucket: &&VBucket| vbucket.isr.iter().filter(|it| self.map.is_alive(**it)).eq([&holder]);
        self.map.vbuckets().map(|(_, vbucket)| vbucket).filter(is_last)
    }

    pub(super) fn register(
        &mut self,
        name: String,
        boot: BootId,
        addresses: Addresses,
        zone: Zone,
        predecessors: &[BootId],
    ) -> Result<Registration, RegisterRefusal> {
        let lengths = [&addresses.client, &addresses.peer, &addresses.admin, &zone.0, &name].map(String::len);
        if name.is_empty() || lengths.iter().any(|len| *len > NAME_BYTES_MAX) {
            return Err(RegisterRefusal::Name);
        }
        let known = self.map.known_as(&name).map(|(id, node)| (id, node.incarnation));
        if let Some((node, incarnation)) = known
            && let Some(boots) = self.boots.get(&node)
        {
            if boots.front() == Some(&boot) {
                let member = Member { node, incarnation };
                if self.map.has_left(member) {
                    self.edit_node(node, |entry| entry.liveness = Liveness::Alive, |_| ());
                }
                return Ok(Registration { member });
            }
            if boots.contains(&boot) {
                return Err(RegisterRefusal::Replaced { current: incarnation });
            }
        }
        let id = match known {
            Some((id, _)) => id,
            None => self.next_node().ok_or(RegisterRefusal::Full)?,
        };
        let incarnation = Incarnation(self.applied.0);
        let version = self.version();
        let liveness = Liveness::Alive;
        let node = Node { version, name, incarnation, addresses, zone, liveness, is_draining: false };
        self.map.nodes.insert(id, node);
        self.map.version = version;
        let boots = self.boots.entry(id).or_default();
        let trusted = if Bug::TrustStaleSave.is_planted() { BOOTS_MAX } else { 1 };
        let inherits = boots.iter().take(trusted).any(|last| predecessors.contains(last));
        boots.push_front(boot);
        boots.truncate(BOOTS_MAX);
        let member = Member { node: id, incarnation };
        self.edit_all(|vbucket| {
            if inherits {
                vbucket
                    .isr
                    .iter_mut()
                    .chain(&mut vbucket.eligible)
                    .filter(|holder| holder.node == id)
                    .for_each(|holder| *holder = member);
                return;
            }
            let seat = vbucket.isr.iter().position(|member| member.node == id);
            vbucket.strip(id);
            // A deliberate bug that tests the simulator: the new, empty process takes the place of its predecessor in
            // the ISR.
            if let Some(seat) = seat.filter(|_| Bug::KeepIncarnation.is_planted()) {
                vbucket.isr.insert(seat, member);
            }
        });
        Ok(Registration { member })
    }

    /// Assigns a node id that was never used before. `None` when the cluster is full.
    fn next_node(&mut self) -> Option<NodeId> {
        if self.map.nodes.len() >= NODES_MAX {
            return None;
        }
        self.last_node = NodeId(self.last_node.0.checked_add(1)?);
        Some(self.last_node)
    }
}

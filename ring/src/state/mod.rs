//! The replicated state of the cluster: the state machine behind the control plane's raft log.
//!
//! Raft orders the commands, and this machine alone defines their effects. It is total: any command in any state has a
//! typed outcome, and none panics. It is also pure, so all nodes that applied the same entries hold the same state. Its
//! notion of time is the index of the applied entry. Epochs, incarnations and versions are such indices, never counters
//! that could restart (KIP-903).
//!
//! Every change of a vbucket goes through `ClusterState::edit`. This function elects a leader if possible, updates the
//! ISR and the other electable replicas (KIP-966), and sets the version of the changed vbucket. When a log entry fences
//! or registers a process, `edit` runs for every vbucket, so no further entry is needed.
//!
//! Never change the effect of an existing command; add a new command instead. Nodes with different broky versions apply
//! the same log, and must reach the same state. The placement algorithm may change freely, because only the proposer
//! runs it, and the command carries the result.
//!
//! One file per concern: `configure`, `register`, `liveness`, `aside`, `membership`, `departure`, `isr`, `lead`, `reassign`,
//! `moves`. `election` elects leaders, `proposals` plans moves, `prepare` precedes a loss, `release` follows one, `refound` and
//! `doubt` handle lost raft entries, `surpass` ends a split, `losses` records losses, and `invariants` checks the state.

mod aside;
mod configure;
mod departure;
mod doubt;
mod election;
mod invariants;
mod isr;
mod lead;
mod liveness;
mod losses;
mod membership;
mod moves;
mod prepare;
mod proposals;
mod reassign;
mod refound;
mod register;
mod release;
mod surpass;

use std::collections::{BTreeMap, VecDeque};

use broky_proto::id::{Epoch, IsrVersion, MapVersion, NodeId, VBucketId};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::command::{BATCH_MAX, Command, Effect, Outcome};
use crate::level::Level;
use crate::loss::Loss;
use crate::map::{ClusterMap, Node, VBucket};
use crate::member::{BootId, Copies, LogIndex};

pub use configure::{ConfigureRefusal, FoundRefusal};
pub use invariants::Violation;
pub use isr::{Ineligible, IsrRefusal};
pub use lead::{ExtendRefusal, ResignRefusal};
pub use membership::NodeRefusal;
pub use moves::MoveRefusal;
pub use proposals::MoveLimits;
pub use reassign::ReassignRefusal;
pub use refound::Bequest;
pub use register::{NAME_BYTES_MAX, NODES_MAX, RegisterRefusal, Registration};
pub use surpass::UsedNumbers;

use election::Tally;
use release::Releases;

/// The state of the cluster after all raft entries up to the index `applied`.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ClusterState {
    map: ClusterMap,
    applied: LogIndex,
    /// The number of nodes that must register before the cluster first assigns vbuckets to nodes.
    expect: u16,
    /// The highest node id that was ever assigned.
    last_node: NodeId,
    /// By node: the boot ids of its latest processes, the current one first.
    boots: BTreeMap<NodeId, VecDeque<BootId>>,
    #[serde(skip)]
    releases: Releases,
}

/// A command lists too many vbuckets for one raft entry. Nothing changed; split the batch into several commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[error("{len} vbuckets in one entry; at most {BATCH_MAX}")]
pub struct BatchRefusal {
    /// The number of vbuckets in the batch.
    pub len: usize,
}

impl ClusterState {
    /// The state of a cluster before the first raft entry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The map that nodes and clients follow.
    #[must_use]
    pub fn map(&self) -> &ClusterMap {
        &self.map
    }

    /// The index of the newest applied entry.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Treats all entries up to `index` as applied.
    fn skip_to(&mut self, index: LogIndex) {
        self.applied = self.applied.max(index);
    }

    /// Whether the cluster is founded.
    #[must_use]
    pub fn is_founded(&self) -> bool {
        !self.map.vbuckets.is_empty()
    }

    /// The number of replicas and the `min_isr` that each vbucket should have now: see [`ClusterMap::goal`].
    #[must_use]
    pub fn goal(&self) -> Copies {
        self.map.goal()
    }

    /// Applies the raft entry at `index`. The index must be above those of all applied entries. A rejected command
    /// normally changes only [`applied`](Self::applied). A rejected ISR change can also raise the ISR version.
    pub fn apply(&mut self, index: LogIndex, command: Command) -> Outcome {
        if index <= self.applied {
            return Outcome::StaleIndex { applied: self.applied };
        }
        self.applied = index;
        match command {
            Command::Found { cluster, vbuckets, shards, copies, expect } => {
                Outcome::Found(self.found(cluster, vbuckets, shards, copies, expect))
            }
            _ if !self.is_founded() => Outcome::NotFounded,
            Command::Register { name, boot, addresses, zone } => {
                Outcome::Register(self.register(name, boot, addresses, zone, &[]))
            }
            Command::Resume { name, boot, addresses, zone, predecessors } => {
                Outcome::Register(self.register(name, boot, addresses, zone, &predecessors))
            }
            Command::Fence { member } => Outcome::Node(self.fence(member)),
            Command::Unfence { member } => Outcome::Node(self.unfence(member)),
            Command::Evict { member } => Outcome::Node(self.evict(member)),
            Command::Drain { node, force } => Outcome::Node(self.drain(node, force)),
            Command::Undrain { node } => Outcome::Node(self.undrain(node)),
            Command::Forget { node } => Outcome::Node(self.forget(node)),
            Command::AlterIsr { leader, changes } => {
                Outcome::AlterIsr(self.each(changes, |state, tally, change| state.alter_isr(tally, leader, change)))
            }
            Command::Resign { leader, vbuckets } => Outcome::Resign(
                self.each(vbuckets, |state, tally, (vbucket, epoch)| state.resign(tally, leader, vbucket, epoch)),
            ),
            Command::ExtendLineage { leader, vbucket, epoch, end } => {
                Outcome::ExtendLineage(self.extend_lineage(leader, vbucket, epoch, end))
            }
            Command::Reassign { targets } => Outcome::Reassign(
                self.each(targets, |state, tally, (vbucket, target)| state.reassign(tally, vbucket, target)),
            ),
            Command::Move { steps } => {
                Outcome::Move(self.each(steps, |state, tally, step| state.take_step(tally, step)))
            }
            Command::Configure { copies } => Outcome::Configure(self.configure(copies)),
            Command::Raise { level } => Outcome::Configure(Ok(self.raise(level))),
            Command::Surpass { used } => Outcome::Configure(Ok(self.surpass(used))),
            Command::SetAside { member } => Outcome::Node(Ok(self.set_aside(member))),
            Command::Reinstate { member } => Outcome::Node(Ok(self.reinstate(member))),
            Command::NoteLosses { vbuckets, groups, unix_s } => {
                Outcome::Configure(Ok(self.note_losses(vbuckets, groups, unix_s)))
            }
            Command::AgeLosses { hour } => Outcome::Configure(Ok(self.age_losses(hour))),
            Command::Leave { member } => Outcome::Node(Ok(self.leave(member))),
        }
    }

    /// The new version of a changed map: the index of the raft entry that is being applied.
    fn version(&self) -> MapVersion {
        MapVersion(self.applied.0)
    }

    /// All nodes that are not draining, dead nodes included.
    fn staying(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.map.nodes().filter(|(_, node)| !node.is_draining)
    }

    /// Calls `one` for each item of a batch, and returns the results. Rejects a batch with too many items.
    fn each<I, O>(
        &mut self,
        items: Vec<I>,
        mut one: impl FnMut(&mut Self, &mut Tally, I) -> O,
    ) -> Result<Vec<O>, BatchRefusal> {
        if items.len() > BATCH_MAX {
            return Err(BatchRefusal { len: items.len() });
        }
        let mut tally = Tally::of(self);
        Ok(items.into_iter().map(|item| one(self, &mut tally, item)).collect())
    }

    /// Changes one vbucket, restores its invariants, and sets its new version.
    fn edit(&mut self, id: VBucketId, tally: &mut Tally, change: impl FnOnce(&mut VBucket)) -> Effect {
        let Some(before) = self.map.vbucket(id) else { return Effect::Unchanged };
        let mut after = before.clone();
        change(&mut after);
        self.settle(before, &mut after, tally);
        if after == *before {
            return Effect::Unchanged;
        }
        after.version = self.version();
        if (after.leader, after.lineage) != (before.leader, before.lineage) {
            after.epoch = Epoch(self.applied.0);
        }
        // A change of the learners also raises the ISR version, so that pending ISR proposals are rejected. For
        // example, a learner catches up, is removed, discards its messages, and becomes a learner again. A delayed
        // proposal from before the removal must not add this empty learner to the ISR.
        if after.isr != before.isr || after.learners != before.learners {
            after.isr_version = IsrVersion(self.applied.0);
        }
        tally.replace(before.leader, after.leader);
        // Without the level, the replay of an old log would report its losses anew, and only at the nodes without a snapshot.
        if after.lineage != before.lineage && self.map.level >= Level::LOSSES {
            self.map.losses.add(after.version, id, Loss::unknown(after.lineage));
        }
        self.map.version = after.version;
        if let Some(place) = self.map.vbuckets.get_mut(usize::from(id.0)) {
            *place = after;
        }
        Effect::Changed
    }

    /// Changes every vbucket as [`Self::edit`] does.
    fn edit_all(&mut self, change: impl Fn(&mut VBucket)) {
        let mut tally = Tally::of(self);
        for id in (0..=u16::MAX).map(VBucketId).take(self.map.vbuckets.len()) {
            self.edit(id, &mut tally, &change);
        }
    }

    /// Changes one node's entry in the map and sets its new version. Then applies `change` to every vbucket.
    fn edit_node(&mut self, id: NodeId, change_node: impl FnOnce(&mut Node), change: impl Fn(&mut VBucket)) -> Effect {
        let version = self.version();
        let Some(node) = self.map.nodes.get_mut(&id) else { return Effect::Unchanged };
        let before = node.clone();
        change_node(node);
        if *node == before {
            return Effect::Unchanged;
        }
        node.version = version;
        self.map.version = version;
        self.edit_all(change);
        Effect::Changed
    }
}

#[cfg(test)]
mod tests;

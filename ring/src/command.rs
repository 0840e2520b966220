//! Commands to the cluster state, and their outcomes.
//!
//! A command is one entry of the control log, the raft log that all nodes apply. The state validates each command when
//! it applies it. It rejects a stale, malformed or repeated command with a reason and changes nothing. So a node can
//! propose any command without a lock, even if its view of the cluster is outdated. Of two conflicting commands, the
//! first in the log wins.

use std::num::NonZeroU16;

use broky_proto::id::{ClusterId, Epoch, IsrVersion, Lineage, MapVersion, NodeId, VBucketCount, VBucketId};
use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::loss::Loss;
use crate::member::{Addresses, BootId, Copies, LogIndex, Member, Zone};
use crate::placement::Placement;
use crate::state::{
    BatchRefusal, ConfigureRefusal, ExtendRefusal, FoundRefusal, IsrRefusal, MoveRefusal, NodeRefusal, ReassignRefusal,
    RegisterRefusal, Registration, ResignRefusal, UsedNumbers,
};

/// The maximum number of vbuckets in one command. A command with more is rejected as a whole, so split longer lists
/// into several commands.
pub const BATCH_MAX: usize = 4096;

/// One entry of the *control log*: the raft log of the cluster state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Founds the cluster. This is the first entry: the state rejects all other commands before it.
    Found {
        /// The cluster's id.
        cluster: ClusterId,
        /// The number of vbuckets. It never changes.
        #[serde(with = "vbucket_count")]
        vbuckets: VBucketCount,
        /// The number of shards of every node. It never changes, because a leader's shard replicates to the shard of
        /// the same number.
        shards: NonZeroU16,
        /// The number of copies of each vbucket.
        copies: Copies,
        /// The number of nodes that must register before any vbucket is assigned to nodes. Waiting for them avoids
        /// moving the vbuckets again as each of these nodes joins.
        expect: u16,
    },
    /// Registers a process. All older processes of the same node lose their leaderships, leave every ISR, and can no
    /// longer be elected.
    Register {
        /// The node's name. A new name gets a new node id.
        name: String,
        /// The random id that the process draws when it starts.
        boot: BootId,
        /// The addresses at which clients, nodes and operators reach the process.
        addresses: Addresses,
        /// The failure domain of the process.
        zone: Zone,
    },
    /// Declares a process dead: the process loses all its leaderships and leaves every ISR at once.
    ///
    /// The process may in fact be alive. After [`Command::Unfence`], it can lead a vbucket again, if it still holds all
    /// committed messages of that vbucket.
    Fence {
        /// The process.
        member: Member,
    },
    /// Declares a process alive again after a `Fence`, because it answers again. As a follower, the process must catch
    /// up before it returns to an ISR. If the process holds all committed messages of a leaderless vbucket, it can
    /// become the leader at once.
    Unfence {
        /// The process.
        member: Member,
    },
    /// Evicts a process that has been declared dead (*fenced*) for too long: other nodes take over its replicas. The
    /// process stays registered. If it answers again, it can lead the vbuckets for which it holds all committed
    /// messages.
    Evict {
        /// The process.
        member: Member,
    },
    /// Starts to drain a node: its copies and leaderships move to other nodes.
    Drain {
        /// The node.
        node: NodeId,
        /// Whether to drain the node even when fewer live nodes than `min_isr` remain.
        force: bool,
    },
    /// Stops a drain. The node can get copies and leaderships again.
    Undrain {
        /// The node.
        node: NodeId,
    },
    /// Removes a node, also one that has left. The node must be dead, or hold no copies. The copies of a dead node are lost.
    Forget {
        /// The node.
        node: NodeId,
    },
    /// A leader changes the ISRs of its vbuckets. When a learner, a node that builds a new copy, enters the ISR, it
    /// becomes a regular replica. A change that repeats the current ISR ends a recovery: see
    /// [`ClusterMap::needs_release`](crate::map::ClusterMap::needs_release).
    AlterIsr {
        /// The leader that proposes the changes.
        leader: Member,
        /// One change per vbucket.
        changes: Vec<IsrChange>,
    },
    /// A leader that cannot reach its followers asks the cluster to elect other leaders for its vbuckets.
    Resign {
        /// The leader that resigns.
        leader: Member,
        /// The vbuckets that it resigns, each with the epoch in which it leads.
        vbuckets: Vec<(VBucketId, Epoch)>,
    },
    /// A leader reserves more offsets for a vbucket. If all copies are lost, the new log starts above the reserved
    /// offsets, so no offset is used twice.
    ExtendLineage {
        /// The leader that needs the offsets.
        leader: Member,
        /// The vbucket that needs more offsets.
        vbucket: VBucketId,
        /// The epoch in which the proposer leads the vbucket.
        epoch: Epoch,
        /// The new end of the reserved offsets, exclusive, in units of 2^40. With `end` = 3, the leader may assign
        /// offsets below `3 << 40`. The type is `Lineage`, because lineage number 3 would start at that offset. See
        /// [`crate::lineage`].
        end: Lineage,
    },
    /// Sets the *target* of vbuckets: the nodes that should hold their copies. Later `Move` commands move the copies
    /// there, step by step.
    ///
    /// A vbucket that is new, or has lost all copies, has no data to move. It can switch to the target nodes at once.
    Reassign {
        /// The vbuckets' new targets.
        targets: Vec<(VBucketId, Placement)>,
    },
    /// Takes the next step in the reassignment of several vbuckets.
    Move {
        /// The steps, at most one per vbucket.
        steps: Vec<Step>,
    },
    /// Changes the number of copies and `min_isr`.
    Configure {
        /// The new number of copies and the new `min_isr`.
        copies: Copies,
    },
    /// Registers a process that has the saved copies of an earlier one. If the node's registered process is among
    /// `predecessors`, the new process takes its place in each ISR, and as an eligible leader. Otherwise the copies are stale, and
    /// this is a [`Command::Register`].
    #[expect(missing_docs, reason = "as in `Register`")]
    Resume {
        name: String,
        boot: BootId,
        addresses: Addresses,
        zone: Zone,
        /// The process that has saved the copies, and the later ones that have ended before they used them.
        predecessors: Vec<BootId>,
    },
    /// Raises the cluster's [level](crate::level). All registered processes must have it.
    Raise {
        /// The new level. A lower one than the present changes nothing.
        level: Level,
    },
    /// Begins a new lineage of each vbucket, and skips indices, unless the map is above the given numbers already.
    Surpass {
        /// The numbers of the sides of a split that an operator has given up.
        used: UsedNumbers,
    },
    /// Sets a stalling process aside, unless another one is. It leaves each ISR that can spare it, and leads only vbuckets
    /// without another candidate.
    SetAside {
        /// The process.
        member: Member,
    },
    /// Ends a [`Command::SetAside`]. The process rejoins its ISRs, and gets its leads back.
    Reinstate {
        /// The process.
        member: Member,
    },
    /// Adds the facts that only a node knows to the [record of losses](crate::loss).
    NoteLosses {
        /// The results of recoveries.
        vbuckets: Vec<(VBucketId, Loss)>,
        /// The groups that have started without their records.
        groups: Vec<String>,
        /// The calendar clock, in seconds since the Unix epoch.
        unix_s: i64,
    },
    /// Ends an hour of the report of losses, unless it has ended already.
    AgeLosses {
        /// The [hour](crate::loss::Losses::hour) that the proposer has known for an hour of elapsed time.
        hour: MapVersion,
    },
    /// Lets the node of an evicted process leave, if it has no copies and no vbucket lacks one. The proposer checks that the node
    /// has no vote.
    Leave {
        /// The process.
        member: Member,
    },
}

impl Command {
    /// The command that registers a process, with or without saved copies.
    #[must_use]
    pub fn register(name: String, boot: BootId, addresses: Addresses, zone: Zone, predecessors: Vec<BootId>) -> Self {
        match predecessors.is_empty() {
            true => Self::Register { name, boot, addresses, zone },
            false => Self::Resume { name, boot, addresses, zone, predecessors },
        }
    }
}

/// A leader's proposal for one ISR.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IsrChange {
    /// The vbucket.
    pub vbucket: VBucketId,
    /// The epoch in which the proposer leads the vbucket.
    pub epoch: Epoch,
    /// The ISR version that the change is based on.
    pub expected: IsrVersion,
    /// The new ISR, in any order.
    pub isr: Vec<Member>,
}

/// One step in the reassignment of a vbucket: add a learner, change the leader, or drop a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// `node` becomes a learner: it starts to copy a vbucket that was reassigned to it.
    AddLearner {
        /// The vbucket to copy.
        vbucket: VBucketId,
        /// The node that becomes a learner.
        node: NodeId,
    },
    /// `to`, a member of the ISR, becomes the leader.
    TransferLeadership {
        /// The vbucket that changes its leader.
        vbucket: VBucketId,
        /// The new leader.
        to: NodeId,
    },
    /// `node` drops its copy, because the vbucket is reassigned to other nodes.
    Drop {
        /// The vbucket that loses a copy.
        vbucket: VBucketId,
        /// The node that drops its copy.
        node: NodeId,
    },
}

impl Step {
    /// The vbucket that this step changes.
    #[must_use]
    pub fn vbucket(&self) -> VBucketId {
        match self {
            Self::AddLearner { vbucket, .. }
            | Self::TransferLeadership { vbucket, .. }
            | Self::Drop { vbucket, .. } => *vbucket,
        }
    }
}

/// Tells whether an accepted command changed the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Effect {
    /// The command changed the state.
    Changed,
    /// The state already was as the command requires, so nothing changed.
    Unchanged,
}

/// The result of applying a command. `StaleIndex` can answer any command, and `NotFounded` any command except
/// [`Command::Found`]. Each other variant belongs to specific commands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The command's index in the raft log is not above the last applied index. This is a bug of the caller. Nothing
    /// changed.
    StaleIndex {
        /// The index of the newest applied entry.
        applied: LogIndex,
    },
    /// The cluster is not founded yet. Nothing changed; retry after [`Command::Found`].
    NotFounded,
    /// The answer to [`Command::Found`].
    Found(Result<(), FoundRefusal>),
    /// The answer to [`Command::Register`] and [`Command::Resume`].
    Register(Result<Registration, RegisterRefusal>),
    /// The answer to [`Command::Fence`], `Unfence`, `Evict`, `Drain`, `Undrain`, `Forget`, `SetAside`, `Reinstate` and `Leave`.
    Node(Result<Effect, NodeRefusal>),
    /// The answer to [`Command::AlterIsr`]: the new ISR version for each change.
    AlterIsr(Result<Vec<Result<IsrVersion, IsrRefusal>>, BatchRefusal>),
    /// The answer to [`Command::Resign`]: the new leader for each vbucket.
    Resign(Result<Vec<Result<Member, ResignRefusal>>, BatchRefusal>),
    /// The answer to [`Command::ExtendLineage`].
    ExtendLineage(Result<Effect, ExtendRefusal>),
    /// The answer to [`Command::Reassign`], for each target.
    Reassign(Result<Vec<Result<Effect, ReassignRefusal>>, BatchRefusal>),
    /// The answer to [`Command::Move`], for each step.
    Move(Result<Vec<Result<Effect, MoveRefusal>>, BatchRefusal>),
    /// The answer to [`Command::Configure`], `Raise`, `Surpass`, `NoteLosses` and `AgeLosses`.
    Configure(Result<Effect, ConfigureRefusal>),
}

/// Serializes a vbucket count as a number, and checks it when it is read.
mod vbucket_count {
    use broky_proto::id::VBucketCount;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(count: &VBucketCount, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u16(count.get())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<VBucketCount, D::Error> {
        let count = u16::deserialize(deserializer)?;
        VBucketCount::new(u32::from(count)).ok_or_else(|| D::Error::custom("vbucket count is not a power of two"))
    }
}

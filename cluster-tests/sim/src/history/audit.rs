//! Records about nodes: their registration, their logs and roles, and the entries of the control plane's raft log (the
//! *control log*).
//!
//! In a test with real processes, the harness makes these records from the nodes' audit files (`broky serve --audit`).
//! The files contain only registrations and the control log. The simulator records everything.
//!
//! These records identify a process by its node and its incarnation ([`Member`]). The records of process starts and
//! exits use the operating system's process id instead. [`IncarnationStart`] has both, so the checker can tell when a
//! `Member` died.

use broky_proto::id::{Epoch, IsrVersion, Lineage, MapVersion, Member, NodeId, Offset, VBucketId};
use serde::{Deserialize, Serialize};

use super::unit::{Hash64, Pid};

/// A cluster registered a process and gave it an incarnation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IncarnationStart {
    /// The node's name, as in the `Spawn` and `Exit` records of its process.
    pub node: String,
    /// The id of the process in the operating system.
    pub pid: Pid,
    /// The id of the cluster.
    pub cluster: String,
    /// The name of the process in the cluster: its node and its incarnation.
    pub member: Member,
}

/// An entry of the control log changed a vbucket. Each record has the whole new state of the vbucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Meta {
    /// The node that applied the entry, if recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The id of the cluster.
    pub cluster: String,
    /// The index of the entry in the control log.
    pub index: MapVersion,
    /// The vbucket that the entry changed. The other fields are the state of the vbucket after the change.
    pub vbucket: VBucketId,
    /// The leader epoch.
    pub epoch: Epoch,
    /// The version of the ISR, which rises with each change of the ISR.
    pub isr_version: IsrVersion,
    /// The leader, if there is one.
    pub leader: Option<Member>,
    /// The nodes that hold a copy, in sync or not. Empty if not recorded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<NodeId>,
    /// The ISR. Its members hold all committed messages.
    pub isr: Vec<Member>,
    /// Members that left the ISR and can still be elected (KIP-966). The ISR has been below `min_isr` ever since they
    /// left. So no message was committed without them, and they still hold all committed messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub eligible: Vec<Member>,
    /// The number of copies that must be in sync before a message is committed.
    pub min_isr: u8,
    /// Identifies the vbucket's log. When no complete copy is left, a higher lineage begins.
    pub lineage: Lineage,
}

/// A replica appended the offsets `[from, to)` to its log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Append {
    /// The id of the cluster.
    pub cluster: String,
    /// The process that runs the replica.
    pub member: Member,
    /// The vbucket that the replica belongs to.
    pub vbucket: VBucketId,
    /// Identifies the vbucket's log. When all replicas are lost, an empty log with a higher lineage begins.
    pub lineage: Lineage,
    /// The epoch in which the messages were first stored.
    pub epoch: Epoch,
    /// The first appended offset.
    pub from: Offset,
    /// The offset after the last appended offset.
    pub to: Offset,
}

/// A replica's high watermark rose.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HwAdvance {
    /// The id of the cluster.
    pub cluster: String,
    /// The process that runs the replica.
    pub member: Member,
    /// The vbucket that the replica belongs to.
    pub vbucket: VBucketId,
    /// Identifies the vbucket's log. When all replicas are lost, an empty log with a higher lineage begins.
    pub lineage: Lineage,
    /// The first uncommitted offset.
    pub hw: Offset,
}

/// A replica truncated its log: it removed the offsets `[from, to)`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Truncate {
    /// The id of the cluster.
    pub cluster: String,
    /// The process that runs the replica.
    pub member: Member,
    /// The vbucket that the replica belongs to.
    pub vbucket: VBucketId,
    /// Identifies the vbucket's log. When all replicas are lost, an empty log with a higher lineage begins.
    pub lineage: Lineage,
    /// The first removed offset, and the new end of the log.
    pub from: Offset,
    /// The old end of the log.
    pub to: Offset,
    /// The reason for the truncation, as text.
    pub why: String,
}

/// A leader acknowledged a committed message.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AckSent {
    /// The id of the cluster.
    pub cluster: String,
    /// The leader's process.
    pub member: Member,
    /// The vbucket of the message.
    pub vbucket: VBucketId,
    /// Identifies the vbucket's log. When all replicas are lost, an empty log with a higher lineage begins.
    pub lineage: Lineage,
    /// The leader's epoch.
    pub epoch: Epoch,
    /// The message's offset.
    pub offset: Offset,
}

/// A replica changed its role.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RoleChange {
    /// The id of the cluster.
    pub cluster: String,
    /// The process that runs the replica.
    pub member: Member,
    /// The vbucket that the replica belongs to.
    pub vbucket: VBucketId,
    /// The epoch of the new role.
    pub epoch: Epoch,
    /// The new role.
    pub role: Role,
}

/// The role of a replica in its vbucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The replica assigns offsets and commits messages.
    Leader,
    /// The replica copies its leader's log.
    Follower,
    /// The node builds a new copy of the log. The copy is not in the ISR yet.
    Learner,
    /// The replica keeps its log, but follows no leader, because the vbucket has no leader.
    Idle,
    /// The node no longer holds a copy of the vbucket. If the node gets a copy again, that copy starts empty.
    Absent,
}

/// A hash of a log up to an offset. If two replicas have the same hash, they hold the same messages up to this offset.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChainHash {
    /// The id of the cluster.
    pub cluster: String,
    /// The process that runs the replica.
    pub member: Member,
    /// The vbucket that the replica belongs to.
    pub vbucket: VBucketId,
    /// Identifies the vbucket's log. When all replicas are lost, an empty log with a higher lineage begins.
    pub lineage: Lineage,
    /// The last offset that the hash covers. The message at this offset is committed.
    pub offset: Offset,
    /// The hash of all messages up to this offset.
    pub hash: Hash64,
}

//! Records of the members of consumer groups: their messages, settlements and gap notices.
//!
//! A group delivers each message to one member. It redelivers the message when that member does not settle it. A client
//! that joins a group begins a *membership*. When the membership has ended and the client joins again, a new membership
//! with a new name begins. All records of a membership are in one file, in the order of the events.

use std::borrow::Cow;

use broky_proto::id::{Epoch, Lineage, Offset, ProducerId, Sequence, VBucketId};
use serde::{Deserialize, Serialize};

use super::read::GapReason;
use super::unit::{Hash64, Nanos};

/// A client has joined a consumer group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupJoin {
    /// The member's name, unique within the run. A client that leaves and joins again gets a new name.
    pub member: String,
    /// The name of the group.
    pub group: String,
    /// The id of the cluster.
    pub cluster: String,
    /// Patterns for keys. The group gets only messages with a matching key.
    pub patterns: Vec<String>,
    /// Where the group started to read when it was new.
    pub start: GroupStart,
    /// The time that a member has to settle a message, in milliseconds.
    pub ack_deadline_ms: u64,
}

/// Where a new group starts to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupStart {
    /// With the messages that are committed after the group's creation.
    Live,
    /// At the oldest message.
    Earliest,
}

/// The application of a member got a message.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupDeliver<'a> {
    /// The member's name, as in its `GroupJoin` record.
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// The vbucket that the message is in.
    pub vbucket: VBucketId,
    /// Identifies the vbucket's log. When all replicas are lost, an empty log with a higher lineage begins.
    pub lineage: Lineage,
    /// The epoch in which the message was stored.
    pub epoch: Epoch,
    /// The offset of the message.
    pub offset: Offset,
    /// The number of deliveries of the message so far, as the group counts them.
    pub attempt: u32,
    /// The epoch of the group coordinator that delivered the message.
    pub coordinator: Epoch,
    /// The id of the message's producer, which the member finds in the payload. Absent if the payload has no producer
    /// and sequence number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub producer: Option<ProducerId>,
    /// The message's sequence number, which the member finds in the payload. Absent if the payload has no producer and
    /// sequence number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<Sequence>,
    /// CRC-32 over key_partition, key and payload. The member computes it from the received bytes.
    pub crc32: u32,
    /// Hash of the received payload.
    pub hash64: Hash64,
}

/// The application of a member settles a message. The member writes this record before it sends the settlement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupSettle<'a> {
    /// The member's name, as in its `GroupJoin` record.
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// The vbucket that the message is in.
    pub vbucket: VBucketId,
    /// The offset of the message.
    pub offset: Offset,
    /// The decision of the application.
    pub decision: Decision,
}

/// The decision of an application about a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// The message is processed.
    Ack,
    /// The group must deliver the message again.
    Nack,
    /// The group must push the message under the group's dead letter key, and must not deliver it again.
    DeadLetter,
}

/// A member got a gap notice: no member gets the offsets `[from, to)` any more.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupGap<'a> {
    /// The member's name, as in its `GroupJoin` record.
    #[serde(borrow)]
    pub member: Cow<'a, str>,
    /// The vbucket that the offsets belong to.
    pub vbucket: VBucketId,
    /// The first lost offset.
    pub from: Offset,
    /// The offset after the last lost offset.
    pub to: Offset,
    /// The reason why the messages are missing.
    pub reason: GapReason,
}

/// An operator has moved the position of a group, and the coordinator has confirmed that. The record's time is that of the
/// confirmation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupSeek {
    /// The name of the group.
    pub group: String,
    /// When the operator first requested the seek.
    pub begun_ns: Nanos,
    /// The group continues with the messages that were pushed from this time on. The nodes must still have them. Absent
    /// when the group continues with new messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ns: Option<Nanos>,
}

/// A membership ends. The member writes this record before its connection to the node closes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupLeave {
    /// The member's name, as in its `GroupJoin` record.
    pub member: String,
    /// The reason for the end of the membership.
    pub reason: LeaveReason,
}

/// The reason for the end of a membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaveReason {
    /// The member left at the end of the run, after waiting for the group's remaining messages.
    Done,
    /// The client left the group.
    Left,
    /// The client died: its connections ended, and it sent nothing more.
    Died,
    /// The broker ended the membership with an error.
    Refused,
}

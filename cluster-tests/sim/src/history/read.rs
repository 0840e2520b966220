//! Records of readers: subscriptions, deliveries and gap notices.
//!
//! A *reader* can have several *sessions*, one per subscription. A session that resumes continues at its reader's
//! position. All records of a session are in one file, in the order of the events.

use std::borrow::Cow;

use broky_proto::id::{Epoch, Lineage, MapVersion, Offset, ProducerId, Sequence, VBucketId};
use serde::{Deserialize, Serialize};

use super::unit::{Hash64, HexBytes, SessionNumber};

/// A reader opens a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscribe {
    /// The name of the reader.
    pub reader: String,
    /// The session's number. It is higher than the numbers of the reader's earlier sessions.
    pub session: SessionNumber,
    /// The node that the reader connects to, if known. A reader with the role `Dump` reads this node's log directly.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Patterns for keys. The reader gets only messages whose key matches a pattern.
    pub patterns: Vec<String>,
    /// The reader gets only messages with one of these key_partitions. If the list is empty, the reader gets messages
    /// of all key_partitions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_partitions: Vec<HexBytes>,
    /// The start position.
    pub start: Start,
    /// The purpose of the reader.
    #[serde(default)]
    pub role: ReaderRole,
}

/// The start position of a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Start {
    /// At the high watermark: the reader gets only messages that commit from now on.
    Live,
    /// At the oldest message.
    Earliest,
    /// At positions from an earlier session.
    Resume {
        /// The id of the cluster that the positions belong to.
        cluster: String,
        /// The resume positions. In a vbucket without a position, the session starts at the high watermark.
        cursors: Vec<Cursor>,
    },
}

/// A position in one vbucket: the next offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cursor {
    /// The vbucket that the position is in.
    pub vbucket: VBucketId,
    /// The number that identifies the vbucket's log. When all copies are lost, a new, empty log with a higher number
    /// begins.
    pub lineage: Lineage,
    /// The newest leader epoch of the vbucket that the reader knows.
    pub epoch: Epoch,
    /// The next offset to read.
    pub offset: Offset,
}

/// The purpose of a reader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReaderRole {
    /// The reader reads during the whole run, as fast as possible.
    #[default]
    Plain,
    /// The reader is slow on purpose, so its lag is no violation.
    Slow,
    /// The reader starts when all faults are over, and reads the whole log.
    Final,
    /// The reader lists the messages in one node's copy of the log, without the client protocol.
    Dump,
}

/// A node accepts a session, and reports where the session starts in each vbucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Confirmed {
    /// The name of the reader.
    pub reader: String,
    /// The number of the reader's session.
    pub session: SessionNumber,
    /// The id of the cluster.
    pub cluster: String,
    /// The version of the node's cluster map, if the node sent it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_version: Option<MapVersion>,
    /// The session's start position in each vbucket that can have matching messages. If the confirmation also carried
    /// gap notices, the history has a [`Gap`] record for each, just before or after this record.
    pub cursors: Vec<Cursor>,
}

/// A reader got a message.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Deliver<'a> {
    /// The name of the reader.
    #[serde(borrow)]
    pub reader: Cow<'a, str>,
    /// The number of the reader's session.
    pub session: SessionNumber,
    /// The vbucket that the message is in.
    pub vbucket: VBucketId,
    /// The number that identifies the vbucket's log. When all copies are lost, a new, empty log with a higher number
    /// begins.
    pub lineage: Lineage,
    /// The leader epoch in which the message was stored.
    pub epoch: Epoch,
    /// The offset of the message.
    pub offset: Offset,
    /// The high watermark that came with the message: the first offset that is not known to be committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hw: Option<Offset>,
    /// The id of the message's producer, which the reader finds in the payload. Absent if the payload has no producer
    /// and sequence number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub producer: Option<ProducerId>,
    /// The message's sequence number, which the reader finds in the payload. Absent if the payload has no producer and
    /// sequence number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<Sequence>,
    /// CRC-32 over key_partition, key and payload. The reader computes it from the received bytes.
    pub crc32: u32,
    /// Hash of the received payload.
    pub hash64: Hash64,
}

/// The reader's position moved without a message or a gap notice, because no message at the skipped offsets matches the
/// reader's filter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Advance<'a> {
    /// The name of the reader.
    #[serde(borrow)]
    pub reader: Cow<'a, str>,
    /// The number of the reader's session.
    pub session: SessionNumber,
    /// The vbucket that the offsets belong to.
    pub vbucket: VBucketId,
    /// The number that identifies the vbucket's log. When all copies are lost, a new, empty log with a higher number
    /// begins.
    pub lineage: Lineage,
    /// The newest leader epoch of the vbucket that the reader knows.
    pub epoch: Epoch,
    /// The next offset to read.
    pub offset: Offset,
}

/// A gap notice: the reader will not get the offsets `[from, to)`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Gap<'a> {
    /// The name of the reader.
    #[serde(borrow)]
    pub reader: Cow<'a, str>,
    /// The number of the reader's session.
    pub session: SessionNumber,
    /// The vbucket that the offsets belong to.
    pub vbucket: VBucketId,
    /// The lineage (the number that identifies the vbucket's log) in the gap notice. After the loss of all copies, this
    /// can be the number of the lost log or of the new one.
    pub lineage: Lineage,
    /// The first missed offset.
    pub from: Offset,
    /// The offset after the last missed offset.
    pub to: Offset,
    /// The reason why the messages are missing.
    pub reason: GapReason,
}

/// The reason for a gap, as in `broky.v1.GapReason`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapReason {
    /// The node evicted messages before the slow reader got them.
    Slow,
    /// The node had already evicted the messages at the position from which the reader wanted to resume.
    Evicted,
    /// All copies of the messages were lost.
    Lost,
}

impl From<broky_proto::v1::GapReason> for GapReason {
    fn from(reason: broky_proto::v1::GapReason) -> Self {
        match reason {
            broky_proto::v1::GapReason::Evicted => Self::Evicted,
            broky_proto::v1::GapReason::Lost => Self::Lost,
            broky_proto::v1::GapReason::Slow | broky_proto::v1::GapReason::Unspecified => Self::Slow,
        }
    }
}

/// A reader got a heartbeat from its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Heartbeat<'a> {
    /// The name of the reader.
    #[serde(borrow)]
    pub reader: Cow<'a, str>,
    /// The number of the reader's session.
    pub session: SessionNumber,
    /// The node's version of the cluster map.
    pub map_version: MapVersion,
}

/// A session ends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Close {
    /// The name of the reader.
    pub reader: String,
    /// The number of the reader's session.
    pub session: SessionNumber,
    /// The reason for the end of the session.
    pub reason: CloseReason,
}

/// The reason for the end of a session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CloseReason {
    /// The reader kept reading until no more messages arrived.
    Done,
    /// The reader was stopped, and may have left messages unread.
    Stopped,
    /// The connection to the node broke.
    Broken,
    /// The node ended the session because the reader was too slow.
    SlowSubscriber,
    /// The node rejected the resume position, because the position belongs to another cluster. From this rejection, the
    /// reader knows that the unread messages are lost.
    ForeignCluster,
    /// The node rejected or ended the session for another reason.
    Refused,
}

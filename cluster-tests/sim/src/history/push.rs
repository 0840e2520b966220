//! Pushes of clients, and their outcomes.
//!
//! Within a run, the producer and the sequence number together identify a message. Each invocation of a push has at
//! most one outcome:
//! - *ok*: the message is committed.
//! - *fail*: the message was provably never stored.
//! - *unknown*: everything else.
//!
//! A client can record several invocations of one message, because it retries the message under the same producer and
//! sequence number. All these invocations are one operation. The operation is committed if at least one invocation was
//! committed. It failed only if all invocations failed.

use std::borrow::Cow;

use broky_proto::id::{Epoch, Lineage, Member, Offset, ProducerId, Sequence, VBucketId};
use serde::{Deserialize, Serialize};

use super::unit::{Hash64, HexBytes};

/// A push begins: the application passes a message to the client library.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushInvoke<'a> {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The message's sequence number. Each producer numbers its own messages.
    pub sequence: Sequence,
    /// The message's key. Subscribers select messages by patterns for keys.
    #[serde(borrow)]
    pub key: Cow<'a, str>,
    /// The bytes that decide the message's vbucket: the key_partition, or the key if the message has no key_partition.
    pub key_partition: HexBytes,
    /// The payload's size in bytes.
    pub len: u32,
    /// CRC-32 over key_partition, key and payload, as the broker computes it.
    pub crc32: u32,
    /// Hash of the payload. All clients of the run must use the same hash function.
    pub hash64: Hash64,
    /// Whether the push has no deduplication. If so, a retry can store the message twice or out of order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain: bool,
}

/// A push succeeded: the message is committed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushOk<'a> {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The message's sequence number.
    pub sequence: Sequence,
    /// The message's place in the log. Absent if the push was a retry, and the broker no longer remembers where it
    /// stored the first attempt.
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    pub position: Option<Position<'a>>,
    /// The leader that acknowledged the message, if the client knows it. Absent in these cases:
    /// - The answering node may have forwarded the push to another node.
    /// - The message is a duplicate, so an earlier leader may have stored it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<Member>,
}

/// A push failed: the message was provably never stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushFail<'a> {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The message's sequence number.
    pub sequence: Sequence,
    /// The name of the broker's error code.
    #[serde(borrow)]
    pub code: Cow<'a, str>,
}

/// A push has an unknown outcome: the message may or may not have been stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushUnknown<'a> {
    /// The id of the producer.
    pub producer: ProducerId,
    /// The message's sequence number.
    pub sequence: Sequence,
    /// The name of the broker's error code.
    #[serde(borrow)]
    pub code: Cow<'a, str>,
}

/// The place of a message in the log of a vbucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Position<'a> {
    /// The id of the cluster.
    #[serde(borrow)]
    pub cluster: Cow<'a, str>,
    /// The vbucket that the message is in.
    pub vbucket: VBucketId,
    /// The number that identifies the vbucket's log. When all copies are lost, a new, empty log with a higher number
    /// begins.
    pub lineage: Lineage,
    /// The leader epoch in which the message was stored.
    pub epoch: Epoch,
    /// The offset of the message.
    pub offset: Offset,
}

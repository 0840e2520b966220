//! The contract between the owners of records and their driver: the facts that they read, and the actions that they request.

use broky_proto::id::{ClusterId, Epoch, Lineage, MapVersion, Member, Offset, UserId, VBucketCount, VBucketId};
use broky_proto::v1::Open;
use broky_proto::wire::{Fields, stored_messages};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A request to the driver. The owner names each push and subscription with a `Ticket`, which it never reuses.
#[derive(Clone, PartialEq, Debug)]
pub enum Action<Ticket> {
    /// Push this encoded `PushRequest`, and pass its outcome to `handle_pushed`.
    Push(Ticket, Route, Bytes),
    /// Open a subscription whose deliveries include expired messages. A refusal is the answer to the first `Read`.
    Open(Ticket, Box<Open>),
    /// Pass the subscription's next frame, or the reason for its end, to `handle_delivery`.
    Read(Ticket),
    /// Let the subscription send its cursors when it has caught up.
    AskCursors(Ticket),
    /// Close the subscription, if it is open.
    Close(Ticket),
    /// Count this many bytes of the owners' memory in the node's [`NodeRoom`], instead of the previous number.
    CountHeap(usize),
}

/// The way of a push.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// To the leaders, like the messages of a client with this user's limit for retained values. The driver checks no permission.
    Leaders(UserId),
    /// To the worker's own shard, which rejects the messages in another epoch. They are never forwarded to a new leader.
    InEpoch {
        /// The epoch of the owner.
        epoch: Epoch,
        /// Whether the memory limit for records applies. It should only for a new owner: an existing one that could not store
        /// its progress would restart from outdated positions.
        is_limited: bool,
    },
}

/// The state of a worker's shard, by the worker's cluster map.
pub trait ShardView {
    /// The id of the cluster.
    fn cluster(&self) -> ClusterId;
    /// The cluster's number of vbuckets.
    fn vbuckets(&self) -> VBucketCount;
    /// The version of the map.
    fn map_version(&self) -> MapVersion;
    /// This worker.
    fn me(&self) -> WorkerAddress;
    /// `None` while the vbucket has no leader, or while this shard is recovering it.
    fn leader(&self, vbucket: VBucketId) -> Option<Lead>;
    /// The offset after the last message of a vbucket, committed or not.
    fn log_end(&self, vbucket: VBucketId) -> Offset;
    /// The offset after the last message that readers and [`ShardView::values`] see.
    fn readable_end(&self, vbucket: VBucketId) -> Offset;
    /// The retained values of a vbucket whose key_partition begins with `prefix`.
    fn values<'a>(&'a self, vbucket: VBucketId, prefix: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a>;
    /// One retained value, in the form of [`Value::stored`].
    fn value(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes>;
    /// The node's memory for the owners of records.
    fn room(&self) -> NodeRoom;

    /// Like [`ShardView::room`], at the node that has the least free memory for this shard's records.
    fn tightest_room(&self) -> NodeRoom {
        self.room()
    }

    /// `None` when this shard does not lead the vbucket.
    fn lead(&self, vbucket: VBucketId) -> Option<Lead> {
        self.leader(vbucket).filter(|lead| lead.leader == self.me())
    }
}

/// A worker of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct WorkerAddress {
    /// The process.
    pub member: Member,
    /// The number of the worker, which is also that of its shard.
    pub worker: u16,
}

/// The leadership of a vbucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lead {
    /// The worker that leads.
    pub leader: WorkerAddress,
    /// The leader epoch.
    pub epoch: Epoch,
    /// The history of the log.
    pub lineage: Lineage,
}

/// The memory that the consumer groups and the MQTT sessions of a node share.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct NodeRoom {
    /// The node's `--memory`.
    pub memory_bytes: usize,
    /// Their share of it.
    pub share_bytes: usize,
    /// The memory of their heap and of their records, with the new records of groups that wait for a commit.
    pub used_bytes: usize,
    /// The number of groups with saved messages.
    pub backlogs: usize,
}

/// A retained value.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "named as in a message")]
pub struct Value<'a> {
    pub key_partition: &'a [u8],
    pub key: &'a [u8],
    /// The encoded message, with its protobuf tag and length.
    pub stored: &'a Bytes,
}

impl<'a> Value<'a> {
    /// The name of the record. `None` for a value whose key does not begin with its key_partition and a slash.
    #[must_use]
    pub fn name(&self) -> Option<&'a [u8]> {
        self.key.strip_prefix(self.key_partition)?.strip_prefix(b"/")
    }

    /// The payload, as a slice of the stored message.
    #[must_use]
    pub fn payload(&self) -> Option<Bytes> {
        payload_of(self.stored)
    }
}

pub(crate) fn payload_of(stored: &Bytes) -> Option<Bytes> {
    let (_, message) = stored_messages(stored).next()?.ok()?;
    let fields = Fields::scan(message).ok()?;
    Some(stored.slice_ref(fields.payload.of(message)))
}

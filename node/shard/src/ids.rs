//! The ids of shards, links, requests and subscriptions.

use broky_proto::id::VBucketId;

/// The number of a shard within its node. A number from [`crate::ShardConfig::shards`] on belongs to a worker without vbuckets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ShardId(pub u16);

impl ShardId {
    /// The shard that owns a vbucket, at a node with this many shards.
    #[inline]
    #[must_use]
    pub fn of(vbucket: VBucketId, shards: u16) -> Self {
        Self(vbucket.0 % shards)
    }
}

/// Identifies the request that waits for the outcome of pushed messages. A shard returns the ticket with the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ticket {
    /// The worker that received the request.
    pub home: ShardId,
    /// The kind of request, and the number by which the receiving worker finds the request.
    pub waits: Waits,
}

/// A request that waits for an outcome. The worker finds the request by the number in the variant.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Waits {
    /// A client's request.
    Request(usize),
    /// The part of a request that the worker's router sent to one leader.
    Part(PartId),
    /// A push that another node has forwarded.
    Forwarded(usize),
}

/// Identifies a [`Part`](crate::Part): the messages of one request that go to one shard or node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PartId(pub u64);

/// Identifies a link on which this shard sends blocks to a follower. The caller chooses a new id for each link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionId(pub u64);

/// Identifies a link on which a leader sends blocks to this shard. The caller chooses a new id for each link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct InboundId(pub u64);

/// Identifies a link on which a leader relays messages to this shard, for subscriptions at this node. The caller
/// chooses a new id for each link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct UpstreamId(pub u64);

/// Identifies a request to another node for messages from before a subscription opened. The shard chooses a new id for
/// each request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct HistoryId(pub u64);

/// Identifies a subscription at its home. The id never refers to another subscription, even after this one has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct ReaderId {
    pub(crate) index: usize,
    pub(crate) generation: u64,
}

impl ReaderId {
    /// A small number that is unique among the *open* subscriptions of a worker. Use it to index other tables.
    #[must_use]
    pub fn index(self) -> usize {
        self.index
    }
}

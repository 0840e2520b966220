//! The messages between the workers of one node: pushes, their outcomes, and the frames of subscriptions.
//!
//! A post carries requests and results, and no state: each fact about a vbucket exists only at its shard. The caller
//! carries an opaque [`Post`] from one inbox to another, in a worker thread as in the simulator.
//!
//! The caller guarantees one thing: the posts from one worker to another arrive in order. A post can arrive arbitrarily
//! late. It can arrive after later posts of a third worker, after a newer cluster map, and after frames of other nodes.

use std::sync::Arc;

use broky_delivery::{Framed, InterestKey, Range};
use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::Open;
use broky_proto::wire::Push;
use bytes::Bytes;

use crate::ids::{ReaderId, ShardId, Ticket};
use crate::outcome::Reply;

/// Messages from one worker to another worker of the same node. The receiver passes them to [`crate::Shard::handle_post`].
#[derive(Debug)]
pub struct Post {
    pub(crate) from: ShardId,
    pub(crate) items: Vec<Item>,
}

impl Post {
    /// Whether a shard has sent this post to itself, to continue long work. The caller should run urgent work first. Any other
    /// post may overtake this one.
    #[must_use]
    pub fn is_bulk(&self) -> bool {
        matches!(self.items.as_slice(), [Item::Continue])
    }

    /// Whether the post has only pushes, their outcomes, and frames for readers. The shard only passes those on, so they need no clock.
    #[must_use]
    pub fn is_traffic(&self) -> bool {
        self.items.iter().all(|item| matches!(item, Item::Push(_) | Item::Reply(_) | Item::FromPart(..)))
    }
}

/// The unsent messages for other workers, in order for each receiver.
#[derive(Debug, Default)]
pub(crate) struct Posts(Vec<(ShardId, Vec<Item>)>);

impl Posts {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes all messages, as one post for each receiver.
    #[inline]
    pub(crate) fn take(&mut self, from: ShardId) -> impl Iterator<Item = (ShardId, Post)> {
        let mut posts = (!self.0.is_empty()).then(|| self.0.drain(..));
        std::iter::from_fn(move || posts.as_mut()?.next()).map(move |(to, items)| (to, Post { from, items }))
    }

    pub(crate) fn send(&mut self, to: ShardId, item: Item) {
        match self.0.iter_mut().find(|(known, _)| *known == to) {
            Some((_, items)) => items.push(item),
            None => self.0.push((to, vec![item])),
        }
    }
}

/// One message between workers.
#[derive(Debug)]
pub(crate) enum Item {
    /// The messages of a request that belong to the receiver's shard.
    Push(Handed),
    /// The outcome of messages that the receiver has handed out.
    Reply(Reply),
    /// An instruction for the receiver's part of one of the sender's subscriptions.
    ToPart(ReaderId, ToPart),
    /// The result of the sender's part of one of the receiver's subscriptions.
    FromPart(ReaderId, FromPart),
    /// The sender has posted copies of this size, and waits for the [`Item::Receipt`].
    AskReceipt(usize),
    /// The receiver's copies of this size have reached the sender.
    Receipt(usize),
    /// The node's memory is full, and the receiver has the oldest blocks or unused arenas.
    Trim,
    /// The sender has no shard, so the receiver counts the heap of its sessions.
    SessionBytes(usize),
    /// The receiver is the sender, and has [chores](crate::chores).
    Continue,
}

/// The messages of a request that belong to one shard.
#[derive(Debug)]
pub struct Handed {
    /// Identifies the request in the outcome of these messages.
    pub ticket: Ticket,
    /// The step that the shard's worker takes with the messages.
    pub handling: Handling,
    /// The bytes of the whole request.
    pub request: Bytes,
    /// The scanned request, with this shard's messages only.
    pub push: Push,
}

/// The step that a worker takes with the messages of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Handling {
    /// Pass them to [`Router::push`](crate::Router::push), which finds their leaders.
    Route,
    /// Pass them to [`Router::refuse`](crate::Router::refuse), because the node has no room for the request.
    Refuse,
    /// Pass them to [`crate::Shard::push`], because another node has routed them.
    Store,
}

/// The reader of a subscription, and its request.
#[derive(Debug)]
pub(crate) enum Opening {
    /// A client. Its subscription begins when readers see these vbuckets up to these offsets.
    Client(Open, Vec<(VBucketId, Offset)>),
    /// A consumer group. It gets expired messages too, because it must settle them.
    Group(Open),
    /// Another node, which fetches these older messages for one of its subscribers. It removes expired messages itself.
    History(InterestKey, Vec<(VBucketId, Range)>),
}

impl Opening {
    /// The credit with which the subscription begins. `None` when the reader sets no limit.
    pub(crate) fn credit(&self) -> Option<u64> {
        match self {
            Self::Client(open, _) | Self::Group(open) => (open.credit > 0).then_some(open.credit),
            Self::History(..) => None,
        }
    }
}

/// An instruction from the home of a subscription to one of its parts.
#[derive(Debug)]
pub(crate) enum ToPart {
    Open(Arc<Opening>),
    /// The transport has taken frames of this size.
    Taken(Load),
    /// Send the frames that are ready, and then [`FromPart::Answered`]. The number is the credit for these frames, if
    /// the subscription has a credit.
    Pull(Option<u64>),
    /// Send the cursors after catching up.
    Cursors,
    Close,
}

/// The result of a part, for the home of its subscription.
#[derive(Debug)]
pub(crate) enum FromPart {
    Frame(Framed),
    /// The part may have frames, and waits for [`ToPart::Pull`].
    Ready,
    /// Ends the answer to a pull.
    Answered(Demand),
    /// The part has sent all requested messages.
    Done,
    Ended(Refusal),
    /// The subscription holds evicted blocks, and the shard needs their memory.
    Cut,
}

/// Whether a part waits for a pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Demand {
    None,
    /// The part may have more frames, also such that need no credit.
    Any,
    /// The part has more messages, which need credit.
    Credit,
}

/// The memory of frames that a part has posted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Load {
    pub(crate) bytes: usize,
    /// The part of `bytes` that lies outside the arenas, so that the node's budget does not count it.
    pub(crate) copied_bytes: usize,
}

impl Load {
    /// Memory that a frame needs in a post and in a queue, in addition to its bytes.
    const OVERHEAD_BYTES: usize = 128;

    pub(crate) fn add(&mut self, frame: &Framed) {
        self.bytes += Self::OVERHEAD_BYTES + frame.bytes.len();
        self.copied_bytes += Self::OVERHEAD_BYTES + if frame.block.is_none() { frame.bytes.len() } else { 0 };
    }
}

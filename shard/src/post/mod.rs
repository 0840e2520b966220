//! The messages between the shards of one node: pushes, their outcomes, and the changes that readers see.
//!
//! A shard decides which other shard gets each message. Its caller only carries an opaque [`Post`] from one inbox to
//! another, in a worker thread as in the simulator.
//!
//! The caller guarantees one thing: the posts from one shard to another arrive in order. A post can arrive arbitrarily
//! late. It can arrive after later posts of a third shard, after a newer cluster map, and after frames of other nodes.

pub(crate) mod mirror;

use std::sync::Arc;

use broky_delivery::{BlockSeq, Coverage, FeedId, Want, WantId};
use broky_proto::wire::Push;
use bytes::Bytes;

use self::mirror::Mirror;
use crate::config::ShardId;
use crate::outbox::{Outbox, Reply, Ticket, Waits};
use crate::shard::Shard;
use crate::store::shards_of;

/// Messages from one shard to another shard of the same node. The receiver passes them to [`Shard::handle_post`].
#[derive(Debug)]
pub struct Post {
    from: ShardId,
    items: Vec<Item>,
}

/// The unsent messages for other shards, in order. Each has its receiver, or `None` when it is for all other shards.
#[derive(Debug, Default)]
pub struct Posts(Vec<(Option<ShardId>, Item)>);

impl Posts {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// One message between shards.
#[derive(Clone, Debug)]
pub(crate) enum Item {
    /// Store the messages of this request that belong to the receiver.
    Push(Handed),
    /// The outcome of the messages that the sender has stored.
    Reply(Reply),
    /// A change to the sender's vbuckets.
    Mirror(Mirror),
    /// The sender's subscriptions have added or dropped these interests.
    Wants(Vec<Want>),
    /// Answers [`Item::Wants`]: how far the sender has arranged that readers get all messages of an interest.
    Covered(WantId, Coverage),
    /// The sender needs memory. Disconnect the readers that still hold its evicted blocks, up to and including this
    /// one.
    Cut(BlockSeq),
    /// The sender waits for the memory of evicted blocks. Answer with [`Item::Released`].
    Release,
    /// The sender has dropped the receiver's blocks below this one.
    Released(BlockSeq),
}

/// A scanned request on its way to a shard.
#[derive(Clone, Debug)]
pub(crate) struct Handed {
    request: Bytes,
    push: Arc<Push>,
    ticket: Ticket,
}

impl Shard {
    /// Passes a scanned request to the shards of this node that own its messages. `now_unix_ns` is the wall clock. Each
    /// of these shards answers with one reply in the outbox of this shard.
    ///
    /// Returns whether a shard still holds the request's bytes.
    pub fn hand_out(&mut self, now_unix_ns: i64, request: &Bytes, push: Push, waits: Waits, out: &mut Outbox) -> bool {
        let home = self.config.shard;
        match shards_of(&push, self.config.vbuckets, self.config.shards).as_slice() {
            [] => false,
            [owner] if *owner == home && self.takes_pushes() => {
                self.push(now_unix_ns, request, &push, Ticket { home, waits }, out);
                false
            }
            owners => {
                let push = Arc::new(push);
                owners.iter().for_each(|owner| self.hand_to(now_unix_ns, *owner, (request, &push), waits, out));
                true
            }
        }
    }

    /// Like [`Shard::hand_out`], for a scanned request whose messages all belong to the shard `owner`.
    pub fn hand_to(
        &mut self,
        now_unix_ns: i64,
        owner: ShardId,
        (request, push): (&Bytes, &Arc<Push>),
        waits: Waits,
        out: &mut Outbox,
    ) {
        let ticket = Ticket { home: self.config.shard, waits };
        let handed = Handed { request: request.clone(), push: push.clone(), ticket };
        if owner == self.config.shard {
            self.store_handed(now_unix_ns, handed, out);
        } else {
            self.post_to(owner, Item::Push(handed), out);
        }
    }

    /// Removes everything that other shards must get from the outbox, and returns one post for each receiver.
    /// Afterwards, `out.replies` holds only the outcomes for this shard's own worker.
    pub fn take_posts(&self, out: &mut Outbox) -> Vec<(ShardId, Post)> {
        let from = self.config.shard;
        // Replies come last, so that a worker's readers can see a message before its producer gets the answer.
        let replies = out.replies.extract_if(.., |reply| reply.ticket.home != from);
        out.posts.0.extend(replies.map(|reply| (Some(reply.ticket.home), Item::Reply(reply))));
        if out.posts.is_empty() {
            return Vec::new();
        }
        let mut posts: Vec<_> =
            (0..self.config.shards).map(|to| (ShardId(to), Post { from, items: Vec::new() })).collect();
        for (receiver, item) in out.posts.0.drain(..) {
            match receiver {
                #[expect(clippy::indexing_slicing, reason = "every receiver is a shard of this node")]
                Some(to) => posts[usize::from(to.0)].1.items.push(item),
                None => {
                    let others = posts.iter_mut().filter(|(to, _)| *to != from);
                    others.for_each(|(_, post)| post.items.push(item.clone()));
                }
            }
        }
        posts.retain(|(_, post)| !post.items.is_empty());
        posts
    }

    /// Handles the messages of another shard of this node. `now_unix_ns` is the wall clock.
    pub fn handle_post(&mut self, now_unix_ns: i64, Post { from, items }: Post, out: &mut Outbox) {
        let feed = FeedId(from.0);
        for item in items {
            match item {
                Item::Push(handed) => self.store_handed(now_unix_ns, handed, out),
                Item::Reply(reply) => out.replies.push(reply),
                Item::Mirror(mirror) => self.apply(feed, mirror, out),
                Item::Wants(wants) => self.handle_wants(from, wants, out),
                Item::Covered(want, coverage) => self.delivery.set_coverage(want, feed, coverage, &mut out.wake),
                Item::Cut(through) => self.cut_holders_of(feed, through, out),
                Item::Release => self.post_to(from, Item::Released(self.delivery.feeds().oldest(feed)), out),
                Item::Released(below) => self.handle_released(from, below, out),
            }
        }
        self.store_waiting(now_unix_ns, out);
        self.settle_subscriptions(out);
        self.wake_relays(out);
    }

    /// Stores a request. While the shard has no room, the request waits behind the earlier ones.
    fn store_handed(&mut self, now_unix_ns: i64, handed: Handed, out: &mut Outbox) {
        if self.takes_pushes() {
            self.push(now_unix_ns, &handed.request, &handed.push, handed.ticket, out);
        } else {
            self.memory.waiting.push_back(handed);
        }
    }

    fn store_waiting(&mut self, now_unix_ns: i64, out: &mut Outbox) {
        while !self.memory.releases.is_overdue()
            && let Some(handed) = self.memory.waiting.pop_front()
        {
            self.push(now_unix_ns, &handed.request, &handed.push, handed.ticket, out);
        }
    }

    pub(crate) fn post_to(&self, to: ShardId, item: Item, out: &mut Outbox) {
        assert_ne!(to, self.config.shard, "a shard sends no post to itself");
        out.posts.0.push((Some(to), item));
    }

    /// Sends a message to all other shards. Does not create the message when the node has one shard.
    pub(crate) fn post_to_all(&self, item: impl FnOnce() -> Item, out: &mut Outbox) {
        if self.config.shards > 1 {
            out.posts.0.push((None, item()));
        }
    }
}

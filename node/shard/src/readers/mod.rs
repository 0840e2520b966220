//! Subscriptions across the shards of a node.
//!
//! A subscription lives at its *home*: the worker that has the connection. It has one *part* at each shard that owns
//! wanted vbuckets. A part is an ordinary subscription of that shard's [`Delivery`](broky_delivery::Delivery). So each
//! block is matched once, at its shard, and a worker without an interested reader does nothing for it.
//!
//! The home merges the frames of the parts ([`merge`]). It polls the part at its own shard directly. The other shards
//! post their frames to the home ([`parts`]). Such a frame refers to the block's bytes, and copies nothing.
//!
//! **Invariant:** the frames of one part reach the transport in order, and none is dropped unless the subscription
//! ends. Each vbucket belongs to one part. So the order and the gaps of a vbucket are those that its shard decided.

mod confirmation;
mod merge;
mod parts;

use std::sync::Arc;

use broky_delivery::{HEARTBEAT_SLOTS, InterestKey, Poll, SubscriptionId, Work};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{ErrorCode, Open};
use slab::Slab;

use self::merge::{Merge, Step};
pub(crate) use self::parts::Parts;
use crate::budget::Rounds;
use crate::ids::{ReaderId, ShardId};
use crate::outbox::Outbox;
use crate::post::{FromPart, Item, Opening, ToPart};
use crate::shard::Shard;

/// The subscriptions whose home is this worker.
#[derive(Default, Debug)]
pub(crate) struct Readers {
    table: Slab<Merge>,
    generation: u64,
    heartbeat_slot: usize,
    pub(crate) rounds: Rounds,
}

impl Readers {
    fn get(&self, id: ReaderId) -> Option<&Merge> {
        self.table.get(id.index).filter(|merge| merge.id() == id)
    }

    fn get_mut(&mut self, id: ReaderId) -> Option<&mut Merge> {
        self.table.get_mut(id.index).filter(|merge| merge.id() == id)
    }
}

/// The figures of a subscription that only its home knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HomeProgress {
    /// Messages that the worker has handed to the transport.
    pub sent_messages: u64,
    /// Messages that other shards have posted, and that the transport has not taken.
    pub queued_messages: u64,
    /// Time when the oldest queued message was stored, in Unix nanoseconds.
    pub queued_since: Option<i64>,
}

impl Shard {
    /// Opens a client's subscription, with this worker as its home. The first frame confirms the subscription.
    ///
    /// # Errors
    /// See [`broky_delivery::Delivery::open`]. When another shard rejects the start position,
    /// [`Shard::poll_subscription`] returns the refusal.
    pub fn open_subscription(&mut self, open: Open, out: &mut Outbox) -> Result<ReaderId, Refusal> {
        self.open_subscription_after(open, Vec::new(), out)
    }

    /// Like [`Shard::open_subscription`], but the subscription begins only when this node has reached `ends`. These come from
    /// [`PartOutcome::into_ends`](crate::PartOutcome::into_ends).
    ///
    /// # Errors
    /// See [`Shard::open_subscription`].
    pub fn open_subscription_after(
        &mut self,
        open: Open,
        ends: Vec<(VBucketId, Offset)>,
        out: &mut Outbox,
    ) -> Result<ReaderId, Refusal> {
        let vbuckets = InterestKey::of(&open)?.vbuckets(self.config.vbuckets);
        self.open_reader(Opening::Client(open, ends), vbuckets, out)
    }

    /// Like [`Shard::open_subscription`], for a consumer group. Its frames include expired messages. It gets no
    /// heartbeats, and its cursors in rounds ([`broky_delivery::Delivery::open_source`]).
    ///
    /// # Errors
    /// See [`Shard::open_subscription`].
    pub fn open_group_source(&mut self, open: Open, out: &mut Outbox) -> Result<ReaderId, Refusal> {
        let vbuckets = InterestKey::of(&open)?.vbuckets(self.config.vbuckets);
        self.open_reader(Opening::Group(open), vbuckets, out)
    }

    /// Opens a part at each shard that owns one of `vbuckets`. `None` stands for all vbuckets.
    pub(crate) fn open_reader(
        &mut self,
        opening: Opening,
        vbuckets: Option<Vec<VBucketId>>,
        out: &mut Outbox,
    ) -> Result<ReaderId, Refusal> {
        let (home, shards) = (self.config.shard, self.config.shards);
        let mut owners: Vec<ShardId> = match vbuckets.filter(|vbuckets| !vbuckets.is_empty()) {
            Some(vbuckets) => vbuckets.into_iter().map(|vbucket| ShardId::of(vbucket, shards)).collect(),
            None => (0..shards.min(self.config.vbuckets.get())).map(ShardId).collect(),
        };
        owners.sort_unstable();
        owners.dedup();
        self.readers.generation += 1;
        let id = ReaderId { index: self.readers.table.vacant_key(), generation: self.readers.generation };
        let own = owners.contains(&home).then(|| self.open_part((home, id), &opening, out)).transpose();
        self.settle_subscriptions(out);
        self.readers.table.insert(Merge::new(id, &owners, own?.map(|part| (home, part)), &opening));
        let opening = Arc::new(opening);
        for owner in owners.into_iter().filter(|owner| *owner != home) {
            out.posts.send(owner, Item::ToPart(id, ToPart::Open(opening.clone())));
        }
        Ok(id)
    }

    /// Returns the next frame for a subscription, or the reason why there is none. After [`Poll::Pending`], poll again
    /// when [`Outbox::wake`] lists the subscription. `cluster_ns` reads the cluster clock.
    pub fn poll_subscription(&mut self, cluster_ns: &dyn Fn() -> i64, id: ReaderId, out: &mut Outbox) -> Poll {
        let Self { readers, parts, delivery, .. } = self;
        let Some(merge) = readers.get_mut(id) else {
            return Poll::Ended(Refusal::new(ErrorCode::Unspecified, "the subscription is closed"));
        };
        let version = delivery.map_version();
        let poll_own = |part, credit| parts.poll(delivery, part, credit, cluster_ns, &mut Work::default());
        match merge.poll(version, poll_own, &mut out.posts) {
            Step::Heartbeat => Poll::Frame(delivery.heartbeat()),
            Step::Cursors(cursors) => Poll::Frame(frame::join(&[cursors, delivery.heartbeat()])),
            Step::Poll(poll) => poll,
        }
    }

    /// Allows a subscription to get this many more messages. The caller must poll the subscription after that. A
    /// subscription that was opened without credit ends with `ProtocolViolation`.
    pub fn add_credit(&mut self, id: ReaderId, messages: u64) {
        if let Some(merge) = self.readers.get_mut(id) {
            merge.add_credit(messages);
        }
    }

    /// Lets each part of a [source](Shard::open_group_source) send its cursors when it has caught up.
    pub fn ask_cursors(&mut self, id: ReaderId, out: &mut Outbox) {
        if let Some(part) = self.readers.get(id).and_then(|merge| merge.tell_parts(|| ToPart::Cursors, &mut out.posts))
        {
            self.ask_part_for_cursors(part, out);
        }
    }

    fn ask_part_for_cursors(&mut self, part: SubscriptionId, out: &mut Outbox) {
        self.delivery.ask_cursors(part);
        out.woken_parts.push(part);
    }

    /// Sends a subscription no heartbeats while it is idle, because its connection has heartbeats.
    pub fn omit_idle_heartbeats(&mut self, id: ReaderId) {
        if let Some(merge) = self.readers.get_mut(id) {
            merge.omit_idle_heartbeats();
        }
    }

    /// Closes the parts of a subscription, and drops its queued frames. The next poll returns the reason that ended the
    /// subscription. Call this for a subscription in [`Outbox::cut`] that has no transport to close.
    pub fn release_subscription(&mut self, id: ReaderId, out: &mut Outbox) {
        let own = self.readers.get_mut(id).and_then(|merge| merge.close_parts(&mut out.posts));
        if let Some(part) = own {
            self.close_part(part);
            self.settle_subscriptions(out);
        }
    }

    /// Removes a subscription. Call it when the reader leaves, and after [`Poll::Done`] or [`Poll::Ended`].
    pub fn close_subscription(&mut self, id: ReaderId, out: &mut Outbox) {
        self.release_subscription(id, out);
        if self.readers.get(id).is_some() {
            self.readers.table.remove(id.index);
        }
    }

    /// Ends every subscription of this worker with the same refusal.
    pub fn end_subscriptions(&mut self, refusal: &Refusal, out: &mut Outbox) {
        for (_, merge) in &mut self.readers.table {
            merge.end(refusal.clone());
            out.wake.push(merge.id());
        }
    }

    /// Makes the heartbeats of one share of the subscriptions due. It takes [`HEARTBEAT_SLOTS`] calls to reach all
    /// subscriptions, so the node does not send all heartbeats at once.
    pub fn handle_heartbeat(&mut self, out: &mut Outbox) {
        // A round that another shard has begun may satisfy this one.
        let is_current = self.readers.rounds == self.config.memory.rounds();
        if self.delivery.handle_heartbeat(&mut out.woken_parts) && is_current {
            self.config.memory.request_round();
        }
        self.follow_rounds(out);
        self.watch_histories(out);
        self.renew_census();
        let Readers { table, heartbeat_slot, .. } = &mut self.readers;
        *heartbeat_slot = (*heartbeat_slot + 1) % HEARTBEAT_SLOTS;
        for index in (*heartbeat_slot..table.capacity()).step_by(HEARTBEAT_SLOTS) {
            if let Some(merge) = table.get_mut(index)
                && merge.handle_heartbeat(&mut out.posts)
            {
                out.wake.push(merge.id());
            }
        }
    }

    pub(crate) fn handle_from_part(&mut self, from: ShardId, id: ReaderId, result: FromPart, out: &mut Outbox) {
        // A part sends until the notice of the closed subscription reaches its shard.
        let Some(merge) = self.readers.get_mut(id) else { return };
        if matches!(result, FromPart::Cut) && !merge.is_cut() {
            out.cut.push(id);
        }
        merge.handle_part(from, result);
        if out.wake.last() != Some(&id) {
            out.wake.push(id);
        }
    }

    /// Whether the subscription's confirmation has been returned by a poll. Also true if the subscription is closed.
    #[must_use]
    pub fn has_begun(&self, id: ReaderId) -> bool {
        self.readers.get(id).is_none_or(Merge::has_begun)
    }

    /// Number of subscriptions whose home is this worker.
    #[must_use]
    pub fn subscriptions(&self) -> usize {
        self.readers.table.len()
    }

    /// Number of messages that a subscription has handed to its transport.
    #[must_use]
    pub fn sent_messages(&self, id: ReaderId) -> u64 {
        self.readers.get(id).map_or(0, Merge::sent_messages)
    }

    /// The progress of a subscription at its home. Takes O(queued frames).
    #[must_use]
    pub fn home_progress(&self, id: ReaderId) -> Option<HomeProgress> {
        self.readers.get(id).map(Merge::progress)
    }

    /// This shard's parts of the subscriptions of the worker `home`, each with its id in [`Shard::delivery`].
    /// They ascend, and begin after the subscription `after`. The default id is below all others.
    pub fn parts_of(&self, home: ShardId, after: ReaderId) -> impl Iterator<Item = (ReaderId, SubscriptionId)> {
        self.parts.of(home, after)
    }
}

/// The reason that ends a subscription in [`Outbox::cut`].
fn memory_pressure() -> Refusal {
    Refusal::new(ErrorCode::MemoryPressure, "the stalled subscriber held memory the node needs")
}

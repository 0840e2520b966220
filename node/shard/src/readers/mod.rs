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
mod rounds;

use std::sync::Arc;

use broky_delivery::{Framed, HEARTBEAT_SLOTS, InterestKey, Poll, Range, SubscriptionId, Work};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{ErrorCode, Open};
use slab::Slab;

use self::merge::{Merge, Step};
pub(crate) use self::parts::{Parts, Pull};
pub(crate) use self::rounds::Rounds;
use crate::config::ShardId;
use crate::outbox::Outbox;
use crate::post::Item;
use crate::shard::Shard;

/// Identifies a subscription at its home. The id never refers to another subscription, even after this one has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct ReaderId {
    index: usize,
    generation: u64,
}

impl ReaderId {
    /// A small number that is unique among the *open* subscriptions of a worker. Use it to index other tables.
    #[must_use]
    pub fn index(self) -> usize {
        self.index
    }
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
    fn credit(&self) -> Option<u64> {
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
    bytes: usize,
    /// The part of `bytes` that lies outside the arenas, so that the node's budget does not count it.
    copied_bytes: usize,
}

impl Load {
    /// Memory that a frame needs in a post and in a queue, in addition to its bytes.
    const OVERHEAD_BYTES: usize = 128;

    fn add(&mut self, frame: &Framed) {
        self.bytes += Self::OVERHEAD_BYTES + frame.bytes.len();
        self.copied_bytes += Self::OVERHEAD_BYTES + if frame.block.is_none() { frame.bytes.len() } else { 0 };
    }
}

/// The subscriptions whose home is this worker.
#[derive(Default, Debug)]
pub(crate) struct Readers {
    table: Slab<Merge>,
    generation: u64,
    heartbeat_slot: usize,
    rounds: Rounds,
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

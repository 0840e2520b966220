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
mod receipts;

use std::sync::Arc;

use broky_delivery::{Delivery, HEARTBEAT_SLOTS, Poll, SubscriptionId, Work};
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::id::VBucketId;
use broky_proto::v1::ErrorCode;
use slab::Slab;

pub(crate) use self::merge::Merge;
use self::merge::Step;
pub(crate) use self::parts::Poster;
use self::parts::{Owner, Parts};
use crate::config::ShardConfig;
use crate::ids::{ReaderId, ShardId};
use crate::outbox::Outbox;
use crate::post::{FromPart, Item, Opening, ToPart};

/// The subscriptions whose home is this worker, and the parts of all subscriptions at this shard.
#[derive(Default, Debug)]
pub(crate) struct Readers {
    table: Slab<Merge>,
    generation: u64,
    heartbeat_slot: usize,
    pub(crate) parts: Parts,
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

impl Readers {
    pub(crate) fn get(&self, id: ReaderId) -> Option<&Merge> {
        self.table.get(id.index).filter(|merge| merge.id() == id)
    }

    pub(crate) fn get_mut(&mut self, id: ReaderId) -> Option<&mut Merge> {
        self.table.get_mut(id.index).filter(|merge| merge.id() == id)
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// The id for the next call of [`Readers::open`].
    pub(crate) fn next_id(&mut self) -> ReaderId {
        self.generation += 1;
        ReaderId { index: self.table.vacant_key(), generation: self.generation }
    }

    /// Adds a subscription, and opens its parts at the other `owners`. `own` is its part at this worker's shard.
    pub(crate) fn open(
        &mut self,
        (home, id): Owner,
        owners: Vec<ShardId>,
        own: Option<SubscriptionId>,
        opening: Opening,
        out: &mut Outbox,
    ) {
        self.table.insert(Merge::new(id, &owners, own.map(|part| (home, part)), &opening));
        let opening = Arc::new(opening);
        for owner in owners.into_iter().filter(|owner| *owner != home) {
            out.posts.send(owner, Item::ToPart(id, ToPart::Open(opening.clone())));
        }
    }

    pub(crate) fn remove(&mut self, id: ReaderId) {
        if self.get(id).is_some() {
            self.table.remove(id.index);
        }
    }

    #[inline]
    pub(crate) fn poll(
        &mut self,
        delivery: &mut Delivery,
        cluster_ns: &dyn Fn() -> i64,
        id: ReaderId,
        out: &mut Outbox,
    ) -> Poll {
        let Self { table, parts, .. } = self;
        let Some(merge) = table.get_mut(id.index).filter(|merge| merge.id() == id) else {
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

    pub(crate) fn end_all(&mut self, refusal: &Refusal, out: &mut Outbox) {
        for (_, merge) in &mut self.table {
            merge.end(refusal.clone());
            out.wake.push(merge.id());
        }
    }

    pub(crate) fn handle_heartbeat(&mut self, out: &mut Outbox) {
        let Self { table, heartbeat_slot, .. } = self;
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
        let Some(merge) = self.get_mut(id) else { return };
        if matches!(result, FromPart::Cut) && !merge.is_cut() {
            out.cut.push(id);
        }
        merge.handle_part(from, result);
        if out.wake.last() != Some(&id) {
            out.wake.push(id);
        }
    }
}

/// The shards that own one of `vbuckets`, ascending. `None` stands for all vbuckets.
pub(crate) fn owners_of(vbuckets: Option<Vec<VBucketId>>, config: &ShardConfig) -> Vec<ShardId> {
    let shards = config.shards;
    let mut owners: Vec<ShardId> = match vbuckets.filter(|vbuckets| !vbuckets.is_empty()) {
        Some(vbuckets) => vbuckets.into_iter().map(|vbucket| ShardId::of(vbucket, shards)).collect(),
        None => (0..shards.min(config.vbuckets.get())).map(ShardId).collect(),
    };
    owners.sort_unstable();
    owners.dedup();
    owners
}

/// The reason that ends a subscription in [`Outbox::cut`].
fn memory_pressure() -> Refusal {
    Refusal::new(ErrorCode::MemoryPressure, "the stalled subscriber held memory the node needs")
}

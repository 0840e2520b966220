//! Long work that a shard continues by itself, one step at a time.
//!
//! After a step, the shard queues the rest as a *chore*, and sends a [`Post`](crate::Post) to itself. So the worker's other
//! tasks run in between, and the caller needs no timer. Each such post runs one step, and the chores take turns.
//!
//! **Invariant:** while the queue has chores, exactly one such post is under way.

use std::collections::VecDeque;

use broky_delivery::{Delivery, SubscriptionId};

use crate::ids::{SessionId, ShardId};
use crate::outbox::Outbox;
use crate::post::{Item, Load};

#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Chore {
    /// Post more frames of a part to its home.
    PostFrames(SubscriptionId),
    /// Continue a part's answer to a pull.
    AnswerPull(SubscriptionId, Pull),
    /// Send a follower more of the retained values that it lacks.
    SendValues(SessionId),
    /// Free more retained values of discarded logs.
    FreeValues,
    /// Forget more producers and keys from before the retry window.
    ForgetProducers,
    /// Continue an eviction.
    MakeRoom,
    /// Run a [step](broky_delivery::Delivery::step) of the subscriptions and relays.
    Delivery,
}

/// The progress of the answer to a pull.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct Pull {
    /// The rest of the lent credit. `None` if the reader set no limit.
    pub(crate) credit: Option<u64>,
    pub(crate) posted: Load,
    pub(crate) steps: usize,
}

/// At most one chore for each part and each link, and one of each other kind.
#[derive(Debug)]
pub(crate) struct Chores {
    shard: ShardId,
    queue: VecDeque<Chore>,
    is_posted: bool,
    /// Whether the queue has [`Chore::Delivery`].
    has_delivery: bool,
}

impl Chores {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self { shard, queue: VecDeque::new(), is_posted: false, has_delivery: false }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<Chore> {
        self.queue.pop_front().inspect(|chore| self.has_delivery &= *chore != Chore::Delivery)
    }

    /// Queues [`Chore::Delivery`] if it has work, and is not queued already.
    #[inline]
    pub(crate) fn defer_delivery(&mut self, delivery: &Delivery, out: &mut Outbox) {
        if delivery.has_steps() && !std::mem::replace(&mut self.has_delivery, true) {
            self.defer(Chore::Delivery, out);
        }
    }

    /// Notes that the shard's post to itself has arrived. Call [`Chores::post`] after the step.
    pub(crate) fn handle_post(&mut self) {
        self.is_posted = false;
    }

    /// Queues a chore unless it is queued already. Takes O(chores).
    pub(crate) fn defer_once(&mut self, chore: Chore, out: &mut Outbox) {
        if !self.queue.contains(&chore) {
            self.defer(chore, out);
        }
    }

    pub(crate) fn defer(&mut self, chore: Chore, out: &mut Outbox) {
        self.queue.push_back(chore);
        self.post(out);
    }

    pub(crate) fn post(&mut self, out: &mut Outbox) {
        if !self.is_posted && !self.queue.is_empty() {
            self.is_posted = true;
            out.posts.send(self.shard, Item::Continue);
        }
    }
}

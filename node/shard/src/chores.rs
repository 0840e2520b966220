//! Long work that a shard continues by itself, one step at a time.
//!
//! After a step, the shard queues the rest as a *chore*, and sends a [`Post`](crate::Post) to itself. So the worker's other
//! tasks run in between, and the caller needs no timer. Each such post runs one step, and the chores take turns.
//!
//! **Invariant:** while the queue has chores, exactly one such post is under way.

use std::collections::VecDeque;

use broky_delivery::SubscriptionId;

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
}

/// The progress of the answer to a pull.
#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct Pull {
    /// The rest of the lent credit. `None` if the reader set no limit.
    pub(crate) credit: Option<u64>,
    pub(crate) posted: Load,
    pub(crate) steps: usize,
}

/// At most one chore for each part and each link, and one for dropped values.
#[derive(Debug)]
pub(crate) struct Chores {
    shard: ShardId,
    queue: VecDeque<Chore>,
    is_posted: bool,
}

impl Chores {
    pub(crate) fn new(shard: ShardId) -> Self {
        Self { shard, queue: VecDeque::new(), is_posted: false }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<Chore> {
        self.queue.pop_front()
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

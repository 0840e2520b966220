//! Long work that a shard continues by itself, one step at a time.
//!
//! After a step, the shard queues the rest as a *chore*, and sends a [`Post`](crate::Post) to itself. So the worker's other
//! tasks run in between, and the caller needs no timer. Each such post runs one step, and the chores take turns.
//!
//! **Invariant:** while the queue has chores, exactly one such post is under way.

use std::collections::VecDeque;

use broky_delivery::SubscriptionId;

use crate::ids::SessionId;
use crate::outbox::Outbox;
use crate::post::{Item, Load};
use crate::shard::Shard;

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
#[derive(Default, Debug)]
pub(crate) struct Chores {
    queue: VecDeque<Chore>,
    is_posted: bool,
}

impl Shard {
    /// Queues a chore unless it is queued already. Takes O(chores).
    pub(crate) fn defer_once(&mut self, chore: Chore, out: &mut Outbox) {
        if !self.chores.queue.contains(&chore) {
            self.defer(chore, out);
        }
    }

    pub(crate) fn defer(&mut self, chore: Chore, out: &mut Outbox) {
        self.chores.queue.push_back(chore);
        self.post_for_chores(out);
    }

    /// Handles the shard's post to itself.
    pub(crate) fn continue_chores(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) {
        self.chores.is_posted = false;
        self.step_chores(cluster_ns, out);
        self.post_for_chores(out);
    }

    /// Runs one step of the next chore. Returns whether chores remain.
    ///
    /// A caller can hold back a [bulk post](crate::Post::is_bulk), and call this until no chore remains. Then the steps do not
    /// wait in a busy inbox. The caller must still pass that post to the shard.
    pub fn step_chores(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) -> bool {
        match self.chores.queue.pop_front() {
            Some(Chore::PostFrames(id)) => self.continue_posting(cluster_ns, id, out),
            Some(Chore::AnswerPull(id, pull)) => self.answer_pull(cluster_ns, id, pull, out),
            Some(Chore::SendValues(id)) => self.send_values(id, out),
            Some(Chore::FreeValues) => self.free_dropped_values(out),
            None => {}
        }
        self.settle_subscriptions(out);
        !self.chores.queue.is_empty()
    }

    fn post_for_chores(&mut self, out: &mut Outbox) {
        if !self.chores.is_posted && !self.chores.queue.is_empty() {
            self.chores.is_posted = true;
            out.posts.send(self.config.shard, Item::Continue);
        }
    }
}

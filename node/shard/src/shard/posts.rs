//! The entry points for the [posts](crate::post) between the workers of a node, and for [chores](crate::chores).

use broky_proto::wire::{Entry, Push};
use bytes::Bytes;

use super::Shard;
use crate::chores::Chore;
use crate::config::ShardConfig;
use crate::ids::{ShardId, Ticket, Waits};
use crate::memory::Heap;
use crate::outbox::Outbox;
use crate::post::{Handed, Handling, Item, Post};
use crate::route::divide::divide;

impl Shard {
    /// Whether a request has messages, and this shard owns all of them. Then it needs no [`Shard::hand_out`].
    #[inline]
    #[must_use]
    pub fn owns_all(&self, push: &Push) -> bool {
        let ShardConfig { shard, shards, vbuckets, .. } = self.config;
        let is_own = |entry: &Entry| ShardId::of(vbuckets.vbucket_of(entry.token), shards) == shard;
        !push.entries.is_empty() && (shards == 1 && shard == ShardId(0) || push.entries.iter().all(is_own))
    }

    /// Divides a scanned request among the shards that own its messages. Returns the messages of this shard, and posts
    /// the others. All outcomes arrive in [`Outbox::replies`], with `waits` in their ticket.
    pub fn hand_out(
        &self,
        request: Bytes,
        push: Push,
        (waits, handling): (Waits, Handling),
        out: &mut Outbox,
    ) -> Option<Handed> {
        let home = self.config.shard;
        let ticket = Ticket { home, waits };
        // The count of bytes in transit omits a refused request, so a post must not keep its bytes.
        let request = if handling == Handling::Refuse { Bytes::new() } else { request };
        let mut own = None;
        divide(push, self.config.vbuckets, self.config.shards, |owner, push| {
            let handed = Handed { ticket, handling, request: request.clone(), push };
            match owner == home {
                true => own = Some(handed),
                false => out.posts.send(owner, Item::Push(handed)),
            }
        });
        own
    }

    /// Completes the outbox, and returns one post for each worker that must get messages. Call this before carrying out
    /// any other action. Afterwards, `out.wake` and `out.replies` concern only this worker.
    ///
    /// `cluster_ns` reads the cluster clock.
    #[inline]
    pub fn take_posts<'a>(
        &mut self,
        cluster_ns: &dyn Fn() -> i64,
        out: &'a mut Outbox,
    ) -> impl Iterator<Item = (ShardId, Post)> + use<'a> {
        self.complete(cluster_ns, out);
        out.posts.take(self.config.shard)
    }

    fn complete(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) {
        self.memory.order.offer_time(cluster_ns);
        if !out.woken_parts.is_empty() {
            self.poster().serve_woken_parts(cluster_ns, out);
        }
        self.chores.defer_delivery(&self.delivery, out);
        let from = self.config.shard;
        if out.replies.iter().all(|reply| reply.ticket.home == from) {
            return;
        }
        // Replies come last, so that a worker's readers can see a message before its producer gets the answer.
        for reply in out.replies.extract_if(.., |reply| reply.ticket.home != from) {
            out.posts.send(reply.ticket.home, Item::Reply(reply));
        }
    }

    /// Handles the messages of another worker of this node. `cluster_ns` reads the cluster clock.
    pub fn handle_post(&mut self, cluster_ns: &dyn Fn() -> i64, post: Post, out: &mut Outbox) {
        let is_traffic = post.is_traffic();
        let Post { from, items } = post;
        for item in items {
            match item {
                Item::Push(handed) => out.handed.push(handed),
                Item::Reply(reply) => out.replies.push(reply),
                Item::ToPart(reader, request) => self.poster().handle_to_part(cluster_ns, (from, reader), request, out),
                Item::FromPart(reader, result) => self.readers.handle_from_part(from, reader, result, out),
                Item::AskReceipt(bytes) => out.posts.send(from, Item::Receipt(bytes)),
                Item::Receipt(bytes) => self.poster().handle_receipt(bytes, out),
                Item::Continue => self.continue_chores(cluster_ns, out),
                Item::Trim => self.allocator().trim(out),
                Item::SessionBytes(bytes) => self.allocator().count_heap(Heap::Sessions(from), bytes, out),
            }
        }
        if !is_traffic {
            self.settle_subscriptions(out);
        }
    }

    /// Handles the shard's post to itself.
    fn continue_chores(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) {
        self.chores.handle_post();
        self.step_chores(cluster_ns, out);
        self.chores.post(out);
    }

    /// Runs one step of the next chore. Returns whether chores remain.
    ///
    /// A caller can hold back a [bulk post](crate::Post::is_bulk), and call this until no chore remains. Then the steps do not
    /// wait in a busy inbox. The caller must still pass that post to the shard.
    pub fn step_chores(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) -> bool {
        match self.chores.pop() {
            Some(Chore::PostFrames(id)) => self.poster().continue_posting(cluster_ns, id, out),
            Some(Chore::AnswerPull(id, pull)) => self.poster().answer_pull(cluster_ns, id, pull, out),
            Some(Chore::SendValues(id)) => self.send_values(id, out),
            Some(Chore::FreeValues) => self.free_dropped_values(out),
            Some(Chore::ForgetProducers) => self.forget_old_producers(out),
            Some(Chore::MakeRoom) => self.allocator().make_room(out),
            Some(Chore::Delivery) => {
                self.delivery.step(&mut out.woken_parts);
                self.allocator().count_interests(out);
            }
            None => {}
        }
        self.settle_subscriptions(out);
        !self.chores.is_empty()
    }
}

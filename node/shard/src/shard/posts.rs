//! The entry points for the [posts](crate::post) between the workers of a node, and for [chores](crate::chores).

use broky_proto::wire::Push;
use bytes::Bytes;

use super::Shard;
use crate::chores::Chore;
use crate::ids::{ShardId, Ticket, Waits};
use crate::memory::Heap;
use crate::outbox::Outbox;
use crate::post::{Handed, Handling, Item, Post};
use crate::route::divide::divide;

impl Shard {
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
    pub fn take_posts(&mut self, cluster_ns: &dyn Fn() -> i64, out: &mut Outbox) -> Vec<(ShardId, Post)> {
        self.memory.order.offer_time(cluster_ns);
        if !out.woken_parts.is_empty() {
            self.poster().serve_woken_parts(cluster_ns, out);
        }
        self.chores.defer_delivery(&self.delivery, out);
        if out.replies.is_empty() && out.posts.is_empty() {
            return Vec::new();
        }
        let from = self.config.shard;
        // Replies come last, so that a worker's readers can see a message before its producer gets the answer.
        for reply in out.replies.extract_if(.., |reply| reply.ticket.home != from) {
            out.posts.send(reply.ticket.home, Item::Reply(reply));
        }
        out.posts.take(from)
    }

    /// Handles the messages of another worker of this node. `cluster_ns` reads the cluster clock.
    pub fn handle_post(&mut self, cluster_ns: &dyn Fn() -> i64, Post { from, items }: Post, out: &mut Outbox) {
        for item in items {
            match item {
                Item::Push(handed) => out.handed.push(handed),
                Item::Reply(reply) => out.replies.push(reply),
                Item::ToPart(reader, request) => self.poster().handle_to_part(cluster_ns, (from, reader), request, out),
                Item::FromPart(reader, result) => self.readers.handle_from_part(from, reader, result, out),
                Item::Continue => self.continue_chores(cluster_ns, out),
                Item::Trim => self.allocator().trim(out),
                Item::SessionBytes(bytes) => self.allocator().count_heap(Heap::Sessions(from), bytes, out),
            }
        }
        self.settle_subscriptions(out);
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

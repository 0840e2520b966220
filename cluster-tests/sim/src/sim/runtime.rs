//! The surroundings of a worker's core during one step.

use broky_host::worker::Runtime;
use broky_proto::time::{PushTime, Timestamp};
use broky_proto::wire::Push;
use broky_shard::{Post, Reply, ShardId, Ticket};
use bytes::Bytes;

/// Gives a core its clocks, and records its posts and the steps of its shard.
#[derive(Default)]
pub(super) struct StepRuntime {
    pub(super) now: Timestamp,
    pub(super) time: PushTime,
    /// Whether the node has no room for a request.
    pub(super) is_overloaded: bool,
    /// The size of this worker's requests that count as waiting.
    pub(super) waiting_bytes: usize,
    pub(super) posts: Vec<(ShardId, Post)>,
    pub(super) stored: Vec<(Bytes, Push, Ticket)>,
    /// The replies of the shard. `None` when the step has not changed the shard.
    pub(super) replies: Option<Vec<Reply>>,
}

impl Runtime for StepRuntime {
    fn now(&self) -> Timestamp {
        self.now
    }

    fn unix_ns(&self) -> i64 {
        self.time.unix_ns
    }

    fn cluster_ns(&self) -> i64 {
        self.time.cluster_ns
    }

    fn post(&mut self, to: ShardId, post: Post) {
        self.posts.push((to, post));
    }

    fn may_wait(&self, _: usize) -> bool {
        !self.is_overloaded
    }

    fn count_waiting(&mut self, bytes_before: usize, bytes: usize) {
        self.waiting_bytes = (self.waiting_bytes + bytes).checked_sub(bytes_before).unwrap();
    }

    fn watch_store(&mut self, request: &Bytes, push: &Push, ticket: Ticket) {
        self.stored.push((request.clone(), push.clone(), ticket));
    }

    fn watch_change<'a>(&mut self, replies: impl Iterator<Item = &'a Reply>) {
        self.replies.get_or_insert_default().extend(replies.cloned());
    }
}

//! The clocks, inboxes and limits that a worker's core uses.

use std::sync::Arc;
use std::time::Instant;

use broky_control::ClusterTime;
use broky_host::worker::Runtime;
use broky_proto::time::Timestamp;
use broky_shard::{Post, ShardId};

use super::{Inboxes, ToWorker, WorkerConfig, now_unix_ns};
use crate::memory::account::{Account, Charge, Purpose};
use crate::threads::task_time;

/// A worker's monotonic clock. Its initial value is 24 hours, so that subtracting a long period does not underflow.
#[derive(Clone, Copy)]
pub(super) struct Clock {
    started: Instant,
}

/// The node, as the core of one worker sees it.
pub(super) struct Surroundings {
    clock: Clock,
    cluster_time: Arc<ClusterTime>,
    inboxes: Inboxes,
    account: Arc<Account>,
    /// The pushes of this worker that wait for other shards or nodes.
    waiting: Charge,
}

impl Clock {
    pub(super) fn start() -> Self {
        Self { started: Instant::now() }
    }

    pub(super) fn time_of(self, at: Instant) -> Timestamp {
        Timestamp(86_400_000_000_000).plus(at.duration_since(self.started))
    }
}

impl Surroundings {
    pub(super) fn new(config: &WorkerConfig, clock: Clock) -> Self {
        Self {
            clock,
            cluster_time: config.cluster_time.clone(),
            inboxes: Inboxes::new(config),
            account: config.account.clone(),
            waiting: config.account.force(Purpose::Waiting, 0),
        }
    }
}

impl Runtime for Surroundings {
    /// The time at which the running task began, which costs no reading of the clock.
    fn now(&self) -> Timestamp {
        self.clock.time_of(task_time())
    }

    fn unix_ns(&self) -> i64 {
        now_unix_ns()
    }

    fn cluster_ns(&self) -> i64 {
        self.cluster_time.now_ns()
    }

    fn post(&mut self, to: ShardId, post: Post) {
        #[expect(clippy::indexing_slicing, reason = "every worker of the node has an inbox")]
        // The send fails only when the node stops.
        let _ = self.inboxes[usize::from(to.0)].send(ToWorker::Post(post));
    }

    fn may_wait(&self, bytes: usize) -> bool {
        self.account.may_wait(bytes)
    }

    fn count_waiting(&mut self, bytes_before: usize, bytes: usize) {
        self.waiting.resize(self.waiting.bytes() + bytes - bytes_before);
    }
}

//! Limits how many subscriptions open or close at a time, while the node has small traffic.
//!
//! A subscription has a part at each shard. Its home defers only its own share of the work, so a thousand openings would fill the
//! inboxes of the other shards. So each one needs a permit, and new permits come when the shards have caught up.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use tokio::sync::Semaphore;

use super::Worker;
use super::bulk::periods_in;
use crate::threads::{give_way, spawn};

/// The permits of a node.
pub(super) struct Openings {
    permits: Semaphore,
    is_refilling: AtomicBool,
}

impl Openings {
    pub(super) fn new() -> Self {
        Self { permits: Semaphore::new(1), is_refilling: false.into() }
    }
}

impl Worker {
    /// Waits until a subscription may open or close.
    pub(super) async fn pace_subscription(self: &Arc<Self>) {
        give_way().await;
        if self.inboxes.len() > 1 && self.pushes.small_traffic.is_present() {
            Box::pin(self.take_opening()).await;
        }
    }

    async fn take_opening(self: &Arc<Self>) {
        let Ok(permit) = self.openings.permits.acquire().await else { unreachable!("the semaphore never closes") };
        permit.forget();
        if self.openings.permits.available_permits() == 0 && !self.openings.is_refilling.swap(true, SeqCst) {
            spawn(self.clone().refill_openings());
        }
    }

    /// A longer wait gives more permits, so that a flood of small pushes cannot starve the subscriptions.
    async fn refill_openings(self: Arc<Self>) {
        let begun = Instant::now();
        give_way().await;
        let shards = self.shard.read().config().shards;
        self.until_taken(&vec![true; shards.into()]).await;
        self.openings.is_refilling.store(false, SeqCst);
        self.openings.permits.add_permits(1 + periods_in(begun.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use broky_ring::state::ClusterState;
    use futures_util::FutureExt as _;

    use crate::access::Access;
    use crate::worker::testing::found;

    #[tokio::test(flavor = "local")]
    async fn crowd_waits_for_the_shards_and_survives_cancelled_openings() {
        let worker = found(&mut ClusterState::new(), Access::open());
        assert_eq!((0..1_000).filter_map(|_| worker.take_opening().now_or_never()).count(), 1);
        for _ in 0..1_000 {
            tokio::time::timeout(Duration::from_secs(30), worker.take_opening()).await.unwrap();
        }
    }
}

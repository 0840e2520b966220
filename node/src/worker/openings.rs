//! Limits how many subscriptions open or close at a time, while the node has small traffic.
//!
//! A subscription has a part at each shard. Its home defers only its own share of the work, so a thousand openings would fill the
//! inboxes of the other shards. So each one needs a permit, and new permits come when the shards have caught up.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use tokio::sync::Semaphore;

use super::Inboxes;
use super::bulk::{SmallTraffic, periods_in};
use crate::threads::{give_way, spawn};

/// The permits of a node.
pub(super) struct Openings {
    permits: Semaphore,
    is_refilling: AtomicBool,
    small_traffic: SmallTraffic,
}

impl Openings {
    pub(super) fn new(small_traffic: SmallTraffic) -> Self {
        Self { permits: Semaphore::new(1), is_refilling: false.into(), small_traffic }
    }

    /// Waits until a subscription may open or close.
    pub(super) async fn pace(self: &Arc<Self>, inboxes: &Inboxes) {
        give_way().await;
        if inboxes.len() > 1 && self.small_traffic.is_present() {
            Box::pin(self.take(inboxes)).await;
        }
    }

    async fn take(self: &Arc<Self>, inboxes: &Inboxes) {
        let Ok(permit) = self.permits.acquire().await else { unreachable!("the semaphore never closes") };
        permit.forget();
        if self.permits.available_permits() == 0 && !self.is_refilling.swap(true, SeqCst) {
            spawn(self.clone().refill(inboxes.clone()));
        }
    }

    /// A longer wait gives more permits, so that a flood of small pushes cannot starve the subscriptions.
    async fn refill(self: Arc<Self>, inboxes: Inboxes) {
        let begun = Instant::now();
        give_way().await;
        inboxes.until_taken_by_shards().await;
        self.is_refilling.store(false, SeqCst);
        self.permits.add_permits(1 + periods_in(begun.elapsed()));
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
        assert_eq!((0..1_000).filter_map(|_| worker.openings.take(&worker.inboxes).now_or_never()).count(), 1);
        for _ in 0..1_000 {
            tokio::time::timeout(Duration::from_secs(30), worker.openings.take(&worker.inboxes)).await.unwrap();
        }
    }
}

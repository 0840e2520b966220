//! Logs and counts the events on a worker's links to followers.

use std::collections::BTreeMap;

use atomic_refcell::AtomicRefCell;
use broky_net::log_limit::LogLimit;
use broky_ring::map::ClusterMap;
use broky_shard::{DepartureReason, LinkNotice};

use super::peers::FromWorker;

#[derive(Default)]
pub(crate) struct Notices {
    departures: AtomicRefCell<BTreeMap<DepartureReason, u64>>,
    saturation: LogLimit,
}

impl Notices {
    /// Returns the event that the control thread must publish, if there is one.
    pub(super) fn handle(&self, notice: LinkNotice, map: &ClusterMap) -> Option<FromWorker> {
        match notice {
            LinkNotice::Departure { follower, reason, vbuckets } => {
                let follower = map.name_of(follower.node).to_owned();
                tracing::warn!(follower, reason = reason.name(), vbuckets, "a follower leaves the ISR");
                *self.departures.borrow_mut().entry(reason).or_default() += 1;
                Some(FromWorker::FollowerLeft { follower, reason, vbuckets })
            }
            LinkNotice::Saturated { follower, bytes_per_second } => {
                if self.saturation.is_due() {
                    let follower = map.name_of(follower.node);
                    tracing::warn!(
                        follower,
                        bytes_per_second,
                        "producers wait: a follower or its link is slower than the load"
                    );
                }
                None
            }
        }
    }

    /// How often a follower has left, for each of [`DepartureReason::ALL`].
    pub(crate) fn departures(&self) -> [u64; DepartureReason::ALL.len()] {
        DepartureReason::ALL.map(|reason| self.departures.borrow().get(&reason).copied().unwrap_or(0))
    }
}

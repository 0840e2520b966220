//! Decides when a subscription returns to the zone of its client.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::transport::Pool;

/// The time between two checks. It doubles after each return, because a node may answer probes but fail the subscription.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

pub(super) struct ZoneCheck {
    checked_at: Instant,
    pause: Duration,
}

impl ZoneCheck {
    pub(super) fn new() -> Self {
        Self { checked_at: Instant::now(), pause: PAUSE_MIN }
    }

    /// Whether the subscription should leave its stream at `address` now.
    pub(super) fn is_return_due(&mut self, pool: &Arc<Pool>, address: &str) -> bool {
        if !pool.has_zone() || self.checked_at.elapsed() < self.pause {
            return false;
        }
        self.checked_at = Instant::now();
        let is_due = pool.should_leave(address);
        if is_due {
            self.pause = (2 * self.pause).min(PAUSE_MAX);
        }
        is_due
    }
}

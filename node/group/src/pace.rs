//! Keeps the deliveries of a group within its rate.
//!
//! The deliveries are evenly spaced, as in the generic cell rate algorithm. Two rules carry the rate over a failover:
//!
//! - A delivery leaves the coordinator only after the commit of a batch of records. So a deposed coordinator sends none. The
//!   group delivers nothing more until that commit, so a slow commit releases no burst.
//! - A new coordinator waits for one interval before its first delivery.

use std::time::Duration;

use broky_proto::time::Timestamp;

use crate::options::Rate;

/// Timers are too coarse for a shorter interval. So a group with one may make up for this much time at once.
const BURST: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct Pace {
    /// The earliest time of the next delivery.
    next_at: Timestamp,
    /// The deliveries that wait for a commit: the number of their batch, and their share of time.
    unsent: Option<(u64, Duration)>,
    /// Whether the rate has stopped the latest deliveries.
    is_waiting: bool,
}

impl Pace {
    /// The pace at a new coordinator.
    pub(crate) fn inherited(now: Timestamp, rate: Option<Rate>) -> Self {
        Self { next_at: now.plus(rate.and_then(Rate::interval).unwrap_or_default()), ..Self::default() }
    }

    /// Ends a wait that is too long for a new rate.
    pub(crate) fn handle_update(&mut self, now: Timestamp, rate: Option<Rate>) {
        self.next_at = self.next_at.min(Self::inherited(now, rate).next_at);
    }

    /// The number of deliveries that a flush may make. `committed` is the number of committed batches.
    pub(crate) fn allowance(&mut self, now: Timestamp, rate: Option<Rate>, committed: u64) -> u32 {
        self.is_waiting = false;
        if let Some((_, share)) = self.unsent.take_if(|(batch, _)| *batch <= committed) {
            // A quick commit does not count, or it would lower each rate.
            self.next_at = self.next_at.max(earlier(now, BURST).plus(share));
        }
        let Some(rate) = rate else { return u32::MAX };
        let Some(interval) = rate.interval().filter(|_| self.unsent.is_none()) else { return 0 };
        if now < self.next_at {
            self.is_waiting = true;
            return 0;
        }
        self.next_at = self.next_at.max(if interval < BURST { earlier(now, BURST) } else { now });
        u32::try_from(now.since(self.next_at).as_nanos() / interval.as_nanos() + 1).unwrap_or(u32::MAX)
    }

    /// Counts the deliveries of a flush. They leave the coordinator when `batch` is committed.
    pub(crate) fn charge(&mut self, deliveries: u32, rate: Rate, batch: u64) {
        let share = rate.interval().unwrap_or_default().saturating_mul(deliveries);
        self.next_at = self.next_at.plus(share);
        self.unsent = Some((batch, share));
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        self.is_waiting.then_some(self.next_at)
    }
}

fn earlier(now: Timestamp, by: Duration) -> Timestamp {
    Timestamp::default().plus(now.since(Timestamp::default()).saturating_sub(by))
}

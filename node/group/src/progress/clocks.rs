//! The times that a group stores.
//!
//! The monotonic time of a coordinator has no meaning at the next one, and wall clocks differ and jump. So a group has
//! its *own clock* for the ends of delays in its records. That clock begins at the wall clock, and then advances only
//! by elapsed time. The group stores its reading, and its time without members ([`Elapsed`]). The next coordinator
//! continues from there, and adds the time that the cluster clock has measured since. So delays and leases keep running
//! through a stop of all nodes. A failover can lengthen a duration a little, but nothing shortens it.
//!
//! The time without members does not run meanwhile. Otherwise a long stop would end groups before their members could
//! return.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::ProgressStore;
use crate::clock::{Clock, Elapsed};
use crate::jobs::Jobs;

/// A failover lengthens a duration by at most this part of it, besides the time without a coordinator.
const LOST_PART: u32 = 16;

impl ProgressStore {
    /// For how long the group has had no members. `None` while it has members, or has not begun to store their leave.
    pub(crate) fn idle_for(&self, now: Timestamp, clock: Clock) -> Option<Duration> {
        if Bug::IdleByWallClock.is_planted() && self.timeline.idle_since != 0 {
            return Some(Duration::from_nanos((clock.unix_ns - self.timeline.idle_since).try_into().unwrap_or(0)));
        }
        self.idle.map(|(at, before)| before.saturating_add(now.since(at)))
    }

    /// Begins the time without members anew, because takers use the group.
    pub(crate) fn restart_idle(&mut self, now: Timestamp) {
        self.idle = self.idle.map(|_| (now, Duration::ZERO));
    }

    /// Follows [`ProgressStore::restore`]. `idle` is the stored time without members.
    pub(crate) fn continue_clocks(&mut self, wall: Clock, idle: Duration) {
        self.idle = (self.timeline.idle_since != 0).then_some((wall.now, idle));
    }

    /// When [`ProgressStore::refresh_clock`] has work for a group without members and jobs.
    pub(crate) fn idle_refresh_at(&self, idle_max: Duration) -> Timestamp {
        self.clock_at.plus(idle_max / LOST_PART)
    }

    /// Makes the next batch store the group's own clock, if a delay or the wait for `idle_max` needs a newer reading.
    pub(crate) fn refresh_clock(&mut self, now: Timestamp, clock: Clock, jobs: &Jobs, idle_max: Duration) {
        let delay = jobs.first_delayed().map(|(until, _)| until.since(now));
        let shortest = delay.into_iter().chain(self.idle_for(now, clock).map(|_| idle_max)).min();
        let age = now.since(self.clock_at);
        self.is_clock_dirty |= shortest.is_some_and(|duration| age >= duration / LOST_PART);
    }

    /// Takes the reading that a batch stores.
    pub(super) fn read_clocks(&mut self, now: Timestamp, clock: Clock) -> Elapsed {
        self.clock_at = now;
        Elapsed {
            unix_ns: self.own_clock.unix_ns_at(now),
            idle: self.idle_for(now, clock).unwrap_or_default(),
            cluster_ns: clock.cluster_ns_at(now),
        }
    }
}

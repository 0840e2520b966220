//! The clocks of a group.
//!
//! The monotonic time of a coordinator has no meaning at the next one, and wall clocks differ and jump. So a group has its *own
//! clock* for the times in its records: the ends of delays, and the start of its time without members. That clock begins at
//! the wall clock, and then advances only by elapsed time. The group stores its reading, and the next coordinator continues
//! from there. So a failover can lengthen a duration, but nothing shortens it.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use crate::group::Group;

/// A failover lengthens a duration by at most this part of it, besides the time without a coordinator.
const LOST_PART: u32 = 16;

/// One moment, on both clocks.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Clock {
    /// The monotonic time.
    pub now: Timestamp,
    /// The wall clock, in Unix nanoseconds.
    pub unix_ns: i64,
}

impl Clock {
    /// The wall clock at a time. A time before this moment counts as this moment.
    pub(crate) fn unix_ns_at(self, time: Timestamp) -> i64 {
        self.unix_ns.saturating_add(i64::try_from(time.since(self.now).as_nanos()).unwrap_or(i64::MAX))
    }

    /// The time at which the wall clock shows `unix_ns`. `None` when that is in the past.
    pub(crate) fn time_at(self, unix_ns: i64) -> Option<Timestamp> {
        let ahead_ns = u64::try_from(unix_ns.saturating_sub(self.unix_ns)).ok()?;
        Some(self.now.plus(Duration::from_nanos(ahead_ns)))
    }
}

impl Group {
    /// For how long the group has had no members. `None` while it has members, or has not begun to store their leave.
    #[must_use]
    pub fn idle_for(&self, now: Timestamp) -> Option<Duration> {
        let clock = if Bug::IdleByWallClock.is_planted() { self.clock } else { self.own_clock };
        let since = Some(self.timeline.idle_since).filter(|since| *since != 0)?;
        Some(Duration::from_nanos(clock.unix_ns_at(now).saturating_sub(since).try_into().unwrap_or(0)))
    }

    /// Makes the next flush store the group's own clock, if a delay or the wait for `idle_max` needs a newer reading.
    pub(crate) fn refresh_clock(&mut self, now: Timestamp, idle_max: Duration) {
        let delay = self.schedule.first_delayed().map(|(until, ..)| until.since(now));
        let shortest = delay.into_iter().chain(self.idle_for(now).map(|_| idle_max)).min();
        let age = now.since(self.records.clock_at);
        self.records.is_clock_dirty |= shortest.is_some_and(|duration| age >= duration / LOST_PART);
    }
}

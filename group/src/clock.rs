//! The clocks of a group.
//!
//! The monotonic time of a coordinator has no meaning at the next one, and wall clocks differ and jump. So a group has its *own
//! clock* for the ends of delays in its records. That clock begins at the wall clock, and then advances only by elapsed time. The
//! group stores its reading, and its time without members ([`Elapsed`]). The next coordinator continues from there, and adds the
//! time that the cluster clock has measured since. So delays and leases keep running through a stop of all nodes. A failover can
//! lengthen a duration a little, but nothing shortens it.
//!
//! The time without members does not run meanwhile. Otherwise a long stop would end groups before their members could return.
//!
//! Broky 0.3 reads the ends of delays as times of the wall clock. So a group without stored delays returns to the wall clock at
//! each failover.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use crate::group::Group;

/// A failover lengthens a duration by at most this part of it, besides the time without a coordinator.
const LOST_PART: u32 = 16;
/// The cluster clock of a node lags by at most this time: 1 s.
const LAG_NS_MAX: i64 = 1_000_000_000;

/// One moment, on the clocks of a node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Clock {
    /// The monotonic time.
    pub now: Timestamp,
    /// The wall clock, in Unix nanoseconds.
    pub unix_ns: i64,
    /// The cluster clock, in nanoseconds. It measures times to live.
    pub cluster_ns: i64,
}

/// The times that a group has measured, as it stores them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Elapsed {
    /// The reading of the group's own clock.
    pub unix_ns: i64,
    /// For how long the group has had no members.
    pub idle: Duration,
    /// The cluster clock at that reading. `None` in a record of broky 0.4.
    pub cluster_ns: Option<i64>,
}

impl Elapsed {
    /// The group's own clock when the cluster clock shows `cluster_ns`.
    pub(crate) fn unix_ns_at(self, cluster_ns: i64) -> i64 {
        let passed_ns = self.cluster_ns.map_or(0, |then| cluster_ns.saturating_sub(then).saturating_sub(LAG_NS_MAX));
        self.unix_ns.saturating_add(passed_ns.max(0))
    }
}

impl Clock {
    /// The wall clock at a time. A time before this moment counts as this moment.
    pub(crate) fn unix_ns_at(self, time: Timestamp) -> i64 {
        self.unix_ns.saturating_add(i64::try_from(time.since(self.now).as_nanos()).unwrap_or(i64::MAX))
    }

    /// The cluster clock at a time that is not before this moment.
    pub(crate) fn cluster_ns_at(self, time: Timestamp) -> i64 {
        Self { unix_ns: self.cluster_ns, ..self }.unix_ns_at(time)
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
        if Bug::IdleByWallClock.is_planted() && self.timeline.idle_since != 0 {
            return Some(Duration::from_nanos((self.clock.unix_ns - self.timeline.idle_since).try_into().unwrap_or(0)));
        }
        self.idle.map(|(at, before)| before.saturating_add(now.since(at)))
    }

    /// Follows [`Group::take_over`]. `idle` is the stored time without members.
    pub(crate) fn continue_clocks(&mut self, wall: Clock, idle: Duration) {
        self.clock = wall;
        self.idle = (self.timeline.idle_since != 0).then_some((wall.now, idle));
        if !self.has_found_delays {
            self.own_clock = wall;
        }
    }

    /// When [`Group::refresh_clock`] has work for a group without members and messages.
    pub(crate) fn idle_refresh_at(&self, idle_max: Duration) -> Timestamp {
        self.records.clock_at.plus(idle_max / LOST_PART)
    }

    /// Makes the next flush store the group's own clock, if a delay or the wait for `idle_max` needs a newer reading.
    pub(crate) fn refresh_clock(&mut self, now: Timestamp, idle_max: Duration) {
        let delay = self.schedule.first_delayed().map(|(until, ..)| until.since(now));
        let shortest = delay.into_iter().chain(self.idle_for(now).map(|_| idle_max)).min();
        let age = now.since(self.records.clock_at);
        self.records.is_clock_dirty |= shortest.is_some_and(|duration| age >= duration / LOST_PART);
    }
}

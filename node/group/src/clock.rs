//! Readings of the clocks, and pauses of the coordinator. `progress/clocks.rs` explains the times that a group stores.

use std::time::Duration;

use broky_proto::time::Timestamp;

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
    /// The calendar clock: the median of the nodes' wall clocks, in Unix nanoseconds. Cron times and due times follow it.
    pub calendar_ns: i64,
}

/// The times that a group has measured, as it stores them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Elapsed {
    /// The reading of the group's own clock.
    pub unix_ns: i64,
    /// For how long the group has had no members.
    pub idle: Duration,
    /// The cluster clock at that reading.
    pub cluster_ns: i64,
}

/// A time in which the coordinator did not run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pause {
    /// Deadlines move by this time, but not beyond a whole new deadline.
    pub length: Duration,
    /// No deadline expires within this time after the pause, unless the group's whole deadline is shorter.
    pub catch_up: Duration,
}

impl Elapsed {
    /// The group's own clock when the cluster clock shows `cluster_ns`.
    pub(crate) fn unix_ns_at(self, cluster_ns: i64) -> i64 {
        let passed_ns = cluster_ns.saturating_sub(self.cluster_ns).saturating_sub(LAG_NS_MAX);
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

    /// The cluster clock when the calendar clock shows `calendar_ns`, unless that clock steps.
    pub(crate) fn cluster_ns_of(self, calendar_ns: i64) -> i64 {
        self.cluster_ns.saturating_add(calendar_ns.saturating_sub(self.calendar_ns))
    }

    /// The time until the cluster clock shows `cluster_ns`.
    pub(crate) fn time_until(self, cluster_ns: i64) -> Duration {
        Duration::from_nanos(cluster_ns.saturating_sub(self.cluster_ns).try_into().unwrap_or(0))
    }

    /// The time at which the wall clock shows `unix_ns`. `None` when that is in the past.
    pub(crate) fn time_at(self, unix_ns: i64) -> Option<Timestamp> {
        let ahead_ns = u64::try_from(unix_ns.saturating_sub(self.unix_ns)).ok()?;
        Some(self.now.plus(Duration::from_nanos(ahead_ns)))
    }
}

impl Pause {
    /// The new end of a wait that would end at `end`, and takes `whole` from its start.
    pub(crate) fn postpone(self, now: Timestamp, end: Timestamp, whole: Duration) -> Timestamp {
        end.plus(self.length).max(now.plus(self.catch_up)).min(now.plus(whole)).max(end)
    }
}

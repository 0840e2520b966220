//! Converts between the coordinator's monotonic time and the wall clock. Only wall clock times have a meaning at the next
//! coordinator, so records hold those.

use std::time::Duration;

use broky_proto::time::Timestamp;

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

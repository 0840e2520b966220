//! The time types for crates that must not read a clock, such as `shard`. Their callers pass the current time as an
//! argument.

use std::time::Duration;

/// A time on this process's monotonic clock, in nanoseconds since an arbitrary start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The time `duration` later. It saturates at `u64::MAX`.
    #[inline]
    #[must_use]
    pub fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The duration since `earlier`. Zero when `earlier` is not before `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The moment at which a leader stores a push, on both clocks that stored messages refer to.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct PushTime {
    /// The wall clock, in Unix nanoseconds.
    pub unix_ns: i64,
    /// The cluster clock, in nanoseconds. Only a push with retained values or times to live needs it.
    pub cluster_ns: i64,
}

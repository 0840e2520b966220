//! Formats numbers for people. Also converts between integer types that have no `From` conversion.

use std::time::Duration;

/// Converts a duration to nanoseconds. Saturates at `u64::MAX`, which is 584 years.
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts a count to `u64`. It always fits, because `usize` has at most 64 bits.
pub(crate) fn wide(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// Converts a count to `usize`. Saturates on platforms with a smaller `usize`.
pub(crate) fn narrow(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Formats a count for people: `4.31 M`, `86.2 k`, `512`.
pub(crate) fn human(count: f64) -> String {
    match count {
        c if c >= 1e9 => format!("{:.2} G", c / 1e9),
        c if c >= 1e6 => format!("{:.2} M", c / 1e6),
        c if c >= 1e4 => format!("{:.1} k", c / 1e3),
        c => format!("{c:.0}"),
    }
}

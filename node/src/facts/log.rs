//! Counts the log lines that were lost.
//!
//! A node logs through `tracing`. The program that runs the node writes the lines, and reports here how many it could
//! not write. The metrics show that number.

use std::sync::atomic::{AtomicU64, Ordering};

static LINES_DROPPED: AtomicU64 = AtomicU64::new(0);

/// Adds to the number of log lines that this process could not write. The metric `broky_log_lines_dropped_total` shows
/// the total.
pub fn count_dropped_log_lines(lines: u64) {
    LINES_DROPPED.fetch_add(lines, Ordering::Relaxed);
}

/// How many log lines this process could not write since its start.
pub(crate) fn dropped_log_lines() -> u64 {
    LINES_DROPPED.load(Ordering::Relaxed)
}

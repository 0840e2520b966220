//! Decides when the receiver on a link between nodes shows that bytes are arriving.
//!
//! A large frame can need many seconds on a slow link. The sender cannot see its progress, because the kernel takes the
//! bytes at once. Without reports, it would take the receiver for dead.

use std::time::Duration;

use broky_proto::time::Timestamp;

/// The shortest time between two reports.
const PERIOD: Duration = Duration::from_millis(250);
/// Fewer bytes are no progress. So a link that carries some bytes a second counts as broken.
const PROGRESS_BYTES_MIN: u64 = 1 << 10;

/// The latest report of one link.
#[derive(Clone, Copy, Default, Debug)]
pub struct Arrivals {
    reported_at: Timestamp,
    reported_bytes: u64,
}

impl Arrivals {
    /// Takes the total that the link has received until `now`. When a report is due, returns the bytes since the previous one.
    pub fn handle_bytes(&mut self, now: Timestamp, total_bytes: u64) -> Option<u64> {
        let bytes = total_bytes - self.reported_bytes;
        if bytes < PROGRESS_BYTES_MIN || now.since(self.reported_at) < PERIOD {
            return None;
        }
        *self = Self { reported_at: now, reported_bytes: total_bytes };
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports_in_a_minute(bytes_per_second: u64) -> usize {
        let mut arrivals = Arrivals::default();
        let at = |ms| Timestamp::default().plus(Duration::from_millis(ms));
        (1..=60_000).filter_map(|ms| arrivals.handle_bytes(at(ms), bytes_per_second * ms / 1_000)).count()
    }

    #[test]
    fn slow_link_shows_progress_and_a_trickle_does_not() {
        assert_eq!([1, 10_000, 1_000_000_000].map(reports_in_a_minute), [0, 240, 240]);
    }
}

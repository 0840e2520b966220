//! `push --rate N`: limits the messages per second. After a pause in the input, no burst makes up for the lost time.

use std::time::Duration;

use tokio::time::Instant;

/// The largest delay that `push` makes up for by sending the next messages sooner. Timers fire slightly late, so
/// without this catch-up `push` would not reach a high `--rate`.
const SLACK: Duration = Duration::from_millis(20);

/// Spaces the pushes evenly in time.
pub(super) struct Pace {
    interval: Option<Duration>,
    due: Instant,
}

impl Pace {
    /// `rate` is the maximum number of messages per second. `None` means no limit.
    pub(super) fn new(rate: Option<u64>) -> Self {
        #[expect(clippy::cast_precision_loss, reason = "off by less than a nanosecond")]
        let interval = rate.map(|rate| Duration::from_secs_f64(1.0 / rate as f64));
        Self { interval, due: Instant::now() }
    }

    /// Waits until the next message is due.
    pub(super) async fn wait(&mut self) {
        if let Some(due) = self.next(Instant::now()) {
            tokio::time::sleep_until(due).await;
        }
    }

    /// Returns when to push the next message. `None` means that it is due now.
    fn next(&mut self, now: Instant) -> Option<Instant> {
        let due = self.due.max(now.checked_sub(SLACK).unwrap_or(now));
        self.due = due + self.interval?;
        (due > now).then_some(due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Number of messages that are pushed within the second after `start`.
    fn within_a_second(pace: &mut Pace, start: Instant) -> usize {
        let mut now = start;
        let mut count = 0;
        loop {
            now = pace.next(now).unwrap_or(now);
            if now >= start + Duration::from_secs(1) {
                return count;
            }
            count += 1;
        }
    }

    #[test]
    fn no_burst_follows_a_pause() {
        let mut pace = Pace::new(Some(100));
        let start = Instant::now();
        assert!((99..=103).contains(&within_a_second(&mut pace, start)));
        assert!((99..=103).contains(&within_a_second(&mut pace, start + Duration::from_secs(60))));
    }
}

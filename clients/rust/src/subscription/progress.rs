//! Reports how many messages the application has taken from the current stream. Nodes show this number in `broky
//! subscribers`.

use std::time::Duration;

use broky_proto::v1::Progress;
use tokio::time::Instant;

/// The shortest time between two progress reports of a subscription.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// Counts the messages that the application has taken from one stream.
#[derive(Default)]
pub(super) struct Taken {
    pub(super) messages: u64,
    /// When the last taken message was stored, in nanoseconds since the Unix epoch.
    ts_broker: i64,
    /// The value of `messages` in the latest report, and the time of that report.
    reported: Option<(u64, Instant)>,
    /// Whether the next call of [`Taken::report`] ignores [`REPORT_EVERY`].
    pub(super) is_urgent: bool,
}

impl Taken {
    #[inline]
    pub(super) fn add(&mut self, messages: u64, ts_broker: i64) {
        self.messages += messages;
        if messages > 0 {
            self.ts_broker = ts_broker;
        }
    }

    /// Returns a progress report for the node, if a report is due now.
    pub(super) fn report(&mut self, now: Instant) -> Option<Progress> {
        let pause = if std::mem::take(&mut self.is_urgent) { Duration::ZERO } else { REPORT_EVERY };
        let is_due = |(messages, at)| self.messages > messages && now.duration_since(at) >= pause;
        if !self.reported.is_none_or(is_due) {
            return None;
        }
        self.reported = Some((self.messages, now));
        Some(Progress { messages: self.messages, ts_broker: self.ts_broker })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_reported_twice_a_second_at_the_most() {
        let start = Instant::now();
        let mut taken = Taken::default();
        assert_eq!(taken.report(start), Some(Progress::default()), "the node learns that it will be told");
        taken.add(4, 80);
        assert_eq!(taken.report(start + REPORT_EVERY / 2), None);
        assert_eq!(taken.report(start + REPORT_EVERY), Some(Progress { messages: 4, ts_broker: 80 }));
        assert_eq!(taken.report(start + 3 * REPORT_EVERY), None, "nothing has changed");
    }
}

//! Reports on stderr that a command waits for a consumer group whose backlog is full.

use std::time::{Duration, Instant};

use broky_client::PushError;

use crate::say;

/// Shorter waits are not reported.
const NOTICE_AFTER: Duration = Duration::from_secs(1);
/// The shortest time between two notices.
const NOTICE_EVERY: Duration = Duration::from_secs(30);

/// Decides when to report a wait for a full backlog.
#[derive(Default)]
pub struct BackPressure {
    /// When the present wait began.
    since: Option<Instant>,
    reported_at: Option<Instant>,
}

impl BackPressure {
    /// Reports a lasting wait. Call this regularly, with the rejection that slows the command, if there is one.
    pub fn look(&mut self, rejection: Option<&PushError>) {
        if self.is_due(Instant::now(), rejection.is_some())
            && let Some(PushError::Rejected { reason, .. }) = rejection
        {
            say!("broky: pushes wait for a group: {reason}");
        }
    }

    fn is_due(&mut self, now: Instant, is_waiting: bool) -> bool {
        self.since = is_waiting.then(|| self.since.unwrap_or(now));
        let is_lasting = self.since.is_some_and(|since| now - since >= NOTICE_AFTER);
        let is_due = is_lasting && self.reported_at.is_none_or(|reported_at| now - reported_at >= NOTICE_EVERY);
        if is_due {
            self.reported_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_wait_is_reported_twice_a_minute() {
        let (mut notice, start) = (BackPressure::default(), Instant::now());
        let is_due = |second: &u64| notice.is_due(start + Duration::from_secs(*second), *second != 1);
        assert_eq!((0..70).filter(is_due).collect::<Vec<_>>(), [3, 33, 63]);
    }
}

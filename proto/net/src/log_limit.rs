//! Limits how often a log line appears, so that remote programs cannot flood the log, for example with bad connections.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The shortest time between two log lines that one [`LogLimit`] allows.
const PERIOD: Duration = Duration::from_secs(60);
/// How many different log lines a [`LogLimitPerCause`] allows per [`PERIOD`].
const CAUSES_MAX: usize = 16;

/// A rate limit that allows one log line per minute.
#[derive(Debug, Default)]
pub struct LogLimit(Mutex<Option<Instant>>);

impl LogLimit {
    /// Whether the caller may write its log line now. Returns true at most once a minute.
    pub fn is_due(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= PERIOD);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// A rate limit that allows one log line per minute for each cause. It tracks at most [`CAUSES_MAX`] causes.
#[derive(Debug, Default)]
pub struct LogLimitPerCause(Mutex<Vec<(String, Instant)>>);

impl LogLimitPerCause {
    /// Whether the caller may log `cause` now. Texts that differ only in digits, such as times, are the same cause.
    pub fn is_due(&self, now: Instant, cause: &str) -> bool {
        let cause = cause.replace(|c: char| c.is_ascii_digit(), "");
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|(_, at)| now < *at + PERIOD);
        let is_due = logged.len() < CAUSES_MAX && logged.iter().all(|(known, _)| *known != cause);
        if is_due {
            logged.push((cause, now));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_number_of_causes_is_logged_once_a_period() {
        let (limit, now) = (LogLimitPerCause::default(), Instant::now());
        assert!(limit.is_due(now, "expired 9 s ago"));
        assert!(!limit.is_due(now, "expired 10 s ago"));
        assert_eq!((0..100).filter(|length| limit.is_due(now, &"x".repeat(*length))).count(), CAUSES_MAX - 1);
        assert!(limit.is_due(now + PERIOD, "expired 69 s ago"));
    }
}

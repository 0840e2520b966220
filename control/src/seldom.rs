//! Limits how often a log line appears, so that remote programs cannot flood the log, for example with bad connections.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The shortest time between two log lines that one [`Seldom`] allows.
const PERIOD: Duration = Duration::from_secs(60);

/// Lets one log line a minute through.
#[derive(Debug, Default)]
pub struct Seldom(Mutex<Option<Instant>>);

impl Seldom {
    /// Whether to write the line now. If so, the next line is due in a minute.
    pub fn is_due(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.is_none_or(|last| last.elapsed() >= PERIOD);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

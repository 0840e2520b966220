//! Retries with exponential backoff, and reports a lasting failure on stderr.

use std::fmt::Display;
use std::time::Duration;

use broky_shell::say;
use tokio::time::Instant;

/// The first pause between two attempts. Each further one is twice as long.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// When retries have failed for this long, the tool prints the error once on stderr.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// At most this many different errors are printed until an attempt succeeds.
const REPORTS_MAX: usize = 8;

/// The consecutive failures of a retried operation, such as a fetch from Kafka.
pub(crate) struct Attempts {
    /// The Kafka topic or partition, for error messages on stderr.
    place: String,
    failures: u32,
    /// The time of the first failure.
    since: Option<Instant>,
    /// The errors that were printed.
    reported: Vec<String>,
}

impl Attempts {
    pub(crate) fn new(place: String) -> Self {
        Self { place, failures: 0, since: None, reported: Vec::new() }
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a failure, and sleeps for the backoff time.
    pub(crate) async fn handle_failure(&mut self, error: &impl Display) {
        tokio::time::sleep(self.record_failure(error)).await;
    }

    /// Records a failure, and returns the backoff time. Prints each error once when the failures have lasted for
    /// [`REPORT_AFTER`].
    pub(crate) fn record_failure(&mut self, error: &impl Display) -> Duration {
        let since = *self.since.get_or_insert_with(Instant::now);
        let error = error.to_string();
        if since.elapsed() >= REPORT_AFTER && self.reported.len() < REPORTS_MAX && !self.reported.contains(&error) {
            say!("kafka: {}: {error}; retrying", self.place);
            self.reported.push(error);
        }
        let pause = (PAUSE * (1 << self.failures.min(10))).min(PAUSE_MAX);
        self.failures += 1;
        pause
    }

    pub(crate) fn handle_success(&mut self) {
        if !self.reported.is_empty() {
            say!("kafka: {}: continues", self.place);
        }
        (self.failures, self.since, self.reported) = (0, None, Vec::new());
    }
}

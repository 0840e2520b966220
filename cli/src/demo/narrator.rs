//! Writes the demo's progress to stderr. Each line begins with the time since the start.

use std::time::{Duration, Instant};

use broky_shell::say;

#[derive(Clone, Copy)]
pub(super) struct Narrator {
    started: Instant,
}

impl Narrator {
    pub(super) fn new() -> Self {
        Self { started: Instant::now() }
    }

    pub(super) fn say(&self, words: impl std::fmt::Display) {
        say!("{:5.1} s  {words}", self.started.elapsed().as_secs_f64());
    }
}

/// Formats a time for people: `287 ms`, `1.4 s`.
pub(super) fn show_time(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{} ms", time.as_millis())
    } else {
        format!("{:.1} s", time.as_secs_f64())
    }
}

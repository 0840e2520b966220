//! The events of a run. Each goes to stderr at once, after the time since the start.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broky_shell::say;
use serde::Serialize;

use super::lock;

/// A timeline keeps this many events, and then drops the oldest.
const EVENTS_MAX: usize = 10_000;

/// Timed events. A clone adds to the same timeline.
#[derive(Clone)]
pub(crate) struct Timeline {
    started: Instant,
    events: Arc<Mutex<Events>>,
}

/// The latest events, for a JSON report.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Events {
    timeline: VecDeque<Event>,
    timeline_dropped: u64,
}

#[derive(Clone, Serialize)]
struct Event {
    at_ms: u64,
    text: String,
}

impl Timeline {
    pub(crate) fn new() -> Self {
        Self { started: Instant::now(), events: Arc::default() }
    }

    /// Prints an event, and keeps it.
    pub(crate) fn say(&self, words: impl Display) {
        let text = words.to_string();
        self.show(&text);
        lock(&self.events).add(Event { at_ms: millis(self.started.elapsed()), text });
    }

    /// Prints a line of progress, and does not keep it.
    pub(crate) fn show(&self, words: impl Display) {
        say!("{:5.1} s  {words}", self.started.elapsed().as_secs_f64());
    }

    pub(crate) fn events(&self) -> Events {
        lock(&self.events).clone()
    }
}

impl Events {
    fn add(&mut self, event: Event) {
        if self.timeline.len() == EVENTS_MAX {
            self.timeline.pop_front();
            self.timeline_dropped += 1;
        }
        self.timeline.push_back(event);
    }
}

/// Formats a time for people: `287 ms`, `1.4 s`.
pub(crate) fn show_time(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{} ms", time.as_millis())
    } else {
        format!("{:.1} s", time.as_secs_f64())
    }
}

pub(crate) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_timeline_drops_and_counts_its_oldest_events() {
        let mut events = Events::default();
        (0..EVENTS_MAX as u64 + 2).for_each(|at_ms| events.add(Event { at_ms, text: String::new() }));
        assert_eq!((events.timeline.len(), events.timeline_dropped), (EVENTS_MAX, 2));
        assert_eq!(events.timeline.front().unwrap().at_ms, 2);
    }
}

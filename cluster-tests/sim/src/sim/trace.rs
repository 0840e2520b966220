//! The trace of a run: a hash over every event and, on request, the last events as text.
//!
//! Formatting the events takes longer than the run itself, so it is off by default. When a run fails, the simulator
//! repeats it with the same seed and with formatting on.

use std::collections::VecDeque;

use broky_proto::time::Timestamp;

#[derive(Debug)]
pub(super) struct Trace {
    hash: u64,
    events: u64,
    /// The last events as text. The list has at most `kept` events.
    last: VecDeque<String>,
    kept: usize,
}

impl Trace {
    pub(super) fn new(kept: usize) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, events: 0, last: VecDeque::new(), kept }
    }

    /// Adds an event to the hash. `facts` are numbers that distinguish this event from other events.
    pub(super) fn note(&mut self, now: Timestamp, facts: [u64; 4]) {
        self.events += 1;
        for word in [now.0, facts[0], facts[1], facts[2], facts[3]] {
            self.hash = (self.hash ^ word).wrapping_mul(0x0100_0000_01b3).rotate_left(23);
        }
    }

    /// Adds a line of text to the trace, which keeps the last `kept` lines. If `kept` is 0, does not call `words`.
    pub(super) fn say(&mut self, now: Timestamp, words: impl FnOnce() -> String) {
        if self.kept == 0 {
            return;
        }
        if self.last.len() == self.kept {
            self.last.pop_front();
        }
        let millis = now.0 / 1_000_000;
        self.last.push_back(format!("{}.{:03} {}", millis / 1000 % 86_400, millis % 1000, words()));
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    pub(super) fn events(&self) -> u64 {
        self.events
    }

    pub(super) fn take_last(&mut self) -> Vec<String> {
        std::mem::take(&mut self.last).into()
    }
}

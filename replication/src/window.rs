//! The *retry window* of a vbucket: the offsets of the messages whose retries a replica must still recognise.
//!
//! An entry carries no time. Instead the replica notes its log end in regular steps. The oldest of these marks divides the old
//! entries from the young ones. A late step only makes the window longer, so no stall and no clock can shorten it.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::id::Offset;
use broky_proto::job::RETRY_SAFE;
use broky_proto::planted::Bug;

const STEP: Duration = Duration::from_secs(10);
/// One step more than the promise, for the way of the retry.
const STEPS: u64 = RETRY_SAFE.as_secs() / STEP.as_secs() + 1;

/// The least time between two calls of [`Replica::age_retries`](crate::Replica::age_retries).
#[must_use]
pub fn retry_window_step() -> Duration {
    if Bug::ShortRetryWindow.is_planted() { Duration::from_millis(5) } else { STEP }
}

/// The log ends at the latest steps, newest first.
#[derive(Clone, Default, Debug)]
pub(crate) struct Window(VecDeque<Offset>);

impl Window {
    pub(crate) fn step(&mut self, log_end: Offset) {
        if self.is_whole() {
            self.0.pop_back();
        }
        self.0.push_front(log_end);
    }

    /// The messages below this offset are older than the window.
    pub(crate) fn start(&self) -> Offset {
        self.0.back().copied().filter(|_| self.is_whole()).unwrap_or_default()
    }

    /// The offsets from `log_end` on will belong to newer messages.
    pub(crate) fn truncate(&mut self, log_end: Offset) {
        self.0.iter_mut().for_each(|mark| *mark = log_end.min(*mark));
    }

    /// The marks for another process. They lack the newest one, because the next step of that process can come at once.
    pub(crate) fn marks(&self) -> Vec<Offset> {
        self.0.iter().skip(1).copied().collect()
    }

    /// Takes the [marks](Window::marks) of a process with the same log, where they know more.
    pub(crate) fn merge(&mut self, marks: &[Offset]) {
        for (at, mark) in marks.iter().enumerate() {
            let is_whole = self.is_whole();
            match self.0.get_mut(at) {
                Some(own) => *own = (*own).max(*mark),
                None if is_whole => return,
                None => self.0.push_back(*mark),
            }
        }
    }

    fn is_whole(&self) -> bool {
        self.0.len() as u64 > STEPS
    }
}

//! Counts the traffic of one connection while a measurement runs.

use std::fmt;
use std::sync::{Arc, Mutex};

use super::Load;
use crate::threads::lock;

/// The counters of one connection. Its socket and its calls share them.
pub(crate) struct Gauge {
    load: Arc<Load>,
    windows: Mutex<Windows>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) pushed_messages: u64,
    pub(super) received_bytes: u64,
    pub(super) sent_bytes: u64,
}

#[derive(Default)]
struct Windows {
    /// The number of the window that `current` belongs to.
    number: u64,
    current: Counts,
    previous: Counts,
}

impl Gauge {
    pub(in crate::worker) fn new(load: Arc<Load>) -> Self {
        Self { load, windows: Mutex::default() }
    }

    #[inline]
    pub(crate) fn note_received(&self, bytes: usize) {
        if let Some(window) = self.load.window() {
            lock(&self.windows).at(window).current.received_bytes += bytes as u64;
        }
    }

    #[inline]
    pub(crate) fn note_sent(&self, bytes: usize) {
        if let Some(window) = self.load.window() {
            lock(&self.windows).at(window).current.sent_bytes += bytes as u64;
        }
    }

    /// Counts a request. `describe` returns the key and the size of a message, and is called only for a sample.
    #[inline]
    pub(crate) fn note_pushed<'a, M>(
        &self,
        user: &str,
        request_bytes: impl FnOnce() -> usize,
        messages: &'a [M],
        describe: impl Fn(&'a M) -> (&'a [u8], usize),
    ) {
        let Some(window) = self.load.window().filter(|_| !messages.is_empty()) else { return };
        lock(&self.windows).at(window).current.pushed_messages += messages.len() as u64;
        let [current, _] = &mut *lock(&self.load.pushes);
        current.count(user, request_bytes(), messages, describe);
    }

    /// The sum of the current and the previous window.
    pub(super) fn recent(&self) -> Counts {
        let Some(window) = self.load.window() else { return Counts::default() };
        let Windows { current, previous, .. } = *lock(&self.windows).at(window);
        Counts {
            pushed_messages: current.pushed_messages + previous.pushed_messages,
            received_bytes: current.received_bytes + previous.received_bytes,
            sent_bytes: current.sent_bytes + previous.sent_bytes,
        }
    }
}

impl fmt::Debug for Gauge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gauge").finish_non_exhaustive()
    }
}

impl Windows {
    fn at(&mut self, number: u64) -> &mut Self {
        if number != self.number {
            let previous = if number == self.number + 1 { self.current } else { Counts::default() };
            *self = Self { number, current: Counts::default(), previous };
        }
        self
    }
}

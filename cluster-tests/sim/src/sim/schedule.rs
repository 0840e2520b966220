//! The queue of future events, in order of time. Events at the same moment run in random order.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::time::Duration;

use broky_proto::time::Timestamp;

use super::rng::Rng;

struct Entry<E> {
    at: Timestamp,
    /// A random number that decides the order of events at the same moment.
    tie: u64,
    /// Serial number of the entry. It decides the order of entries whose time and random `tie` are equal.
    serial: u64,
    event: E,
}

impl<E> Entry<E> {
    fn key(&self) -> (Timestamp, u64, u64) {
        (self.at, self.tie, self.serial)
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl<E> Eq for Entry<E> {}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Entry<E> {
    /// Reverses the order. The heap returns the greatest entry first, but the schedule needs the earliest one.
    fn cmp(&self, other: &Self) -> Ordering {
        other.key().cmp(&self.key())
    }
}

/// The queue of future events, and the current moment.
pub(super) struct Schedule<E> {
    heap: BinaryHeap<Entry<E>>,
    ties: Rng,
    serial: u64,
    now: Timestamp,
}

impl<E> Schedule<E> {
    pub(super) fn new(seed: u64, start: Timestamp) -> Self {
        Self { heap: BinaryHeap::new(), ties: Rng::stream(seed, "ties"), serial: 0, now: start }
    }

    /// The moment of the current event.
    pub(super) fn now(&self) -> Timestamp {
        self.now
    }

    pub(super) fn at(&mut self, at: Timestamp, event: E) {
        self.serial += 1;
        let (tie, serial) = (self.ties.next(), self.serial);
        self.heap.push(Entry { at: at.max(self.now), tie, serial, event });
    }

    pub(super) fn after(&mut self, wait: Duration, event: E) {
        self.at(self.now.plus(wait), event);
    }

    /// Removes and returns the next event, and advances the simulated clock to the event's time.
    pub(super) fn next(&mut self) -> Option<E> {
        let entry = self.heap.pop()?;
        self.now = entry.at;
        Some(entry.event)
    }
}

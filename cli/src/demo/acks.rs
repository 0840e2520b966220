//! Measures how long pushes to a watched set of key_partitions get no ack, after a node was killed.
//!
//! The result has two durations: the longest pause of the whole set, and the longest pause of a single key_partition.

use std::time::{Duration, Instant};

/// How long the producer got no acks for the watched key_partitions: those that the killed node led.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Interruption {
    /// The longest time in which none of the watched key_partitions got an ack.
    pub(super) all: Duration,
    /// The longest time between two acks of a single watched key_partition.
    pub(super) slowest: Duration,
}

/// Measures the longest pauses between the producer's acks, for the key_partitions that `watch` selects.
pub(super) struct AckClock {
    last: Vec<Instant>,
    is_watched: Vec<bool>,
    /// Time of the latest ack for any watched key_partition.
    last_watched: Instant,
    longest: Interruption,
}

impl AckClock {
    pub(super) fn new(partitions: usize, now: Instant) -> Self {
        Self {
            last: vec![now; partitions],
            is_watched: vec![false; partitions],
            last_watched: now,
            longest: Interruption::default(),
        }
    }

    /// Starts to measure the pauses between acks for the key_partitions that `is_watched` selects. Returns the longest
    /// pauses of the previous measurement. The first pause starts at the latest ack before this call.
    pub(super) fn watch(&mut self, is_watched: Vec<bool>) -> Interruption {
        let watched = self.last.iter().zip(&is_watched).filter(|(_, is_watched)| **is_watched);
        if let Some(last) = watched.map(|(last, _)| *last).max() {
            self.last_watched = last;
        }
        self.is_watched = is_watched;
        std::mem::take(&mut self.longest)
    }

    pub(super) fn handle_ack(&mut self, partition: usize, now: Instant) {
        let Some(last) = self.last.get_mut(partition) else { return };
        let waited = now.duration_since(*last);
        *last = now;
        if self.is_watched.get(partition) == Some(&true) {
            self.longest.slowest = self.longest.slowest.max(waited);
            self.longest.all = self.longest.all.max(now.duration_since(self.last_watched));
            self.last_watched = now;
        }
    }

    pub(super) fn longest(&self) -> Interruption {
        self.longest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn interruption_lasts_from_the_last_ack_before_it_to_the_first_one_after() {
        let start = Instant::now();
        let mut clock = AckClock::new(3, start);
        clock.handle_ack(0, start + 10 * MS);
        clock.handle_ack(1, start + 15 * MS);
        clock.watch(vec![true, true, false]);
        // Key_partition 2 is not watched, so its ack does not end the pause.
        clock.handle_ack(2, start + 50 * MS);
        clock.handle_ack(1, start + 315 * MS);
        clock.handle_ack(0, start + 330 * MS);
        assert_eq!(clock.longest(), Interruption { all: 300 * MS, slowest: 320 * MS });
    }

    #[test]
    fn interruption_that_spans_a_new_measurement_counts_in_full() {
        let start = Instant::now();
        let mut clock = AckClock::new(1, start);
        clock.watch(vec![true]);
        assert_eq!(clock.watch(vec![true]), Interruption::default());
        clock.handle_ack(0, start + 70 * MS);
        assert_eq!(clock.longest(), Interruption { all: 70 * MS, slowest: 70 * MS });
    }

    #[test]
    fn acks_before_watching_are_not_measured() {
        let start = Instant::now();
        let mut clock = AckClock::new(1, start);
        clock.handle_ack(0, start + 70 * MS);
        assert_eq!(clock.longest(), Interruption::default());
    }
}

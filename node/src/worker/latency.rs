//! A histogram of the time from a push request to its outcome.

use std::time::{Duration, Instant};

use atomic_refcell::AtomicRefCell;

use crate::threads::Cell;

/// The inclusive upper limits of the histogram's buckets, in microseconds. One more bucket has no limit.
const LIMITS_US: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000,
];
/// One in this many requests is timed.
const TIMED_EVERY: u32 = 8;

/// A histogram of the time from a push request to its outcome, over the requests that were timed.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Latencies {
    /// The number of requests in each bucket. The last bucket has the requests above the highest limit.
    counts: [u64; LIMITS_US.len() + 1],
    sum: Duration,
}

impl Latencies {
    fn add(&mut self, time: Duration) {
        let class = LIMITS_US.partition_point(|limit| u128::from(*limit) < time.as_micros());
        if let Some(count) = self.counts.get_mut(class) {
            *count += 1;
        }
        self.sum += time;
    }

    /// Adds the requests of another histogram.
    #[must_use]
    pub(crate) fn merge(mut self, other: &Self) -> Self {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, other)| *count += other);
        self.sum += other.sum;
        self
    }

    /// The upper limit of each bucket, with the number of its requests. The last bucket has no limit.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        LIMITS_US.into_iter().map(|limit| Some(Duration::from_micros(limit))).chain([None]).zip(self.counts)
    }

    /// The total time of all timed requests.
    pub(crate) fn sum(&self) -> Duration {
        self.sum
    }
}

/// Times one in [`TIMED_EVERY`] requests of a worker. If every request read the clock, small requests would take one
/// percent longer.
#[derive(Default)]
pub(super) struct Timer {
    requests: Cell<u32>,
    latencies: AtomicRefCell<Latencies>,
}

impl Timer {
    /// Begins to time a request. `None` when this request is not timed.
    pub(super) fn begin(&self) -> Option<Instant> {
        let number = self.requests.get();
        self.requests.set(number.wrapping_add(1));
        number.is_multiple_of(TIMED_EVERY).then(Instant::now)
    }

    /// Records the time of a request that has its outcome.
    pub(super) fn end(&self, begun: Option<Instant>) {
        if let Some(begun) = begun {
            self.latencies.borrow_mut().add(begun.elapsed());
        }
    }

    pub(super) fn latencies(&self) -> Latencies {
        *self.latencies.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_counts_each_time_in_its_bucket() {
        let mut latencies = Latencies::default();
        [100, 101, 20_000_000].into_iter().for_each(|micros| latencies.add(Duration::from_micros(micros)));
        let used: Vec<_> = latencies.buckets().filter(|(_, count)| *count > 0).collect();
        let up_to = |micros| Some(Duration::from_micros(micros));
        assert_eq!(used, [(up_to(100), 1), (up_to(250), 1), (None, 1)]);
    }
}

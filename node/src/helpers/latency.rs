//! Histograms of times: from a push request to its outcome, and of a worker's turns.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use atomic_refcell::AtomicRefCell;

/// The inclusive upper limits of the histogram's buckets, in microseconds. One more bucket has no limit.
const LIMITS_US: [u64; 15] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000,
];
/// One in this many requests is timed.
const TIMED_EVERY: u32 = 8;
/// The *recent* times are those of the current period and the one before.
const PERIOD: Duration = Duration::from_secs(10);

/// A histogram of times.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Latencies {
    /// The number of requests in each bucket. The last bucket has the requests above the highest limit.
    counts: [u64; LIMITS_US.len() + 1],
    sum_ns: u128,
    longest_ns: u64,
}

/// All times of one kind, and the recent ones.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Timings {
    current: Latencies,
    previous: Latencies,
    earlier: Latencies,
    /// The end of the current period. `None` before the first time.
    until: Option<Instant>,
}

impl Timings {
    pub(crate) fn add(&mut self, now: Instant, time: Duration) {
        self.advance(now);
        self.current.add(time);
    }

    pub(crate) fn all(&self) -> Latencies {
        self.earlier.merge(&self.previous).merge(&self.current)
    }

    /// The times of the last 10 to 20 seconds.
    pub(crate) fn recent(mut self, now: Instant) -> Latencies {
        self.advance(now);
        self.previous.merge(&self.current)
    }

    #[inline]
    fn advance(&mut self, now: Instant) {
        if self.until.is_none_or(|until| now >= until) {
            self.begin_period(now);
        }
    }

    #[cold]
    fn begin_period(&mut self, now: Instant) {
        match self.until {
            Some(until) if now < until + PERIOD => {
                self.earlier = self.earlier.merge(&self.previous);
                self.previous = std::mem::take(&mut self.current);
                self.until = Some(until + PERIOD);
            }
            Some(_) | None => *self = Self { earlier: self.all(), until: Some(now + PERIOD), ..Self::default() },
        }
    }
}

impl std::iter::Sum for Latencies {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, more| sum.merge(&more))
    }
}

impl Latencies {
    fn add(&mut self, time: Duration) {
        // Most times are in the first bucket.
        let nanos = time.as_secs().saturating_mul(1_000_000_000).saturating_add(time.subsec_nanos().into());
        let class = LIMITS_US.iter().take_while(|limit| **limit * 1_000 < nanos).count();
        if let Some(count) = self.counts.get_mut(class) {
            *count += 1;
        }
        self.sum_ns += u128::from(nanos);
        self.longest_ns = self.longest_ns.max(nanos);
    }

    /// Adds the requests of another histogram.
    #[must_use]
    pub(crate) fn merge(mut self, other: &Self) -> Self {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, other)| *count += other);
        self.sum_ns += other.sum_ns;
        self.longest_ns = self.longest_ns.max(other.longest_ns);
        self
    }

    /// The upper limit of each bucket, with the number of its requests. The last bucket has no limit.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (Option<Duration>, u64)> {
        LIMITS_US.into_iter().map(|limit| Some(Duration::from_micros(limit))).chain([None]).zip(self.counts)
    }

    pub(crate) fn longest(&self) -> Duration {
        Duration::from_nanos(self.longest_ns)
    }

    /// A limit that 99 % of the times keep. `None` without any time.
    pub(crate) fn p99(&self) -> Option<Duration> {
        let total: u64 = self.counts.iter().sum();
        let mut above = total;
        let (limit, _) = self.buckets().find(|(_, count)| {
            above -= count;
            *count > 0 && above <= total / 100
        })?;
        Some(limit.map_or(self.longest(), |limit| limit.min(self.longest())))
    }

    /// The total time of all timed requests.
    pub(crate) fn sum(&self) -> Duration {
        Duration::from_micros((self.sum_ns / 1_000).try_into().unwrap_or(u64::MAX))
    }
}

/// Times one in [`TIMED_EVERY`] requests of a worker. If every request read the clock, small requests would take one
/// percent longer.
#[derive(Default)]
pub(crate) struct Timer {
    requests: AtomicU32,
    timings: AtomicRefCell<Timings>,
}

impl Timer {
    /// Begins to time a request. `None` when this request is not timed.
    pub(crate) fn begin(&self) -> Option<Instant> {
        let number = self.requests.fetch_add(1, Relaxed);
        number.is_multiple_of(TIMED_EVERY).then(Instant::now)
    }

    /// Records the time of a request that has its outcome.
    pub(crate) fn end(&self, begun: Option<Instant>) {
        if let Some(begun) = begun {
            let now = Instant::now();
            self.timings.borrow_mut().add(now, now - begun);
        }
    }

    pub(crate) fn timings(&self) -> Timings {
        *self.timings.borrow()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_time_is_recent_for_one_to_two_periods() {
        let begun = Instant::now();
        let mut timings = Timings::default();
        timings.add(begun, Duration::from_millis(70));
        (0..99).for_each(|_| timings.add(begun + PERIOD, Duration::from_micros(300)));
        let recent = [1, 2, 3].map(|periods| timings.recent(begun + periods * PERIOD));
        let micros = recent.map(|it| (it.p99().map(|p99| p99.as_micros()), it.longest().as_micros()));
        assert_eq!(micros, [(Some(500), 70_000), (Some(300), 300), (None, 0)]);
        timings.add(begun + 9 * PERIOD, Duration::ZERO);
        assert_eq!(timings.all().counts.iter().sum::<u64>(), 101);
    }

    #[test]
    fn histogram_counts_each_time_in_its_bucket() {
        let mut latencies = Latencies::default();
        [100, 101, 20_000_000].into_iter().for_each(|micros| latencies.add(Duration::from_micros(micros)));
        let used: Vec<_> = latencies.buckets().filter(|(_, count)| *count > 0).collect();
        let up_to = |micros| Some(Duration::from_micros(micros));
        assert_eq!(used, [(up_to(100), 1), (up_to(250), 1), (None, 1)]);
    }
}

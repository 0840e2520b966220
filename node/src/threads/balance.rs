//! Decides how many threads the workers use. It reads no clock.
//!
//! Work that crosses threads costs a wake-up, which takes longer than a small push. So more threads pay in two cases:
//!
//! - A thread stays nearly full. The number of threads then doubles.
//! - The load is *bulk*: each read or write moves so many bytes that a wake-up does not matter. It gets all threads at once.
//!   Many small messages in one turn are no bulk: on more threads, each would need its own wake-up.
//!
//! The hard case is the way back, because spread workers need more time for the same load. So the node tries fewer threads
//! whenever they might suffice. Each failed trial doubles the wait for the next one.

use std::time::Duration;

/// The least time between two decisions.
pub(super) const PERIOD: Duration = Duration::from_millis(25);
/// A thread is full at this share of a core. Shorter bursts do not count.
const FULL: f64 = 0.85;
const FULL_TIME: Duration = Duration::from_millis(75);
/// A load becomes bulk at these values, and stays so down to half of them.
const BULK_CORES: f64 = 0.25;
const BULK_TRANSFER_BYTES: usize = 4 << 10;
const WAIT_MIN: Duration = Duration::from_millis(250);
const WAIT_MAX: Duration = Duration::from_secs(4);

/// The work of all workers in one period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) cores: f64,
    pub(super) cores_of_busiest: f64,
    /// The bytes of the average read or write.
    pub(super) transfer_bytes: usize,
}

#[derive(Debug)]
pub(super) struct Balance {
    threads: usize,
    threads_max: usize,
    /// For how long a thread has been full, and for how long fewer threads might have sufficed.
    full: Duration,
    calm: Duration,
    /// The `calm` before the next trial.
    wait: Duration,
    /// The time since the latest trial, unless it has failed.
    trial: Option<Duration>,
}

impl Balance {
    pub(super) fn new(threads_max: usize) -> Self {
        Self { threads: 1, threads_max, full: Duration::ZERO, calm: Duration::ZERO, wait: WAIT_MIN, trial: None }
    }

    /// Returns the number of threads from now on.
    pub(super) fn handle_period(&mut self, length: Duration, load: Load) -> usize {
        let factor: u8 = if self.threads == self.threads_max { 2 } else { 1 };
        let is_bulk = load.cores * f64::from(factor) >= BULK_CORES
            && load.transfer_bytes * usize::from(factor) >= BULK_TRANSFER_BYTES;
        let is_calm = !is_bulk && (load.cores < 1.0 || load.cores_of_busiest < FULL / 2.0);
        self.full = if load.cores_of_busiest >= FULL { self.full + length } else { Duration::ZERO };
        self.calm = if is_calm { self.calm + length } else { Duration::ZERO };
        self.trial = self.trial.map(|age| age + length);
        if self.trial.take_if(|age| *age > WAIT_MAX).is_some() {
            self.wait = WAIT_MIN;
        }
        if self.threads < self.threads_max && (is_bulk || self.full >= FULL_TIME) {
            if self.trial.take().is_some() {
                self.wait = (2 * self.wait).min(WAIT_MAX);
            }
            self.change(if is_bulk { self.threads_max } else { 2 * self.threads });
        } else if self.threads > 1 && self.calm >= self.wait {
            self.trial = Some(self.calm - self.wait);
            self.change(if load.cores < 1.0 { 1 } else { self.threads.div_ceil(2) });
        }
        self.threads
    }

    fn change(&mut self, threads: usize) {
        self.threads = threads.min(self.threads_max);
        self.full = Duration::ZERO;
        self.calm = Duration::ZERO;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of threads during some seconds of an even load that wants so many cores.
    fn run(balance: &mut Balance, seconds: u32, wanted: f64, transfer_bytes: usize) -> Vec<usize> {
        let step = |_| {
            let threads = f64::from(u8::try_from(balance.threads).unwrap());
            let cores = wanted.min(threads);
            balance.handle_period(PERIOD, Load { cores, cores_of_busiest: cores / threads, transfer_bytes })
        };
        (0..40 * seconds).map(step).collect()
    }

    #[test]
    fn load_gets_the_threads_that_it_needs_within_a_second() {
        let threads = |(cores, bytes)| run(&mut Balance::new(64), 1, cores, bytes)[39];
        assert_eq!([(0.7, 200), (0.1, 50_000), (3.0, 200), (60.0, 200), (0.4, 50_000)].map(threads), [1, 1, 4, 64, 64]);
    }

    #[test]
    fn workers_return_to_one_thread_only_after_the_load() {
        let mut balance = Balance::new(7);
        assert_eq!(run(&mut balance, 30, 0.5, 50_000), [7; 1200]);
        assert_eq!(run(&mut balance, 1, 1.2, 200)[39], 2);
        assert_eq!(run(&mut balance, 1, 0.6, 200)[10..], [1; 30]);
    }

    #[test]
    fn load_at_the_limit_causes_few_trials() {
        let threads = run(&mut Balance::new(7), 60, 0.9, 200);
        assert!((10..20).contains(&threads.windows(2).filter(|pair| pair[1] < pair[0]).count()));
    }
}

//! Finds out whether the load generator has limited a run. The figures then understate the broker.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A thread that uses this share of a core has no time for more messages.
const CPU_FULL: f64 = 0.9;
/// A run with a fixed rate must send this share of the messages that were due.
const SENT_MIN: f64 = 0.95;
/// The number of messages in a run is random. Chance explains a shortfall of up to this many standard deviations.
const DEVIATIONS_MAX: f64 = 4.0;

/// The work of the generator in the measured time.
pub(crate) struct Load {
    /// The share of a core that the busiest thread has used.
    pub(crate) cpu: f64,
    /// Whether the publishers use the core while they wait.
    pub(crate) spins: bool,
    /// With a fixed rate: the expected number of messages.
    pub(crate) due: Option<f64>,
    pub(crate) sent: f64,
}

impl Load {
    pub(crate) fn is_generator_limit(&self) -> bool {
        self.cpu >= CPU_FULL && (!self.spins || self.is_behind())
    }

    /// Names the cause when the broker did not get the intended load.
    pub(crate) fn warning(&self) -> Option<String> {
        let generator = "the generator's own thread is the limit: use more --threads, on a machine with free cores";
        match (self.is_behind(), self.is_generator_limit()) {
            (false, false) => None,
            (false, true) => Some(generator.to_owned()),
            (true, true) => Some(format!("--rate was not reached, because {generator}")),
            (true, false) => Some("--rate was not reached, because the broker or the machine is the limit".to_owned()),
        }
    }

    fn is_behind(&self) -> bool {
        self.due.is_some_and(|due| self.sent < SENT_MIN * due && self.sent < due - DEVIATIONS_MAX * due.sqrt())
    }
}

/// The CPU time of the calling thread so far.
pub(crate) fn thread_cpu() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_thread_is_the_limit() {
        let load = |cpu| Load { cpu, spins: false, due: None, sent: 100.0 };
        assert!(load(0.97).warning().unwrap().contains("own thread"));
        assert_eq!(load(0.5).warning(), None);
    }

    #[test]
    fn only_a_short_run_can_miss_a_tenth_by_chance() {
        let load = |due: f64| Load { cpu: 0.1, spins: false, due: Some(due), sent: 0.9 * due };
        assert!(!load(200.0).is_behind());
        assert!(load(20_000.0).is_behind());
    }

    #[test]
    fn spinning_thread_is_the_limit_only_when_it_misses_the_rate() {
        let load = |sent| Load { cpu: 1.0, spins: true, due: Some(100.0), sent };
        assert!(load(50.0).is_generator_limit());
        assert_eq!(load(100.0).warning(), None);
    }
}

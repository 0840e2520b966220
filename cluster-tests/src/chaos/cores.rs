//! Measures how many cores the machine has free for a run.
//!
//! On shared cores, a latency shows the wait for a core. The harness measures before it starts a node, so the result does not
//! depend on the program under test.

use std::time::Duration;

const SAMPLE: Duration = Duration::from_secs(1);

/// The number of this process' cores that are idle, rounded. 0 when the system does not report its load.
pub(super) async fn idle() -> u64 {
    let read = || Ticks::parse(&std::fs::read_to_string("/proc/stat").unwrap_or_default());
    let before = read();
    tokio::time::sleep(SAMPLE).await;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    read().idle_since(before, cores as u64)
}

/// The time of all cores since the boot.
#[derive(Clone, Copy)]
struct Ticks {
    idle: u64,
    all: u64,
}

impl Ticks {
    /// The first line has the ticks for user, nice, system, idle, iowait, irq, softirq and steal. The later fields repeat some.
    fn parse(stat: &str) -> Self {
        let fields = stat.split_whitespace().skip(1).take(8).filter_map(|field| field.parse::<u64>().ok());
        Self { idle: fields.clone().skip(3).take(2).sum(), all: fields.sum() }
    }

    fn idle_since(self, before: Self, cores: u64) -> u64 {
        let all = self.all.saturating_sub(before.all).max(1);
        (self.idle.saturating_sub(before.idle) * cores + all / 2) / all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_and_stolen_time_are_not_idle() {
        let before = Ticks::parse("cpu  100 0 100 1000 0 0 0 0 0 0\ncpu0 1 2 3");
        let after = Ticks::parse("cpu  200 0 150 1580 10 0 0 60 90 0\ncpu0 1 2 3");
        assert_eq!(after.idle_since(before, 8), 6);
        assert_eq!(Ticks::parse("").idle_since(Ticks::parse(""), 8), 0);
    }
}

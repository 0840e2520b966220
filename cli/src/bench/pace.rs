//! Decides when a publisher sends: as soon as possible, or by a schedule that does not depend on the broker.
//!
//! With `--mode open-loop`, each publisher sends at the times of a Poisson process, as many independent users do. Equal
//! intervals would never let two messages meet, and could stay in step with a timer of the broker.
//!
//! The latency of a message counts from its intended send time. So when the publisher is late or waits for the broker,
//! the delay adds to the latency of every affected message. Latency from the actual send time would hide exactly these
//! stalls (coordinated omission).

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::time::Duration;

use super::args::{Mode, Pacing};
use super::plan::Plan;
use super::platform::Timer;
use super::run::Shared;
use super::units::nanos;

/// A sleeping publisher notices the end of the run after at most this time.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// Intended send times of one publisher's messages. The intervals are independent and exponentially distributed.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    /// The intended send time of the next message, since the start of the run.
    next_ns: u64,
    interval_mean_seconds: f64,
    /// The source of random numbers. The hasher has fixed keys, so a seed gives the same times in each run.
    random: DefaultHasher,
}

impl Schedule {
    fn new(start_ns: u64, interval_mean_seconds: f64, seed: u64, publisher: u16) -> Self {
        let mut random = DefaultHasher::new();
        (seed, publisher).hash(&mut random);
        let mut schedule = Self { next_ns: start_ns, interval_mean_seconds, random };
        // Otherwise all publishers would send their first messages together.
        schedule.take_ns();
        schedule
    }

    /// Returns the intended send time of the next message, and draws the time of its successor.
    fn take_ns(&mut self) -> u64 {
        let intended_ns = self.next_ns;
        self.random.write_u64(0);
        // The number is above 0 and at most 1, so its logarithm is finite.
        let uniform = self.random.finish().max(1) as f64 / u64::MAX as f64;
        self.next_ns += nanos(Duration::from_secs_f64(uniform.ln().abs() * self.interval_mean_seconds));
        intended_ns
    }

    /// Number of unsent messages with an intended send time up to `now_ns`, but at most `messages_max`.
    fn due(&self, now_ns: u64, messages_max: u64) -> u64 {
        let mut ahead = self.clone();
        let mut due = 0;
        while due < messages_max && ahead.next_ns <= now_ns {
            ahead.take_ns();
            due += 1;
        }
        due
    }
}

/// Intended send times of the messages that a publisher sends together.
pub(crate) enum Times<'a> {
    /// All messages have this intended send time, in nanoseconds since the start of the run.
    Now(u64),
    Schedule(&'a mut Schedule),
}

impl Times<'_> {
    #[inline]
    pub(crate) fn next_ns(&mut self) -> u64 {
        match self {
            Self::Now(now_ns) => *now_ns,
            Self::Schedule(schedule) => schedule.take_ns(),
        }
    }
}

/// Decides how many messages one publisher sends next.
pub(crate) struct Pace {
    run_messages: u64,
    schedule: Option<Schedule>,
    /// `None` when the publisher never sleeps.
    timer: Option<Timer>,
}

impl Pace {
    /// Creates the pace of one publisher. With `--mode open-loop`, the publisher follows a [`Schedule`] that starts at
    /// `now_ns`.
    ///
    /// # Errors
    /// When the system refuses a timer, for example at the limit of open files.
    pub(crate) fn new(plan: &Plan, publisher: u16, now_ns: u64) -> io::Result<Self> {
        let is_scheduled = plan.mode == Mode::OpenLoop;
        let interval_mean_seconds = plan.publishers as f64 / plan.rate as f64;
        let schedule = is_scheduled.then(|| Schedule::new(now_ns, interval_mean_seconds, plan.seed, publisher));
        let timer = (is_scheduled && plan.pacing == Pacing::Sleep).then(Timer::new).transpose()?;
        Ok(Self { run_messages: plan.run_messages, schedule, timer })
    }

    /// Waits until at least one message is due, and returns the number of due messages. Returns zero when the run has
    /// ended meanwhile.
    ///
    /// # Errors
    /// When the timer fails.
    pub(crate) async fn due(&self, shared: &Shared) -> io::Result<u64> {
        let Some(schedule) = &self.schedule else { return Ok(self.run_messages) };
        while !shared.is_closed() {
            let now_ns = shared.now_ns();
            if schedule.next_ns <= now_ns {
                return Ok(schedule.due(now_ns, self.run_messages));
            }
            match &self.timer {
                // Let the runtime poll its sockets once. Then check the time again.
                None => tokio::task::yield_now().await,
                Some(timer) => timer.sleep(Duration::from_nanos(schedule.next_ns - now_ns).min(SLEEP_MAX)).await?,
            }
        }
        Ok(0)
    }

    /// The intended send times of the next messages. A message stays due until the publisher takes its time.
    pub(crate) fn times(&mut self, shared: &Shared) -> Times<'_> {
        match &mut self.schedule {
            None => Times::Now(shared.now_ns()),
            Some(schedule) => Times::Schedule(schedule),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 10,000 times, with a mean interval of a millisecond.
    fn times(seed: u64, publisher: u16) -> Vec<u64> {
        let mut schedule = Schedule::new(0, 0.001, seed, publisher);
        (0..10_000).map(|_| schedule.take_ns()).collect()
    }

    #[test]
    fn intervals_are_exponential() {
        let times = times(1, 0);
        for (interval_ns, expected) in [(100_000, 9_048), (1_000_000, 3_679), (3_000_000, 498)] {
            let longer = times.windows(2).filter(|pair| pair[1] - pair[0] > interval_ns).count();
            assert!(longer.abs_diff(expected) < 200, "{longer} intervals exceed {interval_ns} ns");
        }
    }

    #[test]
    fn seed_and_publisher_decide_the_times() {
        assert_eq!(times(1, 0), times(1, 0));
        assert_ne!(times(1, 0)[0], times(2, 0)[0]);
        assert_ne!(times(1, 0)[0], times(1, 1)[0]);
    }

    #[test]
    fn a_message_is_due_at_its_intended_time_and_not_before() {
        let schedule = Schedule::new(0, 0.001, 1, 0);
        for (index, intended_ns) in (0..100).zip(times(1, 0)) {
            assert_eq!(schedule.due(intended_ns - 1, 50), index.min(50));
            assert_eq!(schedule.due(intended_ns, 50), (index + 1).min(50));
        }
    }
}

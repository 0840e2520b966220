//! Decides when a publisher sends: as soon as possible, or by a schedule that does not depend on the broker.
//!
//! With `--mode open-loop`, the intended send time of message `n` is `n / rate` seconds after the start. Its latency
//! counts from that time. So when the publisher is late or waits for the broker, the delay adds to the latency of every
//! affected message. Latency from the actual send time would hide exactly these stalls (coordinated omission).

use std::time::Duration;

use super::args::{Mode, Pacing};

use super::plan::Plan;
use super::run::Shared;
use super::units::wide;

const NANOS_PER_SECOND: u128 = 1_000_000_000;
/// The runtime's timer rounds both a deadline and its wait up to a millisecond. This delay is not the broker's.
const TIMER_DELAY_MAX_NS: u64 = 2_000_000;
/// A sleeping publisher notices the end of the run after at most this time.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// Intended send times of one publisher's messages, at equal intervals. The publishers take turns, so that they do not
/// all send at the same moment.
#[derive(Clone, Debug)]
pub(crate) struct Schedule {
    start_ns: u64,
    /// Messages per second of all publishers together. This publisher's own rate is `rate / publishers`.
    rate: u128,
    publishers: u128,
    publisher: u128,
}

impl Schedule {
    fn intended_ns(&self, index: u64) -> u64 {
        let position = u128::from(index) * self.publishers + self.publisher;
        self.start_ns + u64::try_from(position * NANOS_PER_SECOND / self.rate).unwrap_or(u64::MAX / 2)
    }

    /// Number of messages with an intended send time up to `now_ns`.
    fn due(&self, now_ns: u64) -> u64 {
        let elapsed_ns = u128::from(now_ns.saturating_sub(self.start_ns));
        let positions = elapsed_ns * self.rate / NANOS_PER_SECOND + 1;
        u64::try_from(positions.saturating_sub(self.publisher).div_ceil(self.publishers)).unwrap_or(u64::MAX)
    }
}

/// Intended send times of the messages that a publisher sends together.
pub(crate) enum Times<'a> {
    /// All messages have this intended send time, in nanoseconds since the start of the run.
    Now(u64),
    Schedule {
        schedule: &'a Schedule,
        index: u64,
        woken_ns: u64,
    },
}

impl Times<'_> {
    #[inline]
    pub(crate) fn next_ns(&mut self) -> u64 {
        match self {
            Self::Now(now_ns) => *now_ns,
            Self::Schedule { schedule, index, woken_ns } => {
                let intended_ns = schedule.intended_ns(*index);
                *index += 1;
                intended_ns.max(*woken_ns)
            }
        }
    }
}

/// Decides how many messages one publisher sends next.
pub(crate) struct Pace {
    run_messages: u64,
    sent: u64,
    /// The end of the last sleep. The latency of a message that became due during the sleep counts from here.
    woken_ns: u64,
    pacing: Pacing,
    schedule: Option<Schedule>,
}

impl Pace {
    /// Creates the pace of one publisher. With `--mode open-loop`, the publisher follows a [`Schedule`] that starts at
    /// `now_ns`.
    pub(crate) fn new(plan: &Plan, publisher: u16, now_ns: u64) -> Self {
        let schedule = (plan.mode == Mode::OpenLoop).then(|| Schedule {
            start_ns: now_ns,
            rate: plan.rate.into(),
            publishers: wide(plan.publishers).into(),
            publisher: publisher.into(),
        });
        Self { run_messages: plan.run_messages, sent: 0, woken_ns: 0, pacing: plan.pacing, schedule }
    }

    /// Waits until at least one message is due, and returns the number of due messages. Returns zero when the run has
    /// ended meanwhile.
    pub(crate) async fn due(&mut self, shared: &Shared) -> u64 {
        let Some(schedule) = &self.schedule else { return self.run_messages };
        while !shared.is_closed() {
            let due = schedule.due(shared.now_ns()).saturating_sub(self.sent);
            if due > 0 {
                return due.min(self.run_messages);
            }
            match self.pacing {
                // Let the runtime poll its sockets once. Then check the time again.
                Pacing::Spin => tokio::task::yield_now().await,
                Pacing::Sleep => {
                    let due_ns = schedule.intended_ns(self.sent);
                    tokio::time::sleep(Duration::from_nanos(due_ns.saturating_sub(shared.now_ns())).min(SLEEP_MAX))
                        .await;
                    self.woken_ns = shared.now_ns().min(due_ns + TIMER_DELAY_MAX_NS);
                }
            }
        }
        0
    }

    /// Records that the publisher now sends this many messages. Returns their intended send times.
    pub(crate) fn take(&mut self, messages: u64, shared: &Shared) -> Times<'_> {
        let index = self.sent;
        self.sent += messages;
        match &self.schedule {
            None => Times::Now(shared.now_ns()),
            Some(schedule) => Times::Schedule { schedule, index, woken_ns: self.woken_ns },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(publisher: u128) -> Schedule {
        Schedule { start_ns: 1_000, rate: 1_000_000, publishers: 2, publisher }
    }

    #[test]
    fn publishers_share_the_rate_in_turn() {
        let times = |publisher| (0..3).map(move |index| schedule(publisher).intended_ns(index)).collect::<Vec<_>>();
        assert_eq!(times(0), [1_000, 3_000, 5_000]);
        assert_eq!(times(1), [2_000, 4_000, 6_000]);
    }

    #[test]
    fn a_message_is_due_at_its_intended_time_and_not_before() {
        for publisher in 0..2 {
            let schedule = schedule(publisher);
            for index in 0..100 {
                let intended_ns = schedule.intended_ns(index);
                assert_eq!(schedule.due(intended_ns), index + 1);
                assert!(intended_ns == 1_000 || schedule.due(intended_ns - 1) == index);
            }
        }
    }
}

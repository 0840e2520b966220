//! Measures a link to a follower, and decides how many bytes may be in flight on it.
//!
//! Each acknowledgement shows that some bytes needed some time. The *window* is the amount that the link would
//! acknowledge within a *target* time. So the window follows the product of rate and round trip, and the link's queue stays
//! short. Pushes beyond the window wait at the leader, where small ones can overtake them.
//!
//! The hard case is other traffic that keeps the link's queue full. A fixed target would then starve replication. So
//! the target includes the delay of frames that had almost no frame of this link before them.
//!
//! Source: FAST TCP (Wei, Jin, Low and Hegde, 2006).

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::followers::LAG_MAX;

/// The smallest window: 32 KiB.
pub(super) const WINDOW_BYTES_MIN: usize = 32 << 10;
/// The rate that a new link is assumed to have, in bytes per second.
const FIRST_RATE: usize = 16 << 20;
/// The part of the target that covers the work of both nodes.
const QUEUEING: Duration = Duration::from_millis(20);
/// The most that the queues of other traffic add to the target.
const FOREIGN_MAX: Duration = Duration::from_millis(500);
/// Recent delays are those of the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(2);
/// The longest [`Flow::silence_max`]. It leaves time for a change of the ISR within the 3 s of a failover.
const SILENCE_MAX: Duration = Duration::from_millis(2_500);
/// The longest [`Flow::stall_max`].
pub(super) const STALL_MAX: Duration = Duration::from_secs(15);
/// The catch-up data in flight on a short link: 1 MiB. More would only delay pushes.
const CATCH_UP_BYTES: usize = 1 << 20;

/// The newest frame of an acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    /// The time from sending the frame to the acknowledgement.
    pub(super) delay: Duration,
    pub(super) frame_bytes: usize,
    /// The unacknowledged bytes that the frame had before it.
    pub(super) ahead_bytes: usize,
}

/// The measurements of one link.
#[derive(Debug)]
pub(super) struct Flow {
    window_bytes: usize,
    window_bytes_max: usize,
    /// The shortest delay so far. `None` before the first sample.
    round_trip: Option<Duration>,
    /// The time that frames wait behind other traffic. Changes at the end of a period.
    foreign: Duration,
    period_began: Timestamp,
    /// The shortest delay in this period, among frames with almost no bytes before them.
    shortest_alone: Option<Duration>,
    /// The longest delays of this period and the previous one.
    longest: [Duration; 2],
}

impl Flow {
    pub(super) fn new(now: Timestamp, window_bytes_max: usize) -> Self {
        assert!(window_bytes_max >= WINDOW_BYTES_MIN, "a window of at most {window_bytes_max} bytes is too small");
        Self {
            window_bytes: scale(FIRST_RATE, QUEUEING, Duration::from_secs(1)),
            window_bytes_max,
            round_trip: None,
            foreign: Duration::ZERO,
            period_began: now,
            shortest_alone: None,
            longest: [Duration::ZERO; 2],
        }
    }

    pub(super) fn handle_sample(&mut self, now: Timestamp, Sample { delay, frame_bytes, ahead_bytes }: Sample) {
        self.note_delay(now, delay);
        if self.round_trip.is_none() {
            self.window_bytes += scale(FIRST_RATE, delay, Duration::from_secs(1));
        }
        self.round_trip = Some(self.round_trip.map_or(delay, |shortest| shortest.min(delay)));
        if ahead_bytes <= WINDOW_BYTES_MIN {
            self.shortest_alone = Some(self.shortest_alone.map_or(delay, |shortest| shortest.min(delay)));
        }
        let bytes = ahead_bytes + frame_bytes;
        let fitting = scale(bytes, self.target(), delay);
        if delay <= self.target() {
            self.window_bytes = fitting.clamp(self.window_bytes, 2 * self.window_bytes);
        } else if bytes >= WINDOW_BYTES_MIN {
            self.window_bytes = self.window_bytes.min(fitting);
        }
        self.window_bytes = self.window_bytes.clamp(WINDOW_BYTES_MIN, self.window_bytes_max);
    }

    pub(super) fn limit_window(&mut self, bytes_max: usize) {
        self.window_bytes_max = bytes_max;
        self.window_bytes = self.window_bytes.min(bytes_max);
    }

    /// Records that a frame has needed at least `delay`, on a link that makes progress.
    pub(super) fn note_delay(&mut self, now: Timestamp, delay: Duration) {
        if now.since(self.period_began) >= PERIOD {
            let measured = self.shortest_alone.take().map(|delay| delay.saturating_sub(self.round_trip()));
            self.foreign = measured.unwrap_or(self.foreign / 2).min(FOREIGN_MAX);
            self.longest = [Duration::ZERO, self.longest[0]];
            self.period_began = now;
        }
        self.longest[0] = self.longest[0].max(delay);
    }

    /// When this many bytes of new blocks are unacknowledged, further pushes wait.
    pub(super) fn window_bytes(&self) -> usize {
        self.window_bytes
    }

    /// The same limit for the data that a follower lacks from the past.
    pub(super) fn catch_up_bytes_max(&self) -> usize {
        let travelling = scale(self.window_bytes, 2 * self.round_trip(), self.target());
        self.window_bytes.min(CATCH_UP_BYTES + travelling)
    }

    /// How long the follower may show no progress. On a slow link, TCP needs several delays to replace lost packets.
    pub(super) fn silence_max(&self) -> Duration {
        (LAG_MAX + 4 * self.longest[0].max(self.longest[1])).min(SILENCE_MAX)
    }

    /// The same limit while other links to the follower work. A full queue can drop the same packet several times, and TCP
    /// doubles its wait each time. A long delay shows such a queue.
    pub(super) fn stall_max(&self) -> Duration {
        let queueing = self.longest[0].max(self.longest[1]).saturating_sub(self.round_trip());
        (2 * self.silence_max() + 64 * queueing).min(STALL_MAX)
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    /// With two round trips, a window that is too small doubles in each round trip.
    fn target(&self) -> Duration {
        2 * self.round_trip() + self.foreign + QUEUEING
    }
}

/// The bytes that pass in the time `wanted`, when `bytes` pass in the time `measured`.
pub(super) fn scale(bytes: usize, wanted: Duration, measured: Duration) -> usize {
    usize::try_from(bytes as u128 * wanted.as_micros() / measured.as_micros().max(1)).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Keeps the window full for a minute. Each frame also waits for `foreign`, except the first one. Returns the flow,
    /// and the delay of the last window.
    fn saturate(bytes_per_ms: usize, round_trip: Duration, foreign: Duration) -> (Flow, Duration) {
        let mut now = Timestamp::default();
        let mut flow = Flow::new(now, 64 << 20);
        let mut delay = round_trip;
        flow.handle_sample(now, Sample { delay, frame_bytes: 64, ahead_bytes: 0 });
        while now.since(Timestamp::default()) < 60_000 * MS {
            let bytes = flow.window_bytes();
            delay = (round_trip + foreign).max(MS * u32::try_from(bytes / bytes_per_ms).unwrap());
            now = now.plus(delay);
            flow.handle_sample(now, Sample { delay, frame_bytes: 1_000, ahead_bytes: bytes - 1_000 });
        }
        (flow, delay)
    }

    #[test]
    fn window_fills_a_distant_link() {
        let (flow, delay) = saturate(100_000, 150 * MS, Duration::ZERO);
        assert!(flow.catch_up_bytes_max() > 150 * 100_000, "{flow:?}");
        assert!(delay < 330 * MS, "{delay:?}");
    }

    #[test]
    fn queue_of_a_narrow_link_stays_short() {
        let (_, delay) = saturate(5_000, MS, Duration::ZERO);
        assert!((15 * MS..30 * MS).contains(&delay), "{delay:?}");
    }

    #[test]
    fn silence_may_last_longer_on_a_slow_link() {
        assert!(saturate(1_000_000, MS, Duration::ZERO).0.silence_max() < 1_200 * MS);
        assert_eq!(saturate(5_000, MS, 500 * MS).0.silence_max(), SILENCE_MAX);
    }

    #[test]
    fn window_grows_behind_the_queue_of_other_traffic() {
        let mut flow = Flow::new(Timestamp::default(), 64 << 20);
        flow.handle_sample(Timestamp::default(), Sample { delay: MS, frame_bytes: 64, ahead_bytes: 0 });
        for step in 1..60 {
            let sample = Sample { delay: 100 * MS, frame_bytes: 1_000, ahead_bytes: flow.window_bytes() - 1_000 };
            flow.handle_sample(Timestamp::default().plus(100 * MS * step), sample);
        }
        assert!(flow.window_bytes() > 10 * WINDOW_BYTES_MIN, "{flow:?}");
    }
}

//! Decides whether overload slows the producers, or costs a follower its place in the ISR.
//!
//! A link is *saturated* when pushes wait for it during most of a [`STRAIN_PERIOD`]. Usually the producers just continue at the
//! link's rate. Its follower is *too slow* only when both conditions hold:
//!
//! - Its node receives less than [`SLOW_RATE`] from all leaders together. One link alone proves nothing, because it may
//!   share the node's network with many others.
//! - The link to another follower has room, is [`FASTER`] times as fast, and reaches half of [`SLOW_RATE`]. Otherwise the
//!   leader's own link may be the cause, because TCP shares a narrow link unevenly.

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::flow::{Sample, WINDOW_BYTES_MIN, scale};

/// The time over which the leader compares its links.
pub const STRAIN_PERIOD: Duration = Duration::from_secs(3);
/// A node that receives this many bytes per second is never too slow: 40 Mbit/s.
pub const SLOW_RATE: usize = 5_000_000;
const FASTER: usize = 4;
const SECOND: Duration = Duration::from_secs(1);

/// The load of one link in the current period.
#[derive(Default, Debug)]
pub struct Strain {
    /// The time for which pushes have waited for this link.
    pub awaited: Duration,
    acknowledged_bytes: usize,
    /// The sum over all samples of the bytes in flight, and of the time that they needed beyond the round trip.
    queued: (usize, Duration),
    /// The follower's first and latest report of the bytes that its node has received.
    reports: Option<[(Timestamp, u64); 2]>,
}

impl Strain {
    pub(super) fn note_sample(&mut self, sample: Sample, acknowledged_bytes: usize, round_trip: Duration) {
        self.acknowledged_bytes = self.acknowledged_bytes.saturating_add(acknowledged_bytes);
        self.queued.0 = self.queued.0.saturating_add(sample.ahead_bytes + sample.frame_bytes);
        self.queued.1 += sample.delay.saturating_sub(round_trip);
    }

    /// Records the total that the follower's node has received from all leaders.
    pub fn note_report(&mut self, now: Timestamp, received_bytes: u64) {
        self.reports.get_or_insert([(now, received_bytes); 2])[1] = (now, received_bytes);
    }

    /// The rate at which the follower has acknowledged bytes, when the period has lasted for `length`.
    pub fn bytes_per_second(&self, length: Duration) -> usize {
        scale(self.acknowledged_bytes, SECOND, length)
    }

    /// Whether pushes have waited for the link during most of the period.
    pub fn is_saturated(&self) -> bool {
        self.awaited >= STRAIN_PERIOD / 2
    }

    /// Whether the link `other` proves that this follower is too slow.
    pub fn is_much_slower_than(&self, other: &Self) -> bool {
        let Some([(from, before), (to, after)]) = self.reports else { return false };
        let received = usize::try_from(after.saturating_sub(before)).unwrap_or(usize::MAX);
        let rate = scale(received, SECOND, to.since(from));
        to.since(from) >= STRAIN_PERIOD / 2
            && rate < SLOW_RATE
            && other.fast_rate().is_some_and(|fast| fast > FASTER * rate)
    }

    /// The rate that the link could carry, if it has room and proves that the leader's own link is not narrow.
    pub fn fast_rate(&self) -> Option<usize> {
        let has_room = self.awaited < STRAIN_PERIOD / 8 && self.acknowledged_bytes >= WINDOW_BYTES_MIN;
        Some(scale(self.queued.0, SECOND, self.queued.1)).filter(|rate| has_room && *rate > SLOW_RATE / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link that needs a second for `link_rate` bytes, to a node that receives `node_rate` bytes in a second.
    fn link(awaited: Duration, link_rate: usize, node_rate: u64) -> Strain {
        let mut strain = Strain { awaited, ..Strain::default() };
        strain.note_sample(Sample { delay: SECOND, frame_bytes: link_rate, ahead_bytes: 0 }, 1 << 20, Duration::ZERO);
        strain.note_report(Timestamp::default(), 7);
        strain.note_report(Timestamp::default().plus(2 * SECOND), 7 + 2 * node_rate);
        strain
    }

    #[test]
    fn follower_is_too_slow_only_on_a_narrow_link_beside_a_fast_one() {
        let narrow = link(STRAIN_PERIOD, 300_000, 1_250_000);
        let fast = link(Duration::ZERO, 12_500_000, 1_250_000);
        assert!(narrow.is_much_slower_than(&fast));
        assert!(!narrow.is_much_slower_than(&link(Duration::ZERO, 1_250_000, 1_250_000)), "equal links");
        assert!(!narrow.is_much_slower_than(&link(STRAIN_PERIOD, 12_500_000, 1_250_000)), "the leader's own link");
        assert!(!link(STRAIN_PERIOD, 300_000, 8_000_000).is_much_slower_than(&fast), "the node serves other leaders");
        assert!(
            !link(STRAIN_PERIOD, 99_000, 99_000).is_much_slower_than(&link(Duration::ZERO, 1_250_000, 0)),
            "uneven shares"
        );
        assert!(!Strain { reports: None, ..narrow }.is_much_slower_than(&fast), "no report yet");
    }
}

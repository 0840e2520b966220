//! Decides how long a lane waits before a retry, and when it tries another node. This module does no I/O, and reads no
//! clock.
//!
//! A single rejection may only mean that the leader has just changed, so the lane retries at the same node. After the
//! second rejection in a row, the lane goes directly to a leader of its messages, if it knows another one. A node that
//! keeps rejecting messages may be cut off from the other nodes, so the lane leaves it after `silence_timeout`.

use std::time::Duration;

use tokio::time::Instant;

use super::answer::FlushSummary;
use crate::backoff::Backoff;

/// After a stream breaks, the lane waits before it probes its leader in order to move back there. Each broken stream
/// doubles the wait, from `RETURN_FIRST` to `RETURN_MAX`. Otherwise the lane would keep returning to a node that answers
/// probes but fails pushes.
const RETURN_FIRST: Duration = Duration::from_millis(500);
const RETURN_MAX: Duration = Duration::from_secs(30);
/// When a stream has lasted this long, the wait before a probe is `RETURN_FIRST` again.
const STREAM_OF_USE: Duration = Duration::from_secs(10);
/// The wait after a rejection for a full backlog doubles from `THROTTLE_FIRST` to `THROTTLE_MAX`, until the node admits a
/// message.
const THROTTLE_FIRST: Duration = Duration::from_millis(2);
const THROTTLE_MAX: Duration = Duration::from_millis(100);

/// The next step of a lane after a retryable rejection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// Wait for [`Retries::next_pause`], and resend on the same stream.
    Here,
    /// Connect to a leader of the rejected messages at once.
    AtLeader,
    /// Abandon the stream, because the node has rejected messages for this long.
    Leave(Duration),
}

/// The recent failures of one lane.
#[derive(Debug)]
pub struct Retries {
    silence_timeout: Duration,
    backoff: Backoff,
    /// The wait for a full backlog.
    throttle: Backoff,
    /// The number of the lane's settled messages at the latest wait for a full backlog.
    settled_at_throttle: u64,
    /// The earliest time for the next probe of the lane's leader. Each lost stream postpones this time.
    return_at: Option<Instant>,
    return_backoff: Backoff,
    /// Number of streams that broke or that the lane abandoned.
    lost: usize,
    /// When the current series of retryable rejections began. `None` outside such a series.
    refused_since: Option<Instant>,
    /// Whether the latest answer asked for a retry.
    was_refused: bool,
}

impl Retries {
    /// `backoff` gives the pauses before a resend or a reconnect.
    pub fn new(backoff: Backoff, silence_timeout: Duration) -> Self {
        Self {
            silence_timeout,
            backoff,
            throttle: Backoff::new(THROTTLE_FIRST, THROTTLE_MAX),
            settled_at_throttle: 0,
            return_at: None,
            return_backoff: Backoff::new(RETURN_FIRST, RETURN_MAX),
            lost: 0,
            refused_since: None,
            was_refused: false,
        }
    }

    /// Handles an answer after which the lane needs no pause.
    pub fn handle_answer(&mut self) {
        self.backoff.reset();
        self.end_rejections();
    }

    /// Handles an answer that asks for a retry. `has_other_leader` tells whether another node leads some of the rejected
    /// messages.
    pub fn handle_rejection(&mut self, now: Instant, has_other_leader: impl FnOnce() -> bool) -> Retry {
        if std::mem::replace(&mut self.was_refused, true) && has_other_leader() {
            self.was_refused = false;
            self.postpone_return(now);
            return Retry::AtLeader;
        }
        let refused_for = now - *self.refused_since.get_or_insert(now);
        if refused_for > self.silence_timeout {
            self.refused_since = None;
            return Retry::Leave(refused_for);
        }
        Retry::Here
    }

    /// Ends the series of rejections. Call this when nothing is left to resend after a pause, because then no answer
    /// ends the series. Otherwise a single rejection much later would continue it, and the lane would leave the node.
    pub fn end_rejections(&mut self) {
        self.refused_since = None;
        self.was_refused = false;
    }

    /// Handles a rejection for a full backlog, and returns the wait before the resend. `summary` counts the lane's
    /// outcomes, and `random` is the jitter.
    pub fn handle_backlog_full(&mut self, summary: FlushSummary, random: u64) -> Duration {
        // Another node would give the same answer, so this rejection is no reason to leave.
        self.handle_answer();
        let settled = summary.committed + summary.rejected + summary.unknown;
        if std::mem::replace(&mut self.settled_at_throttle, settled) != settled {
            self.throttle.reset();
        }
        // The highest bit makes the wait at least half of the backoff's ceiling.
        self.throttle.next_wait(random | 1 << 63)
    }

    /// Handles a stream that broke, or that the lane abandoned, after it had `lasted` this long.
    pub fn handle_lost_stream(&mut self, now: Instant, lasted: Duration) {
        if lasted > STREAM_OF_USE {
            self.return_backoff.reset();
        }
        self.postpone_return(now);
    }

    /// Counts a failure, and returns the pause before the next resend or reconnect. `random` is the jitter.
    pub fn next_pause(&mut self, random: u64) -> Duration {
        self.backoff.next_wait(random)
    }

    /// Grows with each lost stream. When the unsettled messages have several leaders, this number selects one in turn.
    pub fn turn(&self) -> usize {
        self.lost
    }

    /// Whether a lane that another node serves may probe its leader.
    pub fn may_return(&self, now: Instant) -> bool {
        self.return_at.is_none_or(|return_at| now >= return_at)
    }

    fn postpone_return(&mut self, now: Instant) {
        self.lost += 1;
        self.return_at = Some(now + self.return_backoff.next_wait(u64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(3);

    fn retries() -> Retries {
        Retries::new(Backoff::new(Duration::from_millis(20), Duration::from_secs(2)), SILENCE)
    }

    #[test]
    fn second_rejection_in_a_row_sends_the_lane_to_another_leader() {
        let mut retries = retries();
        let now = Instant::now();
        assert_eq!(retries.handle_rejection(now, || true), Retry::Here);
        retries.handle_answer();
        assert_eq!(retries.handle_rejection(now, || true), Retry::Here);
        assert_eq!(retries.handle_rejection(now, || true), Retry::AtLeader);
        assert!(!retries.may_return(now) && retries.may_return(now + RETURN_FIRST));
    }

    #[test]
    fn node_that_rejects_for_longer_than_the_silence_timeout_is_left() {
        let mut retries = retries();
        let now = Instant::now();
        let steps = [0, 1, 2].map(|times| retries.handle_rejection(now + times * SILENCE, || false));
        assert_eq!(steps, [Retry::Here, Retry::Here, Retry::Leave(2 * SILENCE)]);
    }
}

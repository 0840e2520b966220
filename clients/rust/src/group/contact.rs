//! Decides whether a member can trust that it still holds its messages. This module does no I/O.
//!
//! The coordinator takes messages back 3 s after a cut, or at their deadline. Its recall can arrive much later. So a member trusts
//! its stream only while responses arrive, and while its own process runs. After a pause of the process, old responses wait in the
//! socket, and prove nothing. Only a new stream ends a doubt.

use std::time::{Duration, Instant};

/// Longer than two heartbeats, and shorter than the coordinator's wait for an absent member.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// A busy machine causes shorter pauses all the time.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// The signs of life of the coordinator and of this process.
pub(super) struct Contact {
    heard_at: Instant,
    awake_at: Instant,
    /// Whether the current stream has had a break, a silence or a pause.
    pub(super) is_in_doubt: bool,
}

impl Contact {
    pub(super) fn new(now: Instant) -> Self {
        Self { heard_at: now, awake_at: now, is_in_doubt: false }
    }

    pub(super) fn handle_response(&mut self, now: Instant) {
        self.heard_at = now;
    }

    /// Notes that the process runs. Returns the time until the next call.
    pub(super) fn tick(&mut self, now: Instant, ack_deadline: Duration) -> Duration {
        let pause_max = (ack_deadline / 2).clamp(PAUSE_MIN, SILENCE_MAX);
        self.is_in_doubt |= now.saturating_duration_since(self.awake_at) > pause_max;
        self.awake_at = now;
        pause_max / 4
    }

    /// Returns whether the member can trust its stream now.
    pub(super) fn check(&mut self, now: Instant, ack_deadline: Duration) -> bool {
        self.tick(now, ack_deadline);
        self.is_in_doubt |= now.saturating_duration_since(self.heard_at) > SILENCE_MAX;
        !self.is_in_doubt
    }
}

//! Decides how long a lane waits for a node that shows no life.

use std::sync::Arc;
use std::time::Duration;

/// The limit for a node that has lost all its vbuckets during the stream. It is probably dead or cut off.
const DESERTED: Duration = Duration::from_millis(250);
/// The limit for an address that led no vbucket when the stream began, such as a load balancer. The cluster map cannot show
/// the death of the node behind it. The limit exceeds the time between two heartbeats.
const UNLISTED: Duration = Duration::from_millis(1_500);
const FACTOR_MAX: u32 = 16;

/// The recent answers and timeouts of one lane's streams.
#[derive(Default, Debug)]
pub struct Patience {
    /// The address of the latest stream.
    address: Option<Arc<str>>,
    /// Whether a cluster map has named that address as a leader during the stream.
    has_led: bool,
    /// The streams to that address that have timed out since its last quick answer. Each doubles the limit. A proxy can
    /// hold back the heartbeats, so a slow link would otherwise fail each attempt.
    timeouts: u32,
    /// The longest recent wait for an answer. On a saturated link, TCP can stall for several such waits.
    slowest: Duration,
}

impl Patience {
    /// Handles a new stream. `leads` is as in [`Patience::limit`].
    pub fn handle_connect(&mut self, address: &Arc<str>, leads: Option<bool>) {
        let timeouts = if self.address.as_ref() == Some(address) { self.timeouts } else { 0 };
        *self =
            Self { address: Some(Arc::clone(address)), has_led: leads == Some(true), timeouts, slowest: self.slowest };
    }

    /// Handles a stream that has exceeded its limit.
    pub fn handle_timeout(&mut self) {
        self.timeouts = (self.timeouts + 1).min(FACTOR_MAX.ilog2());
    }

    /// Handles an answer for which the lane has waited for `took`. `was_alone` is true when no other request was before it.
    pub fn handle_answer(&mut self, took: Duration, was_alone: bool) {
        self.slowest = took.max(self.slowest * 3 / 4);
        if was_alone && took < DESERTED {
            self.timeouts = 0;
        }
    }

    /// `leads` is whether the stream's address leads a vbucket. It is `None` when no cluster map tells.
    pub fn limit(&mut self, leads: Option<bool>, silence_timeout: Duration) -> Duration {
        self.has_led |= leads == Some(true);
        match leads {
            Some(false) if self.has_led => DESERTED.min(silence_timeout),
            Some(false) => UNLISTED.min(silence_timeout) * (1 << self.timeouts),
            // If a leader dies, the next cluster map ends the wait.
            Some(true) => silence_timeout * (1 << self.timeouts) + 4 * self.slowest.min(silence_timeout),
            None => silence_timeout * (1 << self.timeouts),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_secs(3);

    #[test]
    fn only_a_former_leader_gets_the_short_limit() {
        let mut patience = Patience::default();
        let limits = [None, Some(false), Some(true), Some(false)].map(|leads| patience.limit(leads, USUAL));
        assert_eq!(limits, [USUAL, UNLISTED, USUAL, DESERTED]);
    }

    #[test]
    fn limit_doubles_while_the_same_address_times_out() {
        let mut patience = Patience::default();
        let limits = ["a:1", "a:1", "a:1", "b:1"].map(|address| {
            patience.handle_connect(&address.into(), None);
            let limit = patience.limit(None, USUAL);
            patience.handle_timeout();
            limit
        });
        assert_eq!(limits, [USUAL, 2 * USUAL, 4 * USUAL, USUAL]);
    }
}

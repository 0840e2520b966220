//! Lengthens the time limits for peers that answer slowly, and shortens them again.
//!
//! The limits of [`crate::timing`] assume that a peer answers within milliseconds. On a starved host, each answer can
//! take a second. Every request would then time out, and no raft leader would ever commit an entry.
//!
//! So when a request to a peer times out, this process measures the peer's *delay*: it dials the peer again and again
//! with a long limit, until the peer is quick. Meanwhile each limit for that peer is longer by a multiple of the delay.
//!
//! The hard case is a peer that is dead or was paused once. It must not lengthen a limit, or the next failover would be
//! slow. So only answers count, and only when at least two of the recent ones were slow.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::DialError;
use super::Peers;
use crate::sync::lock;
use crate::timing;

/// The time limit of a measuring dial. A peer that misses it counts as dead or cut off, unless it was already slow.
const DELAY_MAX: Duration = Duration::from_secs(5);
/// How many dials in a row a slow peer may leave unanswered, before it counts as dead or cut off.
const UNANSWERED_MAX: u32 = 3;
/// A limit grows by this many delays. A proposal needs three round trips: one to the raft leader, one for the append
/// in flight, and one for its own append.
const ROUND_TRIPS: u32 = 3;
/// The most by which a limit grows.
pub(crate) const EXTRA_MAX: Duration = DELAY_MAX.saturating_mul(ROUND_TRIPS);
/// The longest time between two dials of a slow peer.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// How many recent dials decide on a peer's delay.
const SAMPLES: usize = 6;
/// How many peers a process measures at the same time. Further peers keep the usual limits.
const MEASURED_MAX: usize = 256;

/// The recent dials of each peer that this process measures, by address. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Patience(Arc<Mutex<HashMap<String, Dials>>>);

impl Patience {
    /// The time limit for a request to `address`, for which `usual` is enough when the peer is quick.
    pub(crate) fn limit(&self, address: &str, usual: Duration) -> Duration {
        usual + lock(&self.0).get(address).map_or(Duration::ZERO, Dials::delay) * ROUND_TRIPS
    }

    /// The time limit for work that can involve any peer, such as an election or a commit.
    pub(crate) fn limit_for_all(&self, usual: Duration) -> Duration {
        self.limit_without(None, usual)
    }

    /// The time limit for work that can involve any peer but the one at the address `spared`.
    pub(crate) fn limit_without(&self, spared: Option<&str>, usual: Duration) -> Duration {
        let peers = lock(&self.0);
        let needed = peers.iter().filter(|(address, _)| Some(address.as_str()) != spared);
        usual + needed.map(|(_, dials)| dials.delay()).max().unwrap_or_default() * ROUND_TRIPS
    }

    /// Returns false when the peer is measured already, or too many peers are.
    fn begin(&self, address: &str) -> bool {
        let mut peers = lock(&self.0);
        let is_new = peers.len() < MEASURED_MAX && !peers.contains_key(address);
        if is_new {
            peers.insert(address.to_owned(), Dials::default());
        }
        is_new
    }

    /// Records the duration of a dial, and returns the peer's recent dials.
    fn note(&self, address: &str, took: Duration) -> Dials {
        let mut peers = lock(&self.0);
        let dials = peers.entry(address.to_owned()).or_default();
        dials.note(took);
        dials.clone()
    }

    fn end(&self, address: &str) {
        lock(&self.0).remove(address);
    }
}

/// The durations of the latest [`SAMPLES`] dials of one peer.
#[derive(Clone, Debug, Default)]
struct Dials(VecDeque<Duration>);

impl Dials {
    fn note(&mut self, took: Duration) {
        self.0.truncate(SAMPLES - 1);
        self.0.push_front(took);
    }

    /// The duration of the second slowest dial. Zero when at most one dial was slow.
    fn delay(&self) -> Duration {
        let mut slow: Vec<Duration> = self.0.iter().copied().filter(|took| *took > timing::HEAD_START).collect();
        slow.sort_unstable();
        slow.iter().rev().nth(1).copied().unwrap_or_default().min(DELAY_MAX)
    }

    /// The time from the latest dial to the next one. Each dial costs both nodes a handshake, so the time grows while the
    /// dials confirm the known delay.
    fn next_pause(&self, previous: Duration) -> Duration {
        let is_confirmed = self.0.front().is_some_and(|took| *took > timing::HEAD_START && *took < self.delay() * 2);
        if is_confirmed { (previous * 2).min(PAUSE_MAX) } else { timing::HEARTBEAT }
    }

    /// Whether enough dials show that the peer is quick.
    fn is_quick(&self) -> bool {
        self.0.len() == SAMPLES && self.delay().is_zero()
    }
}

impl Peers {
    /// Measures the delay of the peer at `address` in the background, until the peer is quick or does not answer.
    pub(crate) fn measure(self: &Arc<Self>, address: &str) {
        if self.patience().begin(address) {
            let (peers, address) = (self.clone(), address.to_owned());
            tokio::spawn(async move {
                peers.keep_dialling(&address).await;
                peers.patience().end(&address);
            });
        }
    }

    async fn keep_dialling(&self, address: &str) {
        let (mut was_slow, mut unanswered, mut pause) = (false, 0, timing::HEARTBEAT);
        while !self.node.has_ended() {
            let begun = Instant::now();
            match tokio::time::timeout(DELAY_MAX, self.dialler.greet(address, &self.hello(None))).await {
                Ok(Ok(_) | Err(DialError::Reply(_))) => unanswered = 0,
                // A slow peer has probably become even slower, so keep its delay for now.
                Err(_) if was_slow && unanswered < UNANSWERED_MAX => {
                    unanswered += 1;
                    continue;
                }
                Ok(Err(_)) | Err(_) => return,
            }
            let dials = self.patience().note(address, begun.elapsed());
            if dials.is_quick() {
                if was_slow {
                    tracing::info!(address, "a node answers quickly again");
                }
                return;
            }
            if !dials.delay().is_zero() && !std::mem::replace(&mut was_slow, true) {
                let delay_ms = dials.delay().as_millis();
                tracing::warn!(address, delay_ms, "a node answers slowly: it is far away, or a host lacks CPU time");
            }
            pause = dials.next_pause(pause);
            tokio::time::sleep_until(begun + pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = timing::HEARTBEAT;
    const SLOW: Duration = Duration::from_millis(900);
    const QUICK: Duration = Duration::from_millis(1);

    #[test]
    fn one_pause_of_a_peer_lengthens_no_limit() {
        let patience = Patience::default();
        for took in [DELAY_MAX, QUICK] {
            patience.note("a", took);
            assert_eq!(patience.limit_for_all(USUAL), USUAL);
        }
    }

    #[test]
    fn limits_grow_for_a_slow_peer_alone_and_shrink_when_it_is_quick() {
        let patience = Patience::default();
        patience.note("a", SLOW);
        patience.note("a", SLOW);
        let longer = USUAL + SLOW * ROUND_TRIPS;
        assert_eq!((patience.limit("a", USUAL), patience.limit_for_all(USUAL)), (longer, longer));
        assert_eq!(patience.limit("b", USUAL), USUAL);
        assert_eq!(["a", "b"].map(|spared| patience.limit_without(Some(spared), USUAL)), [USUAL, longer]);
        let quick: Vec<bool> = (1..SAMPLES).map(|_| patience.note("a", QUICK).is_quick()).collect();
        assert_eq!(quick, [false, false, false, false, true]);
        assert_eq!(patience.limit("a", USUAL), USUAL);
    }

    #[test]
    fn peer_with_a_steady_delay_is_dialled_rarely_until_that_changes() {
        let mut dials = Dials::default();
        let mut pause_after = |took, previous| {
            dials.note(took);
            dials.next_pause(previous)
        };
        assert_eq!((0..10).fold(USUAL, |pause, _| pause_after(SLOW, pause)), PAUSE_MAX);
        assert_eq!([pause_after(SLOW * 3, PAUSE_MAX), pause_after(QUICK, PAUSE_MAX)], [USUAL; 2]);
    }

    #[test]
    fn each_peer_is_measured_once_and_not_too_many_at_a_time() {
        let patience = Patience::default();
        assert!((0..MEASURED_MAX).all(|peer| patience.begin(&peer.to_string())));
        assert!(!patience.begin("another"));
        patience.end("0");
        assert!(!patience.begin("1") && patience.begin("another"));
    }
}

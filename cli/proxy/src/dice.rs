//! Draws the random delays that the proxy adds to each *chunk*, the data from one socket read.
//!
//! The same seed should give the same delays, as far as possible. Three rules serve this:
//! - Each kind of fault has its own random number generator. So when a test adds a kind of fault, the decisions about
//!   the other kinds stay the same.
//! - Each connection has its own generators, seeded by the proxy's seed, the link, and the number of earlier
//!   connections on the link. With shared generators, the decisions would depend on the order in which the kernel
//!   serves the connections.
//! - A fault that is not active draws no random numbers. Otherwise its later decisions would depend on the amount of
//!   traffic before its start, which varies between runs.
//!
//! Two runs with the same seed can still differ, because the timing of the reads decides how the data is divided into
//! chunks.

use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::faults::{Faults, Party};

/// Extra delay of a stalled chunk of data. A lost packet causes a similar delay, because TCP sends the packet again.
/// The lower bound is Linux's minimum retransmission timeout.
const STALL_MS: RangeInclusive<u64> = 200..=1_000;

/// A stream of random numbers.
#[derive(Debug)]
struct Stream(SmallRng);

impl Stream {
    /// Derives a stream of random numbers from `seed` and `words`. Different `words` give different streams.
    fn new(seed: u64, words: &[u64]) -> Self {
        // SplitMix64, by Sebastiano Vigna. Similar numbers give very different seeds.
        let mix = |state: u64, word: &u64| {
            let mut mixed = (state ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
            mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ (mixed >> 31)
        };
        Self(SmallRng::seed_from_u64(words.iter().fold(seed, mix)))
    }

    fn happens(&mut self, probability: f64) -> bool {
        probability > 0.0 && self.0.random_bool(probability.min(1.0))
    }

    fn millis(&mut self, of: RangeInclusive<u64>) -> Duration {
        Duration::from_millis(self.0.random_range(of))
    }

    /// A random time between `mean - jitter` and `mean + jitter`.
    fn around(&mut self, mean: Duration, jitter: Duration) -> Duration {
        if jitter.is_zero() {
            return mean;
        }
        (mean + self.0.random_range(Duration::ZERO..=jitter * 2)).saturating_sub(jitter)
    }
}

/// The random delays of one chunk. A chunk is the data from one read.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(super) struct ChunkFate {
    /// Time that the chunk needs from the sender to the receiver.
    pub delay: Duration,
    /// Extra delay of this chunk, which also holds back all later chunks. `None` if the chunk does not stall.
    pub stall: Option<Duration>,
}

/// Draws the random delays of the chunks that flow in one direction of a connection.
#[derive(Debug)]
pub(super) struct ChunkDice {
    jitter: Stream,
    stall: Stream,
}

impl ChunkDice {
    /// Seeds the random delays for one direction of a connection that `from` opened to `to`. `dial` is the number of
    /// earlier connections on this link. `is_back` is `true` for the direction from `to` back to `from`.
    pub(super) fn new(seed: u64, from: Party, to: Party, dial: u64, is_back: bool) -> Self {
        let stream = |concern| Stream::new(seed, &[word(from), word(to), dial, u64::from(is_back), concern]);
        Self { jitter: stream(1), stall: stream(2) }
    }

    /// Draws the random delays of the next chunk.
    pub(super) fn draw(&mut self, faults: &Faults) -> ChunkFate {
        let delay = self.jitter.around(faults.delay, faults.jitter);
        let stall = self.stall.happens(faults.stall).then(|| self.stall.millis(STALL_MS));
        ChunkFate { delay, stall }
    }
}

fn word(party: Party) -> u64 {
    match party {
        Party::Clients => 0,
        Party::Node(at) => at as u64 + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: (Party, Party) = (Party::Node(0), Party::Node(1));

    fn bad() -> Faults {
        Faults { stall: 0.2, ..Faults::delayed(Duration::from_millis(50), Duration::from_millis(20)) }
    }

    fn chunks(seed: u64, dial: u64, faults: &Faults) -> Vec<ChunkFate> {
        let mut dice = ChunkDice::new(seed, LINK.0, LINK.1, dial, false);
        (0..4_000).map(|_| dice.draw(faults)).collect()
    }

    #[test]
    fn same_seed_gives_the_same_decisions() {
        assert_eq!(chunks(7, 0, &bad()), chunks(7, 0, &bad()));
    }

    #[test]
    fn seeds_and_connections_differ() {
        assert_ne!(chunks(7, 0, &bad()), chunks(8, 0, &bad()));
        assert_ne!(chunks(7, 0, &bad()), chunks(7, 1, &bad()));
    }

    #[test]
    fn one_fault_more_changes_nothing_for_another() {
        let stalls = |fates: Vec<ChunkFate>| fates.into_iter().map(|fate| fate.stall).collect::<Vec<_>>();
        let without = Faults { jitter: Duration::ZERO, ..bad() };
        assert_eq!(stalls(chunks(7, 0, &bad())), stalls(chunks(7, 0, &without)));
    }

    #[test]
    fn faults_have_the_configured_frequency_and_duration() {
        let (faults, fates) = (bad(), chunks(3, 0, &bad()));
        let (least, most) = (faults.delay - faults.jitter, faults.delay + faults.jitter);
        assert!(fates.iter().all(|fate| (least..=most).contains(&fate.delay)));
        let stalls: Vec<_> = fates.iter().filter_map(|fate| fate.stall).collect();
        assert!((700..900).contains(&stalls.len()), "{}", stalls.len());
        assert!(stalls.iter().all(|stall| (200..=1_000).contains(&stall.as_millis())));
    }

    #[test]
    fn healthy_link_decides_nothing() {
        let nan = Faults { stall: f64::NAN, ..Faults::default() };
        for faults in [Faults::default(), nan] {
            assert!(chunks(7, 0, &faults).iter().all(|fate| *fate == ChunkFate::default()));
        }
    }
}

//! Decides when a node compares its cluster map with the map of another node, and with which node.
//!
//! While its map does not change, a node compares it with the map of another node about once a second. After a change,
//! the node quickly compares maps with two other nodes, and these do the same. So a change reaches n nodes within about
//! log(n) rounds.
//!
//! Source: Demers et al., *Epidemic Algorithms for Replicated Database Maintenance* (1987): anti-entropy by push and
//! pull.

use std::collections::BTreeSet;
use std::time::Duration;

/// Mean pause before a node compares its map with another node's map, while the map does not change.
const QUIET: Duration = Duration::from_secs(1);
/// Pause before a node compares its map with another node's map, when the map has just changed.
const NEWS: Duration = Duration::from_millis(50);
/// After a change of the map, this many comparisons use the short pause [`NEWS`]. In a cluster of three nodes, two
/// comparisons reach both other nodes.
const NEWS_ROUNDS: u32 = 2;

/// Decides when a node compares cluster maps, and with which peer. `P` identifies a peer.
#[derive(Debug)]
pub struct Rounds<P> {
    /// State of the random number generator. Never zero, because xorshift would then return only zeros.
    random: u64,
    /// The peers that are left in this round. The last peer in the list is next. Each round contains every peer once,
    /// in random order.
    order: Vec<P>,
    /// How many more map comparisons use the short pause [`NEWS`].
    urgent: u32,
}

impl<P: Ord + Clone> Rounds<P> {
    /// Creates a schedule. Give each node a different random `seed`, so that the nodes do not all choose the same
    /// peers.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { random: seed | 1, order: Vec::new(), urgent: 0 }
    }

    /// Records that the node's map has changed. The next comparisons then follow quickly.
    pub fn handle_news(&mut self) {
        self.urgent = NEWS_ROUNDS;
    }

    /// The pause before the next map comparison. After a change of the map, the pause is short and fixed. Otherwise it
    /// varies at random, so that nodes that started together do not all compare at the same time.
    pub fn next_wait(&mut self) -> Duration {
        if self.urgent > 0 {
            self.urgent -= 1;
            return NEWS;
        }
        QUIET * 3 / 4 + QUIET / 512 * u32::try_from(self.draw(256)).unwrap_or_default()
    }

    /// Chooses the peer for the next comparison. `None` when `peers` is empty.
    pub fn next_peer(&mut self, peers: &BTreeSet<P>) -> Option<P> {
        loop {
            if self.order.is_empty() {
                self.order = peers.iter().cloned().collect();
                for at in (1..self.order.len()).rev() {
                    let other = self.draw(at + 1);
                    self.order.swap(at, other);
                }
            }
            // Skip peers that have left the cluster since the round began.
            let next = self.order.pop()?;
            if peers.contains(&next) {
                return Some(next);
            }
        }
    }

    /// A random number below `end`, by xorshift64.
    fn draw(&mut self, end: usize) -> usize {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        usize::try_from(self.random >> 16).unwrap_or_default() % end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(count: usize) -> BTreeSet<usize> {
        (0..count).collect()
    }

    #[test]
    fn every_peer_is_chosen_once_per_round() {
        let mut rounds = Rounds::new(7);
        for _ in 0..20 {
            let round: BTreeSet<_> = (0..9).filter_map(|_| rounds.next_peer(&first(9))).collect();
            assert_eq!(round, first(9));
        }
        assert_eq!(rounds.next_peer(&first(1)), Some(0), "the others have left");
        assert_eq!(rounds.next_peer(&first(0)), None);
    }

    #[test]
    fn news_is_compared_at_once_and_quiet_nodes_once_a_second() {
        let mut rounds = Rounds::<usize>::new(7);
        let is_quiet = |wait: Duration| (QUIET * 3 / 4..=QUIET * 5 / 4).contains(&wait);
        assert!(is_quiet(rounds.next_wait()));
        rounds.handle_news();
        assert_eq!([rounds.next_wait(), rounds.next_wait()], [NEWS; 2]);
        assert!(is_quiet(rounds.next_wait()));
    }

    /// The number of rounds until the first node's map has reached all nodes. In each round, every node compares its
    /// map with that of one peer.
    fn rounds_until_known(nodes: usize, seed: u64) -> usize {
        let mut knows = vec![false; nodes];
        knows[0] = true;
        let mut all: Vec<_> = (0..nodes).map(|at| Rounds::new(seed.wrapping_mul(31) + at as u64 * 2 + 1)).collect();
        for round in 1.. {
            for (at, rounds) in all.iter_mut().enumerate() {
                let mut peers = first(nodes);
                peers.remove(&at);
                let peer = rounds.next_peer(&peers).unwrap();
                let is_known = knows[at] || knows[peer];
                (knows[at], knows[peer]) = (is_known, is_known);
            }
            if knows.iter().all(|knows| *knows) {
                return round;
            }
        }
        unreachable!()
    }

    #[test]
    fn news_reaches_all_nodes_within_a_few_rounds() {
        for (nodes, rounds_max) in [(3, 2), (10, 5), (100, 8)] {
            let worst = (0..100).map(|seed| rounds_until_known(nodes, seed)).max().unwrap();
            assert!(worst <= rounds_max, "{nodes} nodes: {worst} rounds");
        }
    }
}

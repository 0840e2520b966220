//! The *cluster clock*, which measures times to live, and the comparison of the nodes' wall clocks.
//!
//! One node stores a message, and any node may decide that it has expired. Wall clocks differ and jump, and a monotonic
//! clock has a meaning only in its own process. So the nodes share a third clock. It begins at the result of a
//! [`Ballot`], and then advances by elapsed time only. Nodes pass on its [`Reading`], and the receiver applies two rules:
//!
//! 1. Of two clocks, the one that the lower incarnation has begun wins. Incarnations grow across the whole cluster, so a
//!    process that joins or restarts never imposes its own clock.
//! 2. Of two readings of one clock, the later one wins, as in Lamport's "Time, Clocks, and the Ordering of Events" (1978).
//!
//! **Invariant:** a clock never goes back, and never passes the fastest monotonic clock among the nodes. A delay only makes
//! a reading earlier, so readings may arrive late, twice, or in any order. The price: a node can lag by the delay of the
//! quickest reading, plus its drift since then.
//!
//! Cron times and due times need the time of day. The *calendar clock* shows the median of the nodes' wall clocks. So it
//! follows a step of most of them, such as after a sleep of the machines, and ignores a single wrong one.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::Incarnation;
use broky_proto::time::Timestamp;

/// Wall clocks agree when they differ by at most this time: 1 s.
const AGREEMENT_NS: u64 = 1_000_000_000;
/// The longest wait for the votes of absent nodes.
const BALLOT_WAIT: Duration = Duration::from_secs(10);

/// The clocks of a process when it has saved its copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stop {
    /// The cluster clock, in nanoseconds.
    pub cluster_ns: i64,
    /// The wall clock, in Unix nanoseconds.
    pub unix_ns: i64,
}

/// The reading with which one process would begin the cluster clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Vote {
    /// The reading by its own wall clock.
    pub cluster_ns: i64,
    /// The reading in its saved file, if it has one.
    pub saved_ns: Option<i64>,
}

/// Chooses the first reading of a cluster clock, when no process has a clock.
///
/// Only wall clocks can measure a stop of all nodes, and one of them may be wrong. A reading that is too late ends leases, and one
/// that is too early only prolongs them. So the result is the latest time that most votes have reached.
///
/// The result is final. A correction by a late vote would end the leases that the cluster has given meanwhile.
#[derive(Clone, Debug)]
pub struct Ballot {
    /// The votes at one moment, at most one for each node.
    pub votes: Vec<Vote>,
    /// The number of all nodes, also the dead ones.
    pub nodes: usize,
    /// The number of raft's voters, with the counting process. Most of them run while the cluster decides, so a ballot awaits as many.
    pub voters: usize,
}

/// The time on a cluster clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reading {
    /// The process that has begun the clock.
    pub origin: Incarnation,
    /// The time in nanoseconds.
    pub cluster_ns: i64,
}

/// One process's copy of the cluster clock.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClusterClock {
    /// The reading at the monotonic time zero. `None` until the process adopts or begins a clock.
    at_zero: Option<Reading>,
}

impl Vote {
    /// The vote of a process whose wall clock shows `unix_ns`. With a saved file, a constant error of that clock cancels out.
    #[must_use]
    pub fn new(stop: Option<Stop>, unix_ns: i64) -> Self {
        let after = |stop: Stop| stop.cluster_ns.saturating_add(unix_ns.saturating_sub(stop.unix_ns).max(0));
        Self { cluster_ns: stop.map_or(unix_ns, after), saved_ns: stop.map(|stop| stop.cluster_ns) }
    }
}

impl Ballot {
    /// The first reading, for a process that has collected votes for the time `waited`. `None` while it must wait for more.
    #[must_use]
    pub fn result(&self, waited: Duration) -> Option<i64> {
        let median_ns = median(self.votes.iter().map(|vote| vote.cluster_ns).collect(), i64::MIN)?;
        let saved_ns = self.votes.iter().filter_map(|vote| vote.saved_ns).max();
        // The saved clock may have been behind the time of day, and a process without a file cannot know that.
        let with_files = self.votes.iter().filter(|vote| vote.saved_ns.is_some());
        let latest_ns = with_files.map(|vote| vote.cluster_ns).max().unwrap_or(i64::MAX);
        let result_ns = median_ns.min(latest_ns).max(saved_ns.unwrap_or(i64::MIN));
        // Without any file, even an agreement waits, because an absent node may have one.
        let is_decided = self.votes.len() >= self.nodes
            || saved_ns.is_some() && self.has_majority_for(result_ns)
            || waited >= BALLOT_WAIT && 2 * self.votes.len() > self.voters;
        is_decided.then_some(result_ns)
    }

    /// Whether the votes of most nodes agree with a reading.
    #[must_use]
    pub fn has_majority_for(&self, cluster_ns: i64) -> bool {
        2 * self.votes.iter().filter(|vote| vote.cluster_ns.abs_diff(cluster_ns) <= AGREEMENT_NS).count() > self.nodes
    }
}

impl ClusterClock {
    /// The reading at the monotonic time `now`. `None` until the process adopts or begins a clock.
    #[must_use]
    pub fn read(self, now: Timestamp) -> Option<Reading> {
        self.at_zero.map(|zero| Reading { cluster_ns: zero.cluster_ns.saturating_add_unsigned(now.0), ..zero })
    }

    /// Begins a clock at the reading `cluster_ns`, unless this process has one. Ask the other nodes for theirs first.
    pub fn begin(&mut self, now: Timestamp, me: Incarnation, cluster_ns: i64) {
        if self.at_zero.is_none() {
            self.handle_reading(now, Reading { origin: me, cluster_ns });
        }
    }

    /// Aligns the clock with a reading that another node of the cluster has taken before `now`.
    pub fn handle_reading(&mut self, now: Timestamp, reading: Reading) {
        let theirs = Reading { cluster_ns: reading.cluster_ns.saturating_sub_unsigned(now.0), ..reading };
        let rank = |it: Reading| (std::cmp::Reverse(it.origin), it.cluster_ns);
        if self.at_zero.is_none_or(|ours| rank(theirs) > rank(ours)) {
            self.at_zero = Some(theirs);
        }
    }
}

/// The *skew* of each node: by how many nanoseconds its wall clock is ahead of the median wall clock. `ahead_ns` says by how
/// much each wall clock is ahead of the cluster clock.
///
/// The cluster clock is no reference, because it may have begun at a wrong wall clock. It only chooses between the two
/// medians of an even number of nodes.
#[must_use]
pub fn skews<Node: Ord + Copy>(ahead_ns: &BTreeMap<Node, i64>) -> BTreeMap<Node, i64> {
    let Some(median) = median(ahead_ns.values().copied().collect(), 0) else { return BTreeMap::new() };
    ahead_ns.iter().map(|(node, ahead)| (*node, ahead.saturating_sub(median))).collect()
}

/// The median of some times. Of two medians, the one nearer to `expected_ns`.
#[must_use]
pub fn median(mut times_ns: Vec<i64>, expected_ns: i64) -> Option<i64> {
    times_ns.sort_unstable();
    let middle = [times_ns.len().saturating_sub(1) / 2, times_ns.len() / 2];
    middle.into_iter().filter_map(|at| times_ns.get(at).copied()).min_by_key(|ns| ns.abs_diff(expected_ns))
}

/// The calendar clock of a node. Its own wall clock has no network delay, so it applies while it agrees with the median.
#[must_use]
pub fn calendar_ns(own_ns: i64, median_ns: Option<i64>) -> i64 {
    median_ns.filter(|median_ns| median_ns.abs_diff(own_ns) > AGREEMENT_NS).unwrap_or(own_ns)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(origin: u64, cluster_ns: i64) -> Reading {
        Reading { origin: Incarnation(origin), cluster_ns }
    }

    /// A clock that the incarnation 5 has begun at the monotonic time 100, with its wall clock at 1,000.
    fn begun() -> ClusterClock {
        let mut clock = ClusterClock::default();
        clock.begin(Timestamp(100), Incarnation(5), 1_000);
        clock
    }

    #[test]
    fn clock_begins_at_the_wall_clock_and_advances_by_elapsed_time() {
        assert_eq!(ClusterClock::default().read(Timestamp(100)), None);
        assert_eq!(begun().read(Timestamp(130)), Some(reading(5, 1_030)));
    }

    #[test]
    fn process_that_has_adopted_a_clock_begins_none() {
        let mut clock = ClusterClock::default();
        clock.handle_reading(Timestamp(0), reading(5, 1_000));
        clock.begin(Timestamp(10), Incarnation(2), 9_000);
        assert_eq!(clock.read(Timestamp(10)), Some(reading(5, 1_010)));
    }

    #[test]
    fn later_reading_advances_the_clock_and_a_delayed_one_changes_nothing() {
        let mut clock = begun();
        clock.handle_reading(Timestamp(200), reading(5, 1_107));
        clock.handle_reading(Timestamp(300), reading(5, 1_107));
        assert_eq!(clock.read(Timestamp(300)), Some(reading(5, 1_207)));
    }

    #[test]
    fn clock_of_the_lower_incarnation_wins_whatever_it_shows() {
        for cluster_ns in [i64::MIN / 2, i64::MAX] {
            let mut clock = begun();
            clock.handle_reading(Timestamp(200), reading(6, cluster_ns));
            assert_eq!(clock, begun());
            clock.handle_reading(Timestamp(200), reading(4, cluster_ns));
            assert_eq!(clock.read(Timestamp(200)), Some(reading(4, cluster_ns)));
        }
    }

    const HOUR_NS: i64 = 3_600_000_000_000;

    /// The vote of a process that has saved at the hour 10 of the cluster clock. The arguments are the hours on its wall clock.
    fn saved(stop: i64, start: i64) -> Vote {
        Vote::new(Some(Stop { cluster_ns: 10 * HOUR_NS, unix_ns: stop * HOUR_NS }), start * HOUR_NS)
    }

    fn crashed(start: i64) -> Vote {
        Vote::new(None, start * HOUR_NS)
    }

    /// The hour at which three nodes begin their clock: at once, and after the wait.
    fn results(votes: &[Vote]) -> [Option<i64>; 2] {
        let ballot = Ballot { votes: votes.to_vec(), nodes: 3, voters: 3 };
        [Duration::ZERO, BALLOT_WAIT].map(|waited| ballot.result(waited).map(|ns| ns / HOUR_NS))
    }

    #[test]
    fn two_clocks_outvote_one_that_is_wrong_at_the_stop_or_at_the_start() {
        for wrong in [saved(10, 15), saved(10, 0), saved(8, 13), saved(12, 13), crashed(15)] {
            assert_eq!(results(&[wrong, saved(10, 13), saved(10, 13)]), [Some(13); 2], "{wrong:?}");
        }
        assert_eq!(results(&[saved(10, 15), crashed(13), crashed(13)]), [Some(13); 2]);
        assert_eq!(results(&[crashed(15), crashed(13), crashed(13)]), [Some(13); 2]);
    }

    #[test]
    fn two_votes_that_differ_wait_for_the_third_and_then_take_the_earlier_time() {
        assert_eq!(results(&[saved(10, 13), saved(12, 15)]), [Some(13); 2], "a constant error is no difference");
        assert_eq!(results(&[saved(10, 13), saved(10, 15)]), [None, Some(13)]);
        assert_eq!(results(&[saved(10, 13), saved(10, 0)]), [None, Some(10)]);
    }

    #[test]
    fn one_vote_decides_only_at_the_only_voter() {
        assert_eq!(results(&[saved(10, 15)]), [None; 2]);
        let last = Ballot { votes: vec![saved(10, 15)], nodes: 3, voters: 1 };
        assert_eq!(last.result(BALLOT_WAIT), Some(15 * HOUR_NS));
        assert_eq!(Ballot { nodes: 1, ..last }.result(Duration::ZERO), Some(15 * HOUR_NS));
    }

    #[test]
    fn votes_without_files_neither_pass_nor_undo_a_saved_clock() {
        assert_eq!(results(&[crashed(23), crashed(23)]), [None, Some(23)]);
        assert_eq!(results(&[saved(20, 23), crashed(23), crashed(23)]), [Some(13); 2]);
        assert_eq!(results(&[saved(0, 3), crashed(3), crashed(3)]), [Some(10); 2]);
    }

    #[test]
    fn skew_is_measured_against_the_median_wall_clock() {
        let of = |ahead: &[i64]| skews(&(0..).zip(ahead.iter().copied()).collect()).into_values().collect::<Vec<_>>();
        assert_eq!(of(&[0, 30, 0]), [0, 30, 0]);
        assert_eq!(of(&[-30, 0, -30]), [0, 30, 0], "the wrong node has begun the cluster clock");
        assert_eq!(of(&[0, -30]), [0, -30]);
        assert_eq!(of(&[365]), [0]);
        assert!(of(&[]).is_empty());
    }
}

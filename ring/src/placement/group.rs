//! Gives each leader a few complete replica sets.
//!
//! A set that lacks followers gets the nodes that are farthest below their fair share. So in a new cluster, each leader
//! starts with a single set. `level` splits sets later, where balance needs that.
//!
//! A leader with too many sets keeps those that reuse the most existing copies. Each of its other vbuckets enters the
//! kept set that needs the fewest new copies. The same step regroups a scattered placement. It does not run while a
//! node is closed, because a closed node must neither get nor lose a copy.

use std::cmp::Reverse;

use broky_proto::id::VBucketId;

use super::SETS_PER_LEADER_MAX;
use super::draft::{Draft, ReplicaSet};
use super::field::{Seat, count};

/// How many of a leader's largest sets compete for being kept. The bound limits the time of a regrouping.
const CANDIDATES_MAX: usize = 64;

impl Draft<'_> {
    /// Completes every set, and merges sets that a leader should not keep.
    pub(super) fn group(&mut self) {
        for leader in self.field.seats() {
            let sets = self.sets_of(leader).keys().filter(|set| set.seats().len() < self.field.replicas);
            for set in sets.cloned().collect::<Vec<_>>() {
                self.complete(&set);
            }
            if self.field.is_all_open() {
                self.merge(leader);
                self.split(leader);
            }
        }
    }

    /// The price of one more set of a leader, in copies moved. A set must save more moves than this to be kept.
    ///
    /// The price is a sixth of a node's leaderships. A higher price gives fewer sets, but joins and leaves move more.
    pub(super) fn set_price(&self) -> u64 {
        self.field.lead_share.floor() / 6
    }

    /// Adds the missing followers to a set.
    fn complete(&mut self, set: &ReplicaSet) {
        let field = self.field;
        let vbuckets = self.remove(set);
        let mut full = set.clone();
        while let Some(seat) = self.best_follower(&full, None) {
            full = ReplicaSet::new(field, set.leader(), full.followers().chain([seat]));
        }
        self.add(&full, &vbuckets);
    }

    /// The best node to add to the set, other than `except`. `None` when the set is complete.
    fn best_follower(&self, set: &ReplicaSet, except: Option<Seat>) -> Option<Seat> {
        let field = self.field;
        if set.seats().len() == field.replicas {
            return None;
        }
        let seats = field.seats().filter(|seat| Some(*seat) != except && field.fits(set.seats(), *seat));
        // In a tie, the next id after the leader's wins. So different leaders prefer different followers.
        seats.min_by_key(|seat| (!field.is_open(*seat), self.excess(*seat), *seat < set.leader()))
    }

    /// Reduces the leader's sets to those that are worth their price, at most [`SETS_PER_LEADER_MAX`].
    fn merge(&mut self, leader: Seat) {
        let mut sets = self.sets_of(leader).iter();
        let is_in_place = sets.all(|(set, vbuckets)| vbuckets.iter().all(|vbucket| self.cost(*vbucket, set) == 0));
        // Leave unaffected leaders alone. Otherwise one join could move copies all over a large cluster.
        if is_in_place && self.sets_of(leader).len() <= SETS_PER_LEADER_MAX {
            return;
        }
        // When too many sets are in place, `level` may have needed the last one. So leave room for `level` to add one.
        let sets_max = SETS_PER_LEADER_MAX - usize::from(is_in_place);
        let mut sets: Vec<ReplicaSet> = self.sets_of(leader).keys().cloned().collect();
        sets.sort_by_key(|set| Reverse(self.vbuckets(set).len()));
        let before: Vec<Vec<VBucketId>> = sets.iter().map(|set| self.remove(set)).collect();
        let kept = self.best_sets(&sets, &before.concat(), sets_max);
        let (stay, leave): (Vec<_>, Vec<_>) = sets.iter().zip(&before).partition(|(set, _)| kept.contains(set));
        stay.into_iter().for_each(|(set, vbuckets)| self.add(set, vbuckets));
        for vbucket in leave.into_iter().flat_map(|(_, vbuckets)| vbuckets) {
            let best = kept.iter().min_by_key(|set| (self.cost(*vbucket, set), self.follower_excess(set)));
            self.add(best.unwrap_or_else(|| unreachable!("a leader keeps at least one set")), &[*vbucket]);
        }
    }

    /// Chooses up to `sets_max` sets one by one: always the set that saves the most new copies.
    fn best_sets<'s>(&self, sets: &'s [ReplicaSet], vbuckets: &[VBucketId], sets_max: usize) -> Vec<&'s ReplicaSet> {
        let mut kept: Vec<&ReplicaSet> = Vec::new();
        let mut costs = vec![count(self.field.replicas) + 1; vbuckets.len()];
        while kept.len() < sets_max {
            let saving = |set: &ReplicaSet| -> u64 {
                vbuckets.iter().zip(&costs).map(|(vbucket, cost)| cost.saturating_sub(self.cost(*vbucket, set))).sum()
            };
            let candidates = sets.iter().take(CANDIDATES_MAX).filter(|set| !kept.contains(set));
            let best = candidates.min_by_key(|set| (Reverse(saving(set)), self.follower_excess(set)));
            let Some(set) = best.filter(|set| kept.is_empty() || saving(set) > self.set_price()) else { break };
            vbuckets.iter().zip(&mut costs).for_each(|(vbucket, cost)| *cost = self.cost(*vbucket, set).min(*cost));
            kept.push(set);
        }
        kept
    }

    fn follower_excess(&self, set: &ReplicaSet) -> i64 {
        set.followers().map(|seat| self.excess(seat)).sum()
    }

    /// Moves vbuckets out of a set that is above [`Draft::set_size_max`]. Such a set has a single follower.
    fn split(&mut self, leader: Seat) {
        let (sets, size_max) = (self.sets_of(leader), self.set_size_max(leader));
        let Some((set, vbuckets)) = sets.iter().find(|(_, vbuckets)| count(vbuckets.len()) > size_max) else { return };
        let (from, size) = (set.clone(), count(vbuckets.len()));
        if let Some(to) = sets.keys().find(|other| **other != from).cloned() {
            self.shift(&from, &to, size - size_max);
        } else if let Some(seat) = self.best_follower(&ReplicaSet::new(self.field, leader, []), from.followers().next())
        {
            self.shift(&from, &ReplicaSet::new(self.field, leader, [seat]), size / 2);
        }
    }
}

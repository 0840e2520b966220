//! Chooses the leader of each vbucket, so that each node leads about the same number of vbuckets.
//!
//! A vbucket without any copy goes to the next node on the token ring that has room. Every other vbucket keeps its
//! leader, unless that node is gone or balance needs a change. A leadership then moves directly to a node with room.
//!
//! The new leader will probably put the vbucket into one of its own sets. So a node takes those vbuckets whose holders
//! are most similar to one of its sets. Among these, it takes the nearest ones on the token ring.

use std::cmp::Reverse;

use broky_proto::id::VBucketId;

use super::draft::{Draft, ReplicaSet};
use super::field::{Seat, count, length};

/// The most sets that a node compares when it takes leaderships. The bound limits the time in large clusters.
const SOURCES_MAX: usize = 128;

/// Vbuckets with the same holders that can get a new leader.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// A key of [`Draft::leaderless`].
    Leaderless(&'a [Seat]),
    Set(&'a ReplicaSet),
}

impl Draft<'_> {
    /// Gives every vbucket a leader, and brings the leaderships of every open node within its limits.
    pub(super) fn choose_leaders(&mut self) {
        let field = self.field;
        let share = field.lead_share;
        self.lead_from_ring();
        let lacking: Vec<Seat> = field.open_seats().filter(|seat| self.lead_load(*seat) < share.least()).collect();
        // Fill all these nodes to their limit first, because there may be too few leaderships for the mean.
        for goal in [share.least(), share.floor()] {
            for seat in &lacking {
                while self.lead_load(*seat) < goal && self.take_leads(*seat, goal) {}
            }
        }
        while let Some((holders, vbuckets)) = self.leaderless.first_key_value() {
            let (holders, amount) = (holders.clone(), count(vbuckets.len()));
            let (to, room) = self.receiver(&holders).unwrap_or_else(|| (self.last_resort(&holders), 1));
            self.transfer(Source::Leaderless(&holders), to, amount.min(room));
        }
        for seat in field.open_seats() {
            while self.lead_load(seat) > share.most() && self.give_leads(seat) {}
        }
    }

    /// Gives each vbucket without a copy to the next node clockwise that is below the mean.
    fn lead_from_ring(&mut self) {
        let Some(vbuckets) = self.leaderless.remove([].as_slice()) else { return };
        let field = self.field;
        let mut vbuckets = vbuckets.into_iter();
        // The loop ends: each round raises the goal, until the nodes have room for all vbuckets.
        for goal in field.lead_share.floor().. {
            let may_lead = |seat: &Seat| field.is_open(*seat) || field.open_seats().next().is_none();
            let room: u64 = field.seats().filter(may_lead).map(|seat| goal.saturating_sub(self.lead_load(seat))).sum();
            for vbucket in vbuckets.by_ref().take(length(room)) {
                let next = field.walk(vbucket).filter(may_lead).find(|seat| self.lead_load(*seat) < goal);
                let leader = next.unwrap_or_else(|| unreachable!("a node leads fewer than {goal} vbuckets"));
                self.add(&ReplicaSet::new(field, leader, []), &[vbucket]);
            }
            if vbuckets.len() == 0 {
                break;
            }
        }
    }

    /// Makes `to` lead more vbuckets, at most `goal` in total. Leaderless vbuckets come first, then those of nodes
    /// above their limit, then those of nodes above the mean. Returns false when there are none.
    fn take_leads(&mut self, to: Seat, goal: u64) -> bool {
        let share = self.field.lead_share;
        let need = goal - self.lead_load(to);
        let leaderless = self.leaderless.keys().filter(|holders| self.keeps_closed(holders, to));
        if let Some(holders) = leaderless.min_by_key(|holders| self.misfit(holders, to)).cloned() {
            self.transfer(Source::Leaderless(&holders), to, need);
            return true;
        }
        let best = [share.most(), share.floor()].into_iter().find_map(|keeps| {
            let mut donors: Vec<Seat> = self.field.open_seats().filter(|seat| self.lead_load(*seat) > keeps).collect();
            donors.sort_by_key(|seat| Reverse(self.lead_load(*seat)));
            let sets = donors.into_iter().flat_map(|seat| self.sets_of(seat));
            let sets = sets.filter(|(set, _)| self.keeps_closed(set.seats(), to)).take(SOURCES_MAX);
            let rank = |set: &ReplicaSet| (self.misfit(set.seats(), to), Reverse(self.lead_load(set.leader())));
            let (set, _) = sets.min_by_key(|(set, vbuckets)| (rank(set), vbuckets.len()))?;
            Some((set.clone(), self.lead_load(set.leader()) - keeps))
        });
        let Some((set, spare)) = best else { return false };
        self.transfer(Source::Set(&set), to, need.min(spare));
        true
    }

    /// Moves leaderships from a node above its limit to a node with room. Returns false when no node has room.
    fn give_leads(&mut self, from: Seat) -> bool {
        let sets = self.sets_of(from).iter();
        let Some((set, _)) = sets.min_by_key(|(set, vbuckets)| (set.seats().len(), vbuckets.len())) else {
            return false;
        };
        let set = set.clone();
        let Some((to, room)) = self.receiver(set.seats()) else { return false };
        self.transfer(Source::Set(&set), to, room.min(self.lead_load(from) - self.field.lead_share.most()));
        true
    }

    /// The best open node to lead vbuckets with these holders, and how many more vbuckets it may lead.
    fn receiver(&self, holders: &[Seat]) -> Option<(Seat, u64)> {
        let most = self.field.lead_share.most();
        let seats =
            self.field.open_seats().filter(|seat| self.lead_load(*seat) < most && self.keeps_closed(holders, *seat));
        let seat = seats.min_by_key(|seat| (self.misfit(holders, *seat), self.lead_load(*seat)))?;
        Some((seat, most - self.lead_load(seat)))
    }

    /// The leader for a leaderless vbucket with these holders, when no node with room can lead it.
    fn last_resort(&self, holders: &[Seat]) -> Seat {
        let seat = self.field.seats().min_by_key(|seat| {
            let is_closed = !self.field.is_open(*seat);
            (is_closed && !holders.contains(seat), !self.keeps_closed(holders, *seat), is_closed, self.lead_load(*seat))
        });
        seat.unwrap_or_else(|| unreachable!("a draft has at least one node"))
    }

    /// Whether the zone rules let all closed nodes among the holders keep their copy, if `leader` leads the vbucket.
    fn keeps_closed(&self, holders: &[Seat], leader: Seat) -> bool {
        let closed = || holders.iter().copied().filter(|seat| !self.field.is_open(*seat));
        closed().all(|seat| ReplicaSet::new(self.field, leader, closed()).seats().contains(&seat))
    }

    /// Estimates the cost of making `leader` lead a vbucket with these holders: the existing copies that are lost when
    /// the vbucket enters the most similar set of the leader.
    fn misfit(&self, holders: &[Seat], leader: Seat) -> usize {
        let lost = |seats: &[Seat]| holders.iter().filter(|holder| !seats.contains(holder)).count();
        self.sets_of(leader).keys().map(|set| lost(set.seats())).min().unwrap_or_else(|| lost(&[leader]))
    }

    /// Makes `to` the leader of at most `amount` vbuckets of the source. They keep as many holders as possible.
    fn transfer(&mut self, source: Source<'_>, to: Seat, amount: u64) {
        let (mut holders, mut vbuckets): (_, Vec<VBucketId>) = match source {
            Source::Leaderless(holders) => (holders.to_vec(), self.leaderless.remove(holders).unwrap_or_default()),
            Source::Set(set) => (set.seats().to_vec(), self.remove(set)),
        };
        vbuckets.sort_by_cached_key(|vbucket| (self.field.distance(*vbucket, to), *vbucket));
        let rest = vbuckets.split_off(length(amount).min(vbuckets.len()));
        match source {
            Source::Leaderless(_) if rest.is_empty() => {}
            Source::Leaderless(holders) => drop(self.leaderless.insert(holders.to_vec(), rest)),
            Source::Set(set) => self.add(set, &rest),
        }
        // If one holder must give up its copy, that is an open node outside the sets of `to`, with many copies.
        let is_follower = |seat: &Seat| self.sets_of(to).keys().any(|set| set.seats().contains(seat));
        holders.sort_by_key(|seat| (self.field.is_open(*seat), !is_follower(seat), self.excess(*seat)));
        self.add(&ReplicaSet::new(self.field, to, holders), &vbuckets);
    }
}

//! Balances the number of copies per node, by shifting vbuckets between sets of the same leader. No leader changes.
//!
//! A *shift* moves some or all vbuckets of a set to another set. That set is in use already, or differs in one
//! follower. Each node outside its limits gets the shift that removes the most imbalance per copy moved. A shift that
//! adds a set pays [`Draft::set_price`], and a shift that empties a set earns it.
//!
//! When no single shift helps, a [`chain`](super::chain) of shifts may. Only when both fail does a leader get more than
//! [`SETS_PER_LEADER_MAX`] sets. Closed nodes take no part: they keep their copies and get no new ones.

use std::cmp::Reverse;

use super::SETS_PER_LEADER_MAX;
use super::draft::{Draft, ReplicaSet};
use super::field::{Seat, count, length};

/// The most nodes with which one node tries a direct shift. The bound limits the time in large clusters.
const PARTNERS_MAX: usize = 32;

/// Moves `amount` vbuckets between two sets of one leader.
#[derive(Clone)]
pub(super) struct Shift {
    pub(super) from: ReplicaSet,
    pub(super) to: ReplicaSet,
    pub(super) amount: u64,
}

/// Whether a node must take or give copies to get within its limits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Take,
    Give,
}

/// Whether shifts must respect the limits on the number and the size of a leader's sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetLimits {
    Keep,
    Ignore,
}

impl Need {
    /// The giving and the taking node, when `seat` has this need and `partner` meets it.
    pub(super) fn direct(self, seat: Seat, partner: Seat) -> (Seat, Seat) {
        match self {
            Self::Take => (partner, seat),
            Self::Give => (seat, partner),
        }
    }
}

impl Draft<'_> {
    /// Brings every open node's number of copies within its limits, as far as zones allow.
    pub(super) fn level(&mut self) {
        // The loop ends, because each step lowers the sum of `imbalance` over all nodes.
        while self.level_round(SetLimits::Keep) || self.level_round(SetLimits::Ignore) {}
    }

    /// Runs one step for each node outside its limits, the farthest first. Returns whether a copy moved.
    fn level_round(&mut self, limits: SetLimits) -> bool {
        let beyond = |draft: &Self, seat: Seat| draft.field.share(seat).beyond_limits(draft.load(seat));
        let mut seats: Vec<Seat> = self.field.open_seats().filter(|seat| beyond(self, *seat) > 0).collect();
        seats.sort_by_key(|seat| Reverse(beyond(self, *seat)));
        let mut has_moved = false;
        for seat in seats {
            if beyond(self, seat) == 0 {
                continue;
            }
            let need = if self.excess(seat) < 0 { Need::Take } else { Need::Give };
            let partners = self.partners(seat, need);
            let direct = self.best_shift(seat, need, &partners, limits).map(|shift| vec![shift]);
            let Some(shifts) = direct.or_else(|| self.chain(seat, need, &partners, limits)) else { continue };
            shifts.iter().for_each(|shift| self.shift(&shift.from, &shift.to, shift.amount));
            has_moved = true;
        }
        has_moved
    }

    /// The other open nodes. Those that can best meet the need of `seat` come first.
    fn partners(&self, seat: Seat, need: Need) -> Vec<Seat> {
        let mut partners: Vec<Seat> = self.field.open_seats().filter(|other| *other != seat).collect();
        partners.sort_by_cached_key(|other| match need {
            Need::Take => -self.excess(*other),
            Need::Give => self.excess(*other),
        });
        partners
    }

    /// The best single shift that meets the need of `seat`. `None` when no shift lowers the imbalance.
    fn best_shift(&self, seat: Seat, need: Need, partners: &[Seat], limits: SetLimits) -> Option<Shift> {
        let shifts = partners.iter().map(|partner| {
            let (giver, taker) = need.direct(seat, *partner);
            self.shifts(giver, taker, limits)
        });
        let shifts = shifts.filter(|shifts| !shifts.is_empty()).take(PARTNERS_MAX).flatten();
        shifts.filter_map(|shift| Some((self.merit(&shift)?, shift))).max_by_key(|(merit, _)| *merit).map(|(_, it)| it)
    }

    /// The shifts worth trying that move copies from `giver` to `taker`.
    fn shifts(&self, giver: Seat, taker: Seat, limits: SetLimits) -> Vec<Shift> {
        let field = self.field;
        let (gives, takes) = (field.share(giver), field.share(taker));
        let spare = |down_to: u64| self.load(giver).saturating_sub(down_to);
        let room = |up_to: u64| up_to.saturating_sub(self.load(taker));
        let to_means = spare(gives.floor()).min(room(takes.ceil()));
        let to_limits = spare(gives.least()).min(room(takes.most())).min(spare(gives.most()).max(room(takes.least())));
        let mut shifts = Vec::new();
        for from in self.followed(giver).iter().filter(|set| !set.seats().contains(&taker)) {
            let is_usable = |to: &&ReplicaSet| {
                let mut changed = from.without(to.seats()).chain(to.without(from.seats()));
                to.seats().contains(&taker) && !to.seats().contains(&giver) && changed.all(|seat| field.is_open(seat))
            };
            let in_use = self.sets_of(from.leader()).keys().filter(is_usable).take(SETS_PER_LEADER_MAX).cloned();
            let size = count(self.vbuckets(from).len());
            for to in from.replace(field, giver, taker).into_iter().chain(in_use) {
                let mut amounts = vec![to_limits.min(size), to_means.min(size), size];
                amounts.dedup();
                amounts.retain(|amount| *amount > 0 && self.allows(from, &to, *amount, limits));
                shifts.extend(amounts.into_iter().map(|amount| Shift { from: from.clone(), to: to.clone(), amount }));
            }
        }
        shifts
    }

    /// Whether the limits allow to move `amount` vbuckets between the sets.
    pub(super) fn allows(&self, from: &ReplicaSet, to: &ReplicaSet, amount: u64, limits: SetLimits) -> bool {
        let leader = from.leader();
        limits == SetLimits::Ignore
            || (count(self.vbuckets(to).len()) + amount <= self.set_size_max(leader)
                && (self.added_sets(from, to, amount) <= 0 || self.sets_of(leader).len() < SETS_PER_LEADER_MAX))
    }

    /// By how much the leader's number of sets changes when `amount` vbuckets move between the sets: -1, 0 or 1.
    pub(super) fn added_sets(&self, from: &ReplicaSet, to: &ReplicaSet, amount: u64) -> i64 {
        i64::from(self.vbuckets(to).is_empty()) - i64::from(count(self.vbuckets(from).len()) == amount)
    }

    /// The imbalance that the shift removes per copy moved, in thousandths. `None` when it removes none.
    fn merit(&self, Shift { from, to, amount }: &Shift) -> Option<i64> {
        let gain = |seat: Seat, after: u64| self.imbalance(seat, self.load(seat)) - self.imbalance(seat, after);
        let given = from.without(to.seats()).map(|seat| gain(seat, self.load(seat) - amount));
        let taken = to.without(from.seats()).map(|seat| gain(seat, self.load(seat) + amount));
        let gain: i64 = given.chain(taken).sum();
        if gain <= 0 {
            return None;
        }
        let mut costs: Vec<i64> = self.vbuckets(from).iter().map(|id| self.extra_cost(*id, from, to)).collect();
        costs.sort_unstable();
        let copies: i64 = costs.iter().take(length(*amount)).sum();
        let sets = self.added_sets(from, to, *amount) * self.set_price().cast_signed();
        Some(gain * 1000 / ((copies + sets).max(0) + 1))
    }

    /// How bad this load is for the node. A copy beyond the limits counts three times as much as one within them.
    fn imbalance(&self, seat: Seat, load: u64) -> i64 {
        let share = self.field.share(seat);
        (share.beyond_mean(load) + 2 * share.beyond_limits(load)).cast_signed()
    }
}

//! Moves load from node A to node C through a chain of shifts: A gives copies to B, and B gives other copies to C.
//!
//! Often A cannot give a copy directly to C. The zone rules may forbid it, or the leader would need one set too many. A
//! chain through other nodes can still exist. Breadth-first search finds the shortest chain, like an augmenting path in
//! bipartite matching.

use std::collections::VecDeque;

use super::draft::Draft;
use super::field::{BySeat, Seat, count};
use super::level::{Need, SetLimits, Shift};

impl Draft<'_> {
    /// The shortest chain that brings `start` closer to its limits. Only the node at the other end also changes its
    /// load, and stays within its limits. `partners` lists the nodes that may take part, the preferred ones first.
    pub(super) fn chain(&self, start: Seat, need: Need, partners: &[Seat], limits: SetLimits) -> Option<Vec<Shift>> {
        let slack = |seat: Seat| match need {
            Need::Take => self.load(seat).saturating_sub(self.field.share(seat).least()),
            Need::Give => self.field.share(seat).most().saturating_sub(self.load(seat)),
        };
        if partners.iter().all(|seat| slack(*seat) == 0) {
            return None;
        }
        // For each node that the search has reached: the next node towards `start`, and the shift between the two.
        let mut links: BySeat<Option<(Seat, Shift)>> = BySeat::new(self.field, |_| None);
        let mut queue = VecDeque::from([start]);
        while let Some(near) = queue.pop_front() {
            let back = std::iter::successors(links[near].as_ref(), |(next, _)| links[*next].as_ref());
            let mut chain: Vec<Shift> = back.map(|(_, shift)| shift.clone()).collect();
            for far in partners.iter().copied() {
                if links[far].is_some() {
                    continue;
                }
                let Some(shift) = self.link(need.direct(near, far), &chain, limits) else { continue };
                if slack(far) > 0 {
                    chain.push(shift);
                    let wanted = self.field.share(start).beyond_limits(self.load(start)).min(slack(far));
                    let amount = chain.iter().map(|shift| shift.amount).fold(wanted, u64::min);
                    return Some(chain.into_iter().map(|shift| Shift { amount, ..shift }).collect());
                }
                links[far] = Some((near, shift));
                queue.push_back(far);
            }
        }
        None
    }

    /// A shift that moves copies only from `giver` to `taker`, and does not conflict with a shift of `chain`. Any part
    /// of its amount is allowed.
    fn link(&self, (giver, taker): (Seat, Seat), chain: &[Shift], limits: SetLimits) -> Option<Shift> {
        let sets = self.followed(giver).iter().filter(|from| {
            chain.iter().all(|other| match limits {
                SetLimits::Keep => other.from.leader() != from.leader(),
                SetLimits::Ignore => other.from != **from,
            })
        });
        let shifts = sets.filter_map(|from| {
            let to = from.replace(self.field, giver, taker).filter(|to| self.allows(from, to, 1, limits))?;
            let size = count(self.vbuckets(from).len());
            let amount = if self.allows(from, &to, size, limits) { size } else { 1 };
            Some(Shift { from: from.clone(), to, amount })
        });
        shifts.min_by_key(|shift| self.added_sets(&shift.from, &shift.to, 1))
    }
}

//! Chooses the leader of each vbucket among the nodes that hold a copy, so that each node leads about the same number
//! of vbuckets.
//!
//! A leadership moves only to a node with a copy, so no data moves. Sometimes node A leads too many vbuckets, but all
//! its followers already lead their fair share. Then a follower B takes one leadership from A, and passes one of its
//! own to node C ([`chain`]).

use broky_proto::id::VBucketId;

use super::chain;
use super::draft::Draft;
use super::field::Seat;

impl Draft<'_> {
    /// Chooses a leader for every vbucket without one. Among the vbucket's replicas, the node that leads the fewest
    /// vbuckets wins. In a tie, the first node wins.
    pub(super) fn choose_leaders(&mut self) {
        for vbucket in self.field.vbuckets.iter() {
            if self.leader(vbucket).is_none()
                && let Some(seat) = self.set(vbucket).iter().copied().min_by_key(|seat| self.lead_load(*seat))
            {
                self.lead(vbucket, seat);
            }
        }
    }

    /// Brings the number of vbuckets that each node leads close to its fair share, without moving a copy.
    pub(super) fn level_leaders(&mut self) {
        let share = self.field.lead_share;
        let (least, most) = self.limits(share).into_inner();
        for seat in self.field.seats() {
            if self.field.is_open(seat) && self.lead_load(seat) < least {
                while self.lead_load(seat) < share.floor() && self.pass_leadership(seat, share.floor()) {}
            }
        }
        while self.field.seats().any(|seat| self.lead_load(seat) > most) {
            let mut receivers: Vec<Seat> =
                self.field.seats().filter(|seat| self.lead_load(*seat) < share.ceil()).collect();
            receivers.sort_by_key(|seat| (self.lead_load(*seat), *seat));
            if !receivers.into_iter().any(|seat| self.pass_leadership(seat, most)) {
                break;
            }
        }
    }

    /// Makes the node `to` lead one more vbucket, and an overloaded node one fewer. A node is overloaded if it leads
    /// more than `over` vbuckets. If the two share no suitable vbucket, intermediate nodes each take one leadership and
    /// give up another. Returns false when no such chain exists.
    fn pass_leadership(&mut self, to: Seat, over: u64) -> bool {
        let has_spare = |seat: Seat| self.lead_load(seat) > over;
        let givers = |next: Seat| {
            let led = |vbucket: &VBucketId| self.leader(*vbucket).map(|leader| (*vbucket, leader));
            self.held(next).iter().filter_map(led)
        };
        let Some(hops) = chain::shortest(self.field.seats().count(), to, has_spare, givers) else { return false };
        // The moves need no check for conflicts, because each changes a different vbucket. A node gives away only a
        // vbucket that it leads, and no node gives twice in a chain.
        hops.iter().for_each(|hop| self.lead(hop.vbucket, hop.to));
        true
    }
}

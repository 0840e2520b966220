//! Chooses the leader of each vbucket among the nodes that hold a copy, so that no node leads more than its fair share.
//!
//! When a node with a copy becomes the leader, no data has to be copied. Sometimes a node leads too many vbuckets, and
//! all other nodes with copies of them lead enough already. Then leaderships move along a chain ([`chain`]).

use broky_proto::id::VBucketId;

use super::chain;
use super::draft::Draft;
use super::field::Seat;

impl Draft<'_> {
    /// Chooses a leader for every vbucket without one: the node with a copy that leads the fewest vbuckets. Among
    /// equals, the first node wins.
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

    /// Makes `to` lead one more vbucket, and a node with more than `over` leaderships one fewer. Other nodes in between
    /// may each take one leadership and give another. Returns false when that is impossible.
    fn pass_leadership(&mut self, to: Seat, over: u64) -> bool {
        let has_spare = |seat: Seat| self.lead_load(seat) > over;
        let givers = |next: Seat| {
            let led = |vbucket: &VBucketId| self.leader(*vbucket).map(|leader| (*vbucket, leader));
            self.held(next).iter().filter_map(led)
        };
        let Some(hops) = chain::shortest(self.field.seats().count(), to, has_spare, givers) else { return false };
        // No vbucket occurs twice in the chain: each vbucket has one leader, and a chain visits each leader once.
        hops.iter().for_each(|hop| self.lead(hop.vbucket, hop.to));
        true
    }
}

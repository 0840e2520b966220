//! A placement under construction. It starts with those copies of the previous placement that still meet the placement
//! rules, and adds the missing copies. A [`Seat`] identifies a node by its index in the list of candidates.

use std::ops::RangeInclusive;

use broky_proto::id::VBucketId;
use broky_proto::vbucket_map::VBucketMap;

use super::Placement;
use super::field::{Field, Seat};
use super::share::Share;

/// The changing state of one placement computation. Once leaders are chosen, the first node of each vbucket is its
/// leader.
pub(super) struct Draft<'a> {
    pub(super) field: &'a Field,
    /// Whether this is the first placement of a new cluster. No data has to move then, so the load is balanced exactly,
    /// without the usual tolerance.
    is_founding: bool,
    sets: VBucketMap<Vec<Seat>>,
    /// For each node: the vbuckets that it holds, unsorted.
    held: Vec<Vec<VBucketId>>,
    /// For each vbucket: whether its leader is chosen. The leader is then the first node in `sets`.
    led: VBucketMap<bool>,
    /// By node: how many vbuckets it leads.
    leads: Vec<u64>,
    /// The nodes that keep their copy from the previous placement. No data has to be copied to them.
    kept: VBucketMap<Vec<Seat>>,
}

/// How suitable a node is for one more copy, best first. This depends on the number of copies that the node holds. For
/// a fair [`Share`] of 100.5 copies:
/// - `UnderMean`: fewer than 100.
/// - `AtMean`: 100.
/// - `UnderMost`: 101 to 104, so one more copy is within the tolerance of 5 %.
/// - `Full`: 105 or more.
/// - `Closed`: the node is declared dead. It gets a copy only if no other node can take it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Welcome {
    UnderMean,
    AtMean,
    UnderMost,
    Full,
    Closed,
}

impl<'a> Draft<'a> {
    /// Starts a new placement from the `previous` one. A copy stays if its node may still hold copies, and the zone
    /// limits and the replica count allow it ([`Field::fits`]). The copies keep their order.
    pub(super) fn keep(field: &'a Field, previous: &[Placement]) -> Self {
        let seats = field.seats().count();
        let mut draft = Self {
            field,
            is_founding: previous.iter().all(|before| before.0.is_empty()),
            sets: VBucketMap::new(field.vbuckets, |_| Vec::new()),
            held: vec![Vec::new(); seats],
            led: VBucketMap::new(field.vbuckets, |_| false),
            leads: vec![0; seats],
            kept: VBucketMap::new(field.vbuckets, |_| Vec::new()),
        };
        for (vbucket, before) in field.vbuckets.iter().zip(previous) {
            for seat in before.0.iter().filter_map(|node| field.seat_of(*node)) {
                if field.fits(draft.set(vbucket), seat) {
                    draft.push(vbucket, seat);
                }
            }
            // If the previous leader still holds a copy, it stays the leader. Otherwise `choose_leaders` chooses
            // another one.
            if draft.set(vbucket).first().and_then(|seat| field.node(*seat)) == before.leader() {
                draft.settle_leader(vbucket);
            }
        }
        draft.kept = draft.sets.clone();
        draft
    }

    /// Gives every vbucket its missing copies. Each copy goes to the next node on the token ring that is below its fair
    /// share, or else to the most suitable node ([`Welcome`]).
    pub(super) fn fill(&mut self) {
        for vbucket in self.field.vbuckets.iter() {
            while self.set(vbucket).len() < self.field.replicas {
                let Some(seat) = self.best_for(vbucket) else { break };
                self.push(vbucket, seat);
            }
        }
    }

    pub(super) fn finish(self) -> Vec<Placement> {
        let nodes = |set: &Vec<Seat>| Placement(set.iter().filter_map(|seat| self.field.node(*seat)).collect());
        self.sets.values().map(nodes).collect()
    }

    /// The nodes that hold the vbucket.
    pub(super) fn set(&self, vbucket: VBucketId) -> &[Seat] {
        self.sets.at(vbucket)
    }

    /// The node that leads the vbucket. `None` until a leader is chosen.
    pub(super) fn leader(&self, vbucket: VBucketId) -> Option<Seat> {
        self.set(vbucket).first().copied().filter(|_| *self.led.at(vbucket))
    }

    /// The vbuckets that the node holds.
    pub(super) fn held(&self, seat: Seat) -> &[VBucketId] {
        self.held.get(seat.0).map_or(&[], Vec::as_slice)
    }

    /// How many vbuckets the node holds.
    pub(super) fn load(&self, seat: Seat) -> u64 {
        super::field::count(self.held(seat).len())
    }

    /// How many vbuckets the node leads.
    pub(super) fn lead_load(&self, seat: Seat) -> u64 {
        self.leads.get(seat.0).copied().unwrap_or_default()
    }

    /// The acceptable numbers of copies or leaderships of a node: its fair share, plus or minus 5 %. The tolerance
    /// avoids moving data for a small imbalance. A new cluster has no data to move, so its limits are the share rounded
    /// down and up.
    pub(super) fn limits(&self, share: Share) -> RangeInclusive<u64> {
        if self.is_founding { share.floor()..=share.ceil() } else { share.least()..=share.most() }
    }

    /// Whether the node keeps its copy of the vbucket from the previous placement.
    pub(super) fn was_kept(&self, vbucket: VBucketId, seat: Seat) -> bool {
        self.kept.at(vbucket).contains(&seat)
    }

    /// Moves a copy of the vbucket from `from` to `to`. If `from` leads the vbucket, `to` becomes the leader.
    pub(super) fn replace(&mut self, vbucket: VBucketId, from: Seat, to: Seat) {
        let Some(place) = self.sets.at_mut(vbucket).iter_mut().find(|seat| **seat == from) else { return };
        *place = to;
        if let Some(held) = self.held.get_mut(from.0)
            && let Some(at) = held.iter().position(|other| *other == vbucket)
        {
            held.swap_remove(at);
        }
        if let Some(held) = self.held.get_mut(to.0) {
            held.push(vbucket);
        }
        if self.leader(vbucket) == Some(to) {
            self.move_lead(from, to);
        }
    }

    /// Makes the node `to` the leader of the vbucket. Does nothing if `to` holds no copy of the vbucket.
    pub(super) fn lead(&mut self, vbucket: VBucketId, to: Seat) {
        let before = self.leader(vbucket);
        let set = self.sets.at_mut(vbucket);
        let Some(rank) = set.iter().position(|seat| *seat == to) else { return };
        set.swap(0, rank);
        match before {
            Some(from) => self.move_lead(from, to),
            None => self.settle_leader(vbucket),
        }
    }

    /// Makes the vbucket's first node its leader.
    fn settle_leader(&mut self, vbucket: VBucketId) {
        let Some(first) = self.set(vbucket).first().copied() else { return };
        if let Some(leads) = self.leads.get_mut(first.0) {
            *self.led.at_mut(vbucket) = true;
            *leads += 1;
        }
    }

    fn move_lead(&mut self, from: Seat, to: Seat) {
        if let Some(leads) = self.leads.get_mut(from.0) {
            *leads = leads.saturating_sub(1);
        }
        if let Some(leads) = self.leads.get_mut(to.0) {
            *leads += 1;
        }
    }

    fn push(&mut self, vbucket: VBucketId, seat: Seat) {
        self.sets.at_mut(vbucket).push(seat);
        if let Some(held) = self.held.get_mut(seat.0) {
            held.push(vbucket);
        }
    }

    /// The best node for one more copy of the vbucket. Among equally good nodes, the next one on the token ring wins.
    fn best_for(&self, vbucket: VBucketId) -> Option<Seat> {
        let mut best: Option<(Welcome, Seat)> = None;
        for seat in self.field.walk(vbucket) {
            let welcome = self.welcome(seat);
            if best.is_some_and(|(other, _)| other <= welcome) || !self.field.fits(self.set(vbucket), seat) {
                continue;
            }
            best = Some((welcome, seat));
            if welcome == Welcome::UnderMean {
                break;
            }
        }
        best.map(|(_, seat)| seat)
    }

    fn welcome(&self, seat: Seat) -> Welcome {
        let (load, share): (u64, Share) = (self.load(seat), self.field.share(seat));
        if !self.field.is_open(seat) {
            Welcome::Closed
        } else if load < share.floor() {
            Welcome::UnderMean
        } else if load < share.ceil() {
            Welcome::AtMean
        } else if load < share.most() {
            Welcome::UnderMost
        } else {
            Welcome::Full
        }
    }
}

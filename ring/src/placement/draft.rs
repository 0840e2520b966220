//! A placement under construction: the replica sets of each leader, and the vbuckets in each set.
//!
//! A draft starts with those copies of the previous placement that the zone rules still allow. It remembers the
//! previous holders of each vbucket, because a copy on such a node costs no transfer of data.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::VBucketId;
use broky_proto::vbucket_map::VBucketMap;

use super::field::{BySeat, Field, Seat, count, length};
use super::{Placement, SETS_PER_LEADER_MAX};

/// A leader and its followers. A set lacks followers until [`Draft::group`] completes it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ReplicaSet(
    /// The leader, then the followers in ascending order.
    Vec<Seat>,
);

/// How much a draft breaks the rules of placement. The fields are compared in order, so the strongest rule decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct Flaws {
    /// The copies that vbuckets lack. A vbucket without a leader lacks all of them.
    missing: u64,
    /// The copies and leaderships by which open nodes miss their limits.
    imbalance: u64,
    /// The sets above [`SETS_PER_LEADER_MAX`]. Zero while a node is closed, so that no regrouping begins.
    extra_sets: u64,
}

/// The changing state of one pass.
pub(super) struct Draft<'a> {
    pub(super) field: &'a Field,
    /// The vbuckets without a leader, by their previous holders in ascending order.
    pub(super) leaderless: BTreeMap<Vec<Seat>, Vec<VBucketId>>,
    /// By leader: its sets, each with at least one vbucket.
    led: BySeat<BTreeMap<ReplicaSet, Vec<VBucketId>>>,
    /// By node: the sets in which it is a follower.
    followed: BySeat<BTreeSet<ReplicaSet>>,
    /// By node: how many vbuckets it holds, without the leaderless ones.
    loads: BySeat<u64>,
    /// By node: how many vbuckets it leads.
    leads: BySeat<u64>,
    /// The candidates that hold each vbucket in the previous placement, in the previous order.
    holders: VBucketMap<Vec<Seat>>,
}

impl ReplicaSet {
    /// The set of `leader` with as many of `followers` as the zone rules allow. Earlier followers have priority.
    pub(super) fn new(field: &Field, leader: Seat, followers: impl IntoIterator<Item = Seat>) -> Self {
        let mut seats = vec![leader];
        for seat in followers {
            if field.fits(&seats, seat) {
                seats.push(seat);
            }
        }
        Self::sorted(seats)
    }

    /// The leader, then the followers.
    pub(super) fn seats(&self) -> &[Seat] {
        &self.0
    }

    #[expect(clippy::indexing_slicing, reason = "every set is built with a leader")]
    pub(super) fn leader(&self) -> Seat {
        self.0[0]
    }

    pub(super) fn followers(&self) -> impl Iterator<Item = Seat> + '_ {
        self.0.iter().copied().skip(1)
    }

    /// The nodes of this set that are not in `others`.
    pub(super) fn without<'a>(&'a self, others: &'a [Seat]) -> impl Iterator<Item = Seat> + 'a {
        self.0.iter().copied().filter(|seat| !others.contains(seat))
    }

    /// This set with the node `to` in place of the follower `from`. `None` when the zone rules forbid that.
    pub(super) fn replace(&self, field: &Field, from: Seat, to: Seat) -> Option<Self> {
        let seats = self.0.iter().map(|seat| if *seat == from { to } else { *seat });
        field.can_replace(&self.0, from, to).then(|| Self::sorted(seats.collect()))
    }

    fn sorted(mut seats: Vec<Seat>) -> Self {
        if let Some((_, followers)) = seats.split_first_mut() {
            followers.sort_unstable();
        }
        Self(seats)
    }
}

impl<'a> Draft<'a> {
    /// Starts from the `previous` placement. A vbucket keeps its leader if that node is still a candidate. It keeps
    /// the followers that the zone rules and the replica count allow.
    pub(super) fn keep(field: &'a Field, previous: &[Placement]) -> Self {
        let before = |vbucket: VBucketId| previous.get(usize::from(vbucket.0));
        let nodes = |vbucket| before(vbucket).into_iter().flat_map(|placement| &placement.0);
        let mut draft = Self {
            field,
            leaderless: BTreeMap::new(),
            led: BySeat::new(field, |_| BTreeMap::new()),
            followed: BySeat::new(field, |_| BTreeSet::new()),
            loads: BySeat::new(field, |_| 0),
            leads: BySeat::new(field, |_| 0),
            holders: VBucketMap::new(field.vbuckets, |id| nodes(id).filter_map(|node| field.seat_of(*node)).collect()),
        };
        for vbucket in field.vbuckets.iter() {
            let holders = draft.holders(vbucket);
            if let Some(leader) = before(vbucket).and_then(Placement::leader).and_then(|node| field.seat_of(node)) {
                let set = ReplicaSet::new(field, leader, holders.iter().copied());
                draft.add(&set, &[vbucket]);
            } else {
                let mut holders = holders.to_vec();
                holders.sort_unstable();
                draft.leaderless.entry(holders).or_default().push(vbucket);
            }
        }
        draft
    }

    /// The placement of each vbucket. Previous holders keep their order, so an unchanged vbucket compares equal.
    pub(super) fn placements(&self) -> Vec<Placement> {
        let mut placements = VBucketMap::new(self.field.vbuckets, |_| Placement::default());
        for (set, vbuckets) in self.field.seats().flat_map(|leader| self.sets_of(leader)) {
            for vbucket in vbuckets {
                let rank = |seat: &Seat| self.holders(*vbucket).iter().take_while(|holder| *holder != seat).count();
                let mut seats = set.seats().to_vec();
                seats.sort_by_key(|seat| (*seat != set.leader(), rank(seat)));
                placements.at_mut(*vbucket).0 = seats.into_iter().filter_map(|seat| self.field.node(seat)).collect();
            }
        }
        placements.values().cloned().collect()
    }

    pub(super) fn flaws(&self) -> Flaws {
        let field = self.field;
        let copies: u64 = field.seats().map(|seat| self.load(seat)).sum();
        let imbalance = |seat| {
            field.share(seat).beyond_limits(self.load(seat)) + field.lead_share.beyond_limits(self.lead_load(seat))
        };
        let extra_sets = |seat| count(self.sets_of(seat).len().saturating_sub(SETS_PER_LEADER_MAX));
        Flaws {
            missing: count(field.vbuckets.len() * field.replicas) - copies,
            imbalance: field.open_seats().map(imbalance).sum(),
            extra_sets: if field.is_all_open() { field.seats().map(extra_sets).sum() } else { 0 },
        }
    }

    /// The sets that the node leads, each with its vbuckets.
    pub(super) fn sets_of(&self, leader: Seat) -> &BTreeMap<ReplicaSet, Vec<VBucketId>> {
        &self.led[leader]
    }

    /// The sets in which the node is a follower.
    pub(super) fn followed(&self, follower: Seat) -> &BTreeSet<ReplicaSet> {
        &self.followed[follower]
    }

    /// The vbuckets of the set. Empty when the set is not in use.
    pub(super) fn vbuckets(&self, set: &ReplicaSet) -> &[VBucketId] {
        self.sets_of(set.leader()).get(set).map_or(&[], Vec::as_slice)
    }

    /// The nodes that hold the vbucket in the previous placement.
    pub(super) fn holders(&self, vbucket: VBucketId) -> &[Seat] {
        self.holders.at(vbucket)
    }

    /// How many nodes must copy the vbucket if it is in `set`.
    pub(super) fn cost(&self, vbucket: VBucketId, set: &ReplicaSet) -> u64 {
        count(set.without(self.holders(vbucket)).count())
    }

    /// How many vbuckets the node holds.
    pub(super) fn load(&self, seat: Seat) -> u64 {
        self.loads[seat]
    }

    /// How many vbuckets the node holds above its fair share. Negative below the share.
    pub(super) fn excess(&self, seat: Seat) -> i64 {
        self.load(seat).cast_signed() - self.field.share(seat).floor().cast_signed()
    }

    /// How many vbuckets the node leads.
    pub(super) fn lead_load(&self, seat: Seat) -> u64 {
        self.leads[seat]
    }

    /// The most vbuckets that one set of the leader should have. A set with a single follower gets at most three
    /// quarters, so that two nodes share the work when the leader dies.
    pub(super) fn set_size_max(&self, leader: Seat) -> u64 {
        let leads = self.lead_load(leader);
        if self.field.replicas == 2 { (leads * 3 / 4).max(1) } else { leads }
    }

    /// Moves `amount` vbuckets between two sets of one leader. Picks those for which the fewest nodes must copy data.
    pub(super) fn shift(&mut self, from: &ReplicaSet, to: &ReplicaSet, amount: u64) {
        let mut vbuckets = self.remove(from);
        vbuckets.sort_by_cached_key(|vbucket| (self.extra_cost(*vbucket, from, to), *vbucket));
        let rest = vbuckets.split_off(length(amount));
        self.add(from, &rest);
        self.add(to, &vbuckets);
    }

    /// How many more nodes must copy the vbucket if it is in the set `to` instead of `from`.
    pub(super) fn extra_cost(&self, vbucket: VBucketId, from: &ReplicaSet, to: &ReplicaSet) -> i64 {
        self.cost(vbucket, to).cast_signed() - self.cost(vbucket, from).cast_signed()
    }

    /// Puts vbuckets that are in no set into `set`.
    pub(super) fn add(&mut self, set: &ReplicaSet, vbuckets: &[VBucketId]) {
        if let Some(present) = self.led[set.leader()].get_mut(set) {
            present.extend(vbuckets);
        } else if !vbuckets.is_empty() {
            self.led[set.leader()].insert(set.clone(), vbuckets.to_vec());
            for follower in set.followers() {
                self.followed[follower].insert(set.clone());
            }
        }
        self.leads[set.leader()] += count(vbuckets.len());
        set.seats().iter().for_each(|seat| self.loads[*seat] += count(vbuckets.len()));
    }

    /// Removes the set, and returns its vbuckets. The caller must [`add`](Self::add) each of them to a set.
    pub(super) fn remove(&mut self, set: &ReplicaSet) -> Vec<VBucketId> {
        let vbuckets = self.led[set.leader()].remove(set).unwrap_or_default();
        for follower in set.followers() {
            self.followed[follower].remove(set);
        }
        self.leads[set.leader()] -= count(vbuckets.len());
        set.seats().iter().for_each(|seat| self.loads[*seat] -= count(vbuckets.len()));
        vbuckets
    }
}

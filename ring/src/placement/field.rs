//! The fixed input of one placement computation: the nodes, their zones and fair shares, and the token ring.

use std::cell::OnceCell;
use std::ops::{Index, IndexMut};

use broky_proto::id::{NodeId, VBucketCount, VBucketId};

use super::Candidate;
use super::share::{Share, ZoneRule, zone_rules};
use crate::member::Zone;
use crate::ring::{TokenRing, distance, range_start, tokens_of};

/// A node's index in `Field::seats`, which is sorted by node id. An index is faster to look up than an id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Seat(pub(super) usize);

/// One value for each node.
pub(super) struct BySeat<T>(Vec<T>);

/// The fixed input of one placement computation.
pub(super) struct Field {
    pub(super) vbuckets: VBucketCount,
    /// Copies of each vbucket, at most the number of nodes.
    pub(super) replicas: usize,
    /// The number of vbuckets that each node should lead.
    pub(super) lead_share: Share,
    seats: Vec<SeatInfo>,
    zones: Vec<ZoneRule>,
    /// Built on first use: most calls change nothing, and need no ring.
    ring: OnceCell<TokenRing>,
}

struct SeatInfo {
    node: NodeId,
    zone: usize,
    is_open: bool,
}

impl Field {
    pub(super) fn new(nodes: &[Candidate], vbuckets: VBucketCount, replicas: u8) -> Self {
        let mut nodes: Vec<&Candidate> = nodes.iter().collect();
        nodes.sort_by_key(|candidate| candidate.node);
        nodes.dedup_by_key(|candidate| candidate.node);
        let mut names: Vec<&Zone> = nodes.iter().map(|candidate| &candidate.zone).collect();
        names.sort_unstable();
        names.dedup();
        let replicas = usize::from(replicas).min(nodes.len());
        let sizes: Vec<u64> =
            names.iter().map(|name| count(nodes.iter().filter(|c| c.zone == **name).count())).collect();
        let seat = |candidate: &&Candidate| SeatInfo {
            node: candidate.node,
            zone: names.binary_search(&&candidate.zone).unwrap_or_default(),
            is_open: candidate.is_open,
        };
        Self {
            vbuckets,
            replicas,
            lead_share: Share::new(u64::from(vbuckets.get()), count(nodes.len())),
            zones: zone_rules(&sizes, u64::from(vbuckets.get()), count(replicas)),
            ring: OnceCell::new(),
            seats: nodes.iter().map(seat).collect(),
        }
    }

    pub(super) fn seats(&self) -> impl Iterator<Item = Seat> + use<> {
        (0..self.seats.len()).map(Seat)
    }

    pub(super) fn seat_of(&self, node: NodeId) -> Option<Seat> {
        self.seats.binary_search_by_key(&node, |info| info.node).ok().map(Seat)
    }

    pub(super) fn node(&self, seat: Seat) -> Option<NodeId> {
        self.seats.get(seat.0).map(|info| info.node)
    }

    pub(super) fn is_open(&self, seat: Seat) -> bool {
        self.seats.get(seat.0).is_some_and(|info| info.is_open)
    }

    pub(super) fn open_seats(&self) -> impl Iterator<Item = Seat> + '_ {
        self.seats().filter(|seat| self.is_open(*seat))
    }

    pub(super) fn is_all_open(&self) -> bool {
        self.seats.iter().all(|info| info.is_open)
    }

    /// The number of copies that this node should hold.
    pub(super) fn share(&self, seat: Seat) -> Share {
        self.zones.get(self.zone(seat)).map_or(Share::new(0, 1), |rule| rule.share)
    }

    /// The nodes clockwise from the start of the vbucket's range. A node appears once for each of its tokens.
    pub(super) fn walk(&self, vbucket: VBucketId) -> impl Iterator<Item = Seat> + '_ {
        let ring = self.ring.get_or_init(|| TokenRing::new(self.seats.iter().map(|info| info.node)));
        ring.walk(range_start(vbucket, self.vbuckets)).filter_map(|node| self.seat_of(node))
    }

    /// The clockwise distance on the token ring from the start of a vbucket to the next token of the node `seat`.
    pub(super) fn distance(&self, vbucket: VBucketId, seat: Seat) -> u32 {
        let start = range_start(vbucket, self.vbuckets);
        self.node(seat).into_iter().flat_map(tokens_of).map(|token| distance(start, token)).min().unwrap_or(u32::MAX)
    }

    /// Whether the vbucket's next copy may go to the node `seat`. `held` lists the nodes that already have a copy.
    ///
    /// Each zone has a minimum and a maximum number of copies per vbucket. The node's zone must be below its maximum.
    /// Enough copies must remain for every zone to reach its minimum.
    pub(super) fn fits(&self, held: &[Seat], seat: Seat) -> bool {
        if held.contains(&seat) || held.len() >= self.replicas {
            return false;
        }
        let zone = self.zone(seat);
        let in_zone = |zone: usize| count(held.iter().filter(|other| self.zone(**other) == zone).count());
        let Some(rule) = self.zones.get(zone) else { return false };
        let before = in_zone(zone);
        if before >= rule.at_most {
            return false;
        }
        // Either every zone has a minimum, or none has.
        if before < rule.at_least || rule.at_least == 0 {
            return true;
        }
        let owed: u64 =
            self.zones.iter().enumerate().map(|(zone, rule)| rule.at_least.saturating_sub(in_zone(zone))).sum();
        owed + count(held.len()) < count(self.replicas)
    }

    /// Whether the node `to` may take over the copy of the node `from`. `held` lists all nodes that hold a copy of the
    /// vbucket.
    pub(super) fn can_replace(&self, held: &[Seat], from: Seat, to: Seat) -> bool {
        if held.contains(&to) {
            return false;
        }
        let (leaves, enters) = (self.zone(from), self.zone(to));
        if leaves == enters {
            return true;
        }
        let in_zone = |zone: usize| count(held.iter().filter(|other| self.zone(**other) == zone).count());
        self.zones.get(enters).is_some_and(|rule| in_zone(enters) < rule.at_most)
            && self.zones.get(leaves).is_some_and(|rule| in_zone(leaves) > rule.at_least)
    }

    fn zone(&self, seat: Seat) -> usize {
        self.seats.get(seat.0).map_or(usize::MAX, |info| info.zone)
    }
}

impl<T> BySeat<T> {
    pub(super) fn new(field: &Field, value: impl FnMut(Seat) -> T) -> Self {
        Self(field.seats().map(value).collect())
    }
}

impl<T> Index<Seat> for BySeat<T> {
    type Output = T;

    #[expect(clippy::indexing_slicing, reason = "all seats of one computation come from the same field")]
    fn index(&self, seat: Seat) -> &T {
        &self.0[seat.0]
    }
}

impl<T> IndexMut<Seat> for BySeat<T> {
    #[expect(clippy::indexing_slicing, reason = "all seats of one computation come from the same field")]
    fn index_mut(&mut self, seat: Seat) -> &mut T {
        &mut self.0[seat.0]
    }
}

/// Converts a length to `u64`, the type in which placement counts copies.
pub(super) fn count(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

/// Converts a number of vbuckets to a length.
pub(super) fn length(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

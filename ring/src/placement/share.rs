//! Fair shares: how many copies or leaders a node should have, and how far it may deviate.
//!
//! Without zones, the share of every node is the mean. With zones, that is not always possible. With three zones and
//! three copies, each zone holds one copy of every vbucket. If one of these zones has only one node, that node holds
//! every vbucket. So all nodes get the same number of copies, except where the limits of their zone force fewer or more
//! copies on them.

/// One node's fair share of copies or leaderships: their total number, divided by the number of nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    things: u64,
    nodes: u64,
}

impl Share {
    /// The share of one node when `things` are divided among `nodes`. Zero nodes count as one.
    #[must_use]
    pub fn new(things: u64, nodes: u64) -> Self {
        Self { things, nodes: nodes.max(1) }
    }

    /// The fair share, rounded down.
    #[must_use]
    pub fn floor(self) -> u64 {
        self.things / self.nodes
    }

    /// The fair share, rounded up.
    #[must_use]
    pub fn ceil(self) -> u64 {
        self.things.div_ceil(self.nodes)
    }

    /// The most copies or leaderships that a node should have: 5 % above the mean, or the mean rounded up if that is
    /// more.
    #[must_use]
    pub fn most(self) -> u64 {
        self.ceil().max(self.things * 105 / (self.nodes * 100))
    }

    /// The fewest copies or leaderships that a node should have: 5 % below the mean, or the mean rounded down if that
    /// is less.
    ///
    /// Without this limit, a node that joins a large cluster could stay empty. For example, a 101st node lowers the
    /// mean by only 1 %. No other node then exceeds [`Share::most`], so none would have to give copies away.
    #[must_use]
    pub fn least(self) -> u64 {
        self.floor().min((self.things * 95).div_ceil(self.nodes * 100))
    }

    /// How far `load` is below [`Share::least`] or above [`Share::most`].
    pub(super) fn beyond_limits(self, load: u64) -> u64 {
        self.least().saturating_sub(load) + load.saturating_sub(self.most())
    }

    /// How far `load` is below [`Share::floor`] or above [`Share::ceil`].
    pub(super) fn beyond_mean(self, load: u64) -> u64 {
        self.floor().saturating_sub(load) + load.saturating_sub(self.ceil())
    }
}

/// The limits and the fair share of one zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ZoneRule {
    /// The least number of copies of each vbucket in this zone.
    pub(super) at_least: u64,
    /// Maximum number of copies of one vbucket that this zone may hold.
    pub(super) at_most: u64,
    /// The fair share of copies of each node in this zone.
    pub(super) share: Share,
}

/// Computes the [`ZoneRule`] of each zone. `sizes` has the number of nodes in each zone, at least 1.
///
/// The copies of one vbucket spread over the zones as evenly as possible. The fullest zone holds `deep` copies. Every
/// other zone holds `deep - 1` or `deep`, but at most one per node. For example, 3 copies in 2 zones give `deep` = 2.
/// With enough zones `deep` is 1, so all copies are in distinct zones.
pub(super) fn zone_rules(sizes: &[u64], vbuckets: u64, replicas: u64) -> Vec<ZoneRule> {
    let room = |deep: u64| -> u64 { sizes.iter().map(|size| deep.min(*size)).sum() };
    let deep = (1..=replicas).find(|deep| room(*deep) >= replicas).unwrap_or(replicas);
    let bounds: Vec<Bounds> = sizes
        .iter()
        .map(|&nodes| Bounds { nodes, at_least: (deep - 1).min(nodes), at_most: deep.min(nodes) })
        .collect();
    let copies = vbuckets * replicas.min(room(replicas));
    let level = Level { bounds: &bounds, vbuckets };
    let states: Vec<State> = bounds.iter().map(|zone| level.state(zone, copies)).collect();
    let fixed: u64 = bounds.iter().zip(&states).map(|(zone, state)| level.fixed(zone, *state)).sum();
    let free = bounds.iter().zip(&states).filter(|(_, state)| **state == State::Free).map(|(zone, _)| zone.nodes).sum();
    let free_share = Share::new(copies.saturating_sub(fixed), free);
    let share = |zone: &Bounds, state| match state {
        State::Free => free_share,
        State::Low | State::Full => Share::new(level.fixed(zone, state), zone.nodes),
    };
    bounds
        .iter()
        .zip(states)
        .map(|(zone, state)| ZoneRule { at_least: zone.at_least, at_most: zone.at_most, share: share(zone, state) })
        .collect()
}

/// The number of nodes in a zone, and the limits for the copies of each vbucket there.
struct Bounds {
    nodes: u64,
    at_least: u64,
    at_most: u64,
}

/// How a zone's limits affect the number of copies on each of its nodes:
/// - `Free`: no limit applies. The nodes of all `Free` zones get equal shares.
/// - `Low`: the zone's minimum forces a larger share.
/// - `Full`: the zone's maximum forces a smaller share.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Free,
    Low,
    Full,
}

/// Finds out which zones must hold their minimum or maximum number of copies. The nodes of all other zones share the
/// remaining copies equally.
struct Level<'a> {
    bounds: &'a [Bounds],
    vbuckets: u64,
}

impl Level<'_> {
    /// Whether `zone` holds its minimum number of copies, its maximum, or a number in between. `copies` is the total of
    /// all zones.
    fn state(&self, zone: &Bounds, copies: u64) -> State {
        if self.held_at(self.vbuckets * zone.at_least, zone.nodes) >= u128::from(copies * zone.nodes) {
            State::Low
        } else if self.held_at(self.vbuckets * zone.at_most, zone.nodes) <= u128::from(copies * zone.nodes) {
            State::Full
        } else {
            State::Free
        }
    }

    /// Computes how many copies the cluster would hold if each node got `things / per` copies. Each zone's total is
    /// first clamped to that zone's minimum and maximum. The result is multiplied by `per`, to avoid a division.
    fn held_at(&self, things: u64, per: u64) -> u128 {
        let held = |zone: &Bounds| {
            let (low, full) = (self.vbuckets * zone.at_least * per, self.vbuckets * zone.at_most * per);
            u128::from((things * zone.nodes).clamp(low, full))
        };
        self.bounds.iter().map(held).sum()
    }

    /// The total number of copies in a zone that is at its lower or upper limit. Zero for any other zone.
    fn fixed(&self, zone: &Bounds, state: State) -> u64 {
        match state {
            State::Free => 0,
            State::Low => self.vbuckets * zone.at_least,
            State::Full => self.vbuckets * zone.at_most,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(sizes: &[u64], replicas: u64) -> Vec<(u64, u64)> {
        zone_rules(sizes, 1000, replicas).iter().map(|rule| (rule.share.floor(), rule.share.ceil())).collect()
    }

    #[test]
    fn limits_are_five_percent_or_the_next_whole_number() {
        let limits = |things, nodes| (Share::new(things, nodes).least(), Share::new(things, nodes).most());
        assert_eq!(limits(1000, 10), (95, 105));
        assert_eq!(limits(1024, 1000), (1, 2));
        assert_eq!(limits(10, 100), (0, 1));
        assert_eq!(limits(1024, 3), (325, 358));
    }

    #[test]
    fn without_zones_every_node_gets_the_mean() {
        assert_eq!(shares(&[10], 3), [(300, 300)]);
        assert_eq!(shares(&[1; 10], 3), [(300, 300); 10]);
    }

    #[test]
    fn small_zones_take_their_copy_of_everything() {
        assert_eq!(shares(&[1, 1, 8], 3), [(1000, 1000), (1000, 1000), (125, 125)]);
        assert_eq!(shares(&[4, 4, 2], 2), [(200, 200), (200, 200), (200, 200)]);
        assert_eq!(shares(&[8, 1, 1], 2), [(125, 125), (500, 500), (500, 500)]);
    }

    #[test]
    fn fewer_zones_than_copies_hold_the_same_number_give_or_take_one() {
        let rules = zone_rules(&[3, 3], 1000, 3);
        assert!(rules.iter().all(|rule| (rule.at_least, rule.at_most) == (1, 2)));
        let rules = zone_rules(&[1, 5], 1000, 3);
        assert_eq!((rules[0].at_least, rules[0].at_most), (1, 1));
        assert_eq!((rules[1].at_least, rules[1].at_most), (1, 2));
    }

    #[test]
    fn shares_add_up_to_all_copies() {
        for sizes in [vec![1, 2, 3], vec![5, 5, 1, 1], vec![1; 7], vec![40, 1, 1, 1], vec![9]] {
            for replicas in 1..=5.min(sizes.iter().sum()) {
                let rules = zone_rules(&sizes, 1000, replicas);
                let at_most: u64 = rules.iter().zip(&sizes).map(|(rule, size)| rule.share.ceil() * size).sum();
                let at_least: u64 = rules.iter().zip(&sizes).map(|(rule, size)| rule.share.floor() * size).sum();
                assert!((at_least..=at_most).contains(&(1000 * replicas)), "{sizes:?} x{replicas}");
            }
        }
    }
}

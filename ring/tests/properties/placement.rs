//! Tests of placement: limits, zones, few replica sets, moved copies, stability, determinism.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{NodeId, VBucketCount};
use broky_ring::member::Zone;
use broky_ring::placement::{Candidate, Placement, SETS_PER_LEADER_MAX, Share, fair_shares, placement, plan};
use broky_ring::ring::{TokenRing, range_start};
use proptest::prelude::*;

fn vbuckets(count: u32) -> VBucketCount {
    VBucketCount::new(count).unwrap()
}

fn node(id: u32, zone: &str) -> Candidate {
    Candidate { node: NodeId(id), zone: Zone(zone.into()), is_open: true }
}

fn unzoned(ids: impl IntoIterator<Item = u32>) -> Vec<Candidate> {
    ids.into_iter().map(|id| node(id, "")).collect()
}

/// The nodes 1 to `count`, spread evenly over `zones` zones.
fn zoned(count: u32, zones: u32) -> Vec<Candidate> {
    (1..=count).map(|id| node(id, &format!("z{}", id % zones))).collect()
}

/// A balanced placement of 1,024 vbuckets on the nodes 1 to `count`, in which each leader has every pair of followers.
fn scattered(count: u32) -> Vec<Placement> {
    let pairs = (1..count).flat_map(|first| (first + 1..count).map(move |second| [0, first, second]));
    let sets = pairs.flat_map(|steps| (0..count).map(move |at| steps.map(|step| NodeId((at + step) % count + 1))));
    sets.cycle().take(1024).map(|set| Placement(set.into())).collect()
}

/// The distinct sets of followers of each leader.
fn follower_sets(placements: &[Placement]) -> BTreeMap<NodeId, BTreeSet<BTreeSet<NodeId>>> {
    let mut sets: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for set in placements {
        sets.entry(set.0[0]).or_default().insert(set.0[1..].iter().copied().collect());
    }
    sets
}

/// The vbuckets that the node holds.
fn held(placements: &[Placement], node: NodeId) -> Vec<usize> {
    (0..placements.len()).filter(|at| placements[*at].contains(node)).collect()
}

fn assert_few_sets(placements: &[Placement]) {
    for (leader, sets) in follower_sets(placements) {
        assert!(sets.len() <= SETS_PER_LEADER_MAX, "{leader} has {sets:?}");
    }
}

fn copies(placements: &[Placement]) -> BTreeMap<NodeId, u64> {
    let mut loads = BTreeMap::new();
    placements.iter().flat_map(|set| &set.0).for_each(|node| *loads.entry(*node).or_default() += 1);
    loads
}

fn leaders(placements: &[Placement]) -> BTreeMap<NodeId, u64> {
    let mut loads = BTreeMap::new();
    placements.iter().filter_map(Placement::leader).for_each(|node| *loads.entry(node).or_default() += 1);
    loads
}

fn assert_within(loads: &BTreeMap<NodeId, u64>, nodes: &[Candidate], share: Share, what: &str) {
    for candidate in nodes {
        let load = loads.get(&candidate.node).copied().unwrap_or(0);
        let (least, most) = (share.least(), share.most());
        assert!((least..=most).contains(&load), "{what} of {}: {load} not in {least}..={most}", candidate.node);
    }
}

fn assert_balanced(placements: &[Placement], nodes: &[Candidate], count: VBucketCount, replicas: u8) {
    let each = u64::from(replicas).min(nodes.len() as u64);
    let share = |things| Share::new(things, nodes.len() as u64);
    assert!(placements.iter().all(|set| set.0.len() as u64 == each));
    assert_within(&copies(placements), nodes, share(u64::from(count.get()) * each), "copies");
    assert_within(&leaders(placements), nodes, share(u64::from(count.get())), "leaders");
}

/// As [`assert_balanced`], but with the shares of copies that the zones force.
fn assert_fair(placements: &[Placement], nodes: &[Candidate], count: VBucketCount, replicas: u8) {
    let loads = copies(placements);
    for (node, share) in fair_shares(nodes, count, replicas) {
        let load = loads.get(&node).copied().unwrap_or(0);
        assert!((share.least()..=share.most()).contains(&load), "{node}: {load} of {share:?} {nodes:?}");
    }
    assert_within(&leaders(placements), nodes, Share::new(u64::from(count.get()), nodes.len() as u64), "leaders");
}

fn assert_distinct(placements: &[Placement]) {
    for set in placements {
        assert_eq!(set.0.iter().collect::<BTreeSet<_>>().len(), set.0.len(), "{set:?}");
    }
}

/// The number of copies and leaders that move.
fn moved(before: &[Placement], after: &[Placement]) -> (u64, u64) {
    plan(before, after)
        .iter()
        .fold((0, 0), |(adds, leads), step| (adds + step.adds.len() as u64, leads + u64::from(step.leader.is_some())))
}

/// The most copies that one join or leave may move, when `ideal` copies must move.
fn moves_max(nodes: u32, ideal: u64) -> u64 {
    match nodes {
        ..=3 => ideal,
        4..=10 => ideal * 3 / 2,
        11.. => ideal * 2,
    }
}

const SIZES: [(u32, u32); 7] = [(1, 1024), (2, 1024), (3, 1024), (10, 1024), (100, 1024), (1000, 1024), (1000, 16_384)];

#[test]
fn every_node_is_within_five_percent_of_the_mean() {
    for (nodes, count) in SIZES {
        let nodes = unzoned(1..=nodes);
        let placed = placement(&nodes, vbuckets(count), 3, &[]);
        assert_distinct(&placed);
        assert_balanced(&placed, &nodes, vbuckets(count), 3);
    }
}

#[test]
fn join_moves_little_more_than_the_share_of_the_new_node() {
    for (nodes, count) in SIZES {
        let before = placement(&unzoned(1..=nodes), vbuckets(count), 3, &[]);
        let all = unzoned(1..=nodes + 1);
        let after = placement(&all, vbuckets(count), 3, &before);
        assert_balanced(&after, &all, vbuckets(count), 3);
        let each = u64::from(nodes + 1).min(3);
        let ideal = (u64::from(count) * each).div_ceil(u64::from(nodes + 1));
        let (copies, leads) = moved(&before, &after);
        assert!(copies <= moves_max(nodes, ideal), "{nodes} nodes: {copies} copies moved, ideal {ideal}");
        let ideal = u64::from(count).div_ceil(u64::from(nodes + 1));
        assert!(leads <= ideal + ideal / 10 + 1, "{nodes} nodes: {leads} leaders moved, ideal {ideal}");
    }
}

#[test]
fn leave_moves_little_more_than_the_node_held() {
    for (nodes, count) in SIZES.into_iter().filter(|(nodes, _)| *nodes > 3) {
        let before = placement(&unzoned(1..=nodes), vbuckets(count), 3, &[]);
        for gone in [1, nodes] {
            let rest = unzoned((1..=nodes).filter(|id| *id != gone));
            let after = placement(&rest, vbuckets(count), 3, &before);
            assert_balanced(&after, &rest, vbuckets(count), 3);
            let held = copies(&before)[&NodeId(gone)];
            let led = leaders(&before)[&NodeId(gone)];
            let (copies, leads) = moved(&before, &after);
            assert!(copies <= moves_max(nodes, held), "{nodes} nodes: {copies} copies moved, {held} held");
            assert!(leads <= 2 * led + 2, "{nodes} nodes: {leads} leaders moved, {led} led");
        }
    }
}

#[test]
fn new_cluster_has_one_set_per_leader() {
    for (nodes, zones) in [(5, 1), (7, 1), (10, 1), (9, 3), (100, 1)] {
        let placed = placement(&zoned(nodes, zones), vbuckets(1024), 3, &[]);
        assert!(follower_sets(&placed).values().all(|sets| sets.len() == 1), "{nodes} nodes in {zones} zones");
    }
}

#[test]
fn new_cluster_takes_its_leaders_from_the_ring() {
    let (count, ring) = (vbuckets(1024), TokenRing::new((1..=10).map(NodeId)));
    let placed = placement(&unzoned(1..=10), count, 3, &[]);
    // No node is full before half of the vbuckets have a leader.
    for (vbucket, set) in count.iter().zip(&placed).take(512) {
        assert_eq!(set.leader(), ring.walk(range_start(vbucket, count)).next());
    }
}

#[test]
fn sets_stay_few_while_a_cluster_grows_and_shrinks() {
    for (first, last, zones, replicas) in
        [(1, 12, 1, 3), (3, 100, 1, 3), (1, 12, 3, 3), (3, 12, 4, 3), (1, 12, 2, 3), (1, 12, 1, 2), (1, 12, 1, 5)]
    {
        let all = zoned(last, zones);
        let growing = (first..=all.len()).map(|len| &all[..len]);
        let shrinking = (1..all.len()).map(|gone| &all[gone..]);
        let mut placed = Vec::new();
        for nodes in growing.chain(shrinking) {
            placed = placement(nodes, vbuckets(1024), replicas, &placed);
            assert_few_sets(&placed);
            assert_zones_even(&placed, nodes);
            assert_fair(&placed, nodes, vbuckets(1024), replicas);
        }
    }
}

#[test]
fn every_leader_has_at_least_two_successors() {
    for replicas in 2..=5 {
        let mut grown = Vec::new();
        for count in 3..=10 {
            let nodes = unzoned(1..=count);
            grown = placement(&nodes, vbuckets(1024), replicas, &grown);
            for placed in [&grown, &placement(&nodes, vbuckets(1024), replicas, &[])] {
                for (leader, sets) in follower_sets(placed) {
                    let successors: BTreeSet<_> = sets.iter().flatten().collect();
                    assert!(successors.len() >= 2, "{leader} of {count} nodes has {sets:?}");
                }
            }
        }
    }
}

#[test]
fn scattered_placement_regroups_and_keeps_its_leaders_and_most_copies() {
    for count in [5, 7, 10] {
        let (nodes, before) = (unzoned(1..=count), scattered(count));
        assert_balanced(&before, &nodes, vbuckets(1024), 3);
        let after = placement(&nodes, vbuckets(1024), 3, &before);
        assert_few_sets(&after);
        assert_balanced(&after, &nodes, vbuckets(1024), 3);
        let (copies, leads) = moved(&before, &after);
        assert!(copies <= 3072 * 2 / 5 && leads == 0, "{count} nodes: {copies} copies and {leads} leaders moved");
        assert_eq!(placement(&nodes, vbuckets(1024), 3, &after), after);
    }
}

#[test]
fn regrouping_waits_while_a_node_is_closed() {
    let mut nodes = unzoned(1..=10);
    nodes[4].is_open = false;
    assert_eq!(placement(&nodes, vbuckets(1024), 3, &scattered(10)), scattered(10));
}

#[test]
fn balance_wins_where_zones_forbid_few_sets() {
    // Every vbucket of node 1 has its follower in the other zone, and all four nodes there need some of these copies.
    let nodes: Vec<_> = (1..=5).map(|id| node(id, if id == 1 { "small" } else { "large" })).collect();
    let placed = placement(&nodes, vbuckets(1024), 2, &[]);
    assert_fair(&placed, &nodes, vbuckets(1024), 2);
    assert_eq!(follower_sets(&placed)[&NodeId(1)].len(), 4);
    assert_eq!(placement(&nodes, vbuckets(1024), 2, &placed), placed);
}

#[test]
fn copies_are_in_distinct_zones_while_there_are_enough() {
    let zones = ["a", "b", "c", "d"];
    let nodes: Vec<_> = (0..13).map(|id| node(id, zones[id as usize % 4])).collect();
    let placed = placement(&nodes, vbuckets(1024), 3, &[]);
    for set in &placed {
        assert_eq!(set.0.iter().map(|node| node.0 % 4).collect::<BTreeSet<_>>().len(), 3, "{set:?}");
    }
    assert_balanced(&placed, &nodes, vbuckets(1024), 3);
}

#[test]
fn two_zones_both_hold_a_copy() {
    let nodes: Vec<_> = (0..7).map(|id| node(id, if id < 2 { "small" } else { "large" })).collect();
    for set in placement(&nodes, vbuckets(256), 3, &[]) {
        assert!(set.0.iter().any(|node| node.0 < 2) && set.0.iter().any(|node| node.0 >= 2), "{set:?}");
    }
}

#[test]
fn no_nodes_hold_nothing() {
    assert_eq!(placement(&[], vbuckets(4), 3, &[]), vec![Placement::default(); 4]);
}

#[test]
fn closed_node_keeps_its_copies_and_gets_no_more() {
    let mut nodes = unzoned(1..=5);
    let before = placement(&nodes, vbuckets(256), 3, &[]);
    nodes[0].is_open = false;
    assert_eq!(placement(&nodes, vbuckets(256), 3, &before), before);
    nodes.remove(3);
    let after = placement(&nodes, vbuckets(256), 3, &before);
    assert_eq!(held(&after, NodeId(1)), held(&before, NodeId(1)));
}

#[test]
fn closed_node_keeps_its_copies_when_its_zone_grows() {
    let mut nodes = zoned(6, 3);
    let before = placement(&nodes, vbuckets(256), 3, &[]);
    nodes[0].is_open = false;
    nodes.push(node(7, "z1"));
    let after = placement(&nodes, vbuckets(256), 3, &before);
    assert_eq!(held(&after, NodeId(1)), held(&before, NodeId(1)));
    assert!(leaders(&after).contains_key(&NodeId(7)));
}

/// One change of the cluster's nodes.
#[derive(Clone, Debug)]
enum Change {
    Join(u8),
    Leave(u8),
    Close(u8),
    Open(u8),
    Replicas(u8),
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        4 => (0..4_u8).prop_map(Change::Join),
        3 => any::<u8>().prop_map(Change::Leave),
        1 => any::<u8>().prop_map(Change::Close),
        1 => any::<u8>().prop_map(Change::Open),
        1 => (1..=5_u8).prop_map(Change::Replicas),
    ]
}

/// The copies of a vbucket per zone may differ by one. They may differ more only if every node of the smaller zone
/// already holds a copy.
fn assert_zones_even(placements: &[Placement], nodes: &[Candidate]) {
    let zone_of: BTreeMap<NodeId, &Zone> = nodes.iter().map(|c| (c.node, &c.zone)).collect();
    let mut size: BTreeMap<&Zone, usize> = BTreeMap::new();
    nodes.iter().for_each(|c| *size.entry(&c.zone).or_default() += 1);
    for set in placements {
        let in_zone = |zone: &Zone| set.0.iter().filter(|node| zone_of[node] == zone).count();
        let deepest = size.keys().map(|zone| in_zone(zone)).max().unwrap_or(0);
        for (zone, size) in &size {
            assert!(in_zone(zone) >= *size.min(&deepest.saturating_sub(1)), "{set:?} {zone:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(50))]

    /// After any history of joins and leaves, every set is complete, with distinct nodes and even zones. A repeated
    /// call changes nothing.
    #[test]
    fn any_history_keeps_the_rules(
        zones in 1..4_u8,
        count in prop::sample::select(&[1, 2, 4, 8, 16, 128, 128, 128]),
        changes in prop::collection::vec(change(), 1..25),
    ) {
        let count = vbuckets(count);
        let (mut nodes, mut next, mut replicas) = (unzoned([]), 1, 3);
        let mut placed: Vec<Placement> = Vec::new();
        for change in changes {
            let pick = |at: u8, len: usize| usize::from(at) % len.max(1);
            let len = nodes.len();
            match change {
                Change::Join(zone) => {
                    nodes.push(node(next, ["", "b", "c", "d"][usize::from(zone % zones)]));
                    next += 1;
                }
                Change::Leave(at) if len > 1 => drop(nodes.remove(pick(at, len))),
                Change::Close(at) if len > 0 => nodes[pick(at, len)].is_open = false,
                Change::Open(at) if len > 0 => nodes[pick(at, len)].is_open = true,
                Change::Replicas(count) => replicas = count,
                Change::Leave(_) | Change::Close(_) | Change::Open(_) => {}
            }
            let after = placement(&nodes, count, replicas, &placed);
            assert_distinct(&after);
            let each = usize::from(replicas).min(nodes.len());
            prop_assert!(after.iter().all(|set| set.0.len() == each));
            assert_zones_even(&after, &nodes);
            if nodes.iter().all(|c| c.is_open) {
                if zones == 1 { assert_balanced(&after, &nodes, count, replicas); }
                assert_fair(&after, &nodes, count, replicas);
            } else if zones == 1 && nodes.iter().filter(|c| c.is_open).count() >= each
                && placed.iter().all(|set| set.0.len() <= each)
            {
                for closed in nodes.iter().filter(|c| !c.is_open) {
                    prop_assert_eq!(held(&after, closed.node), held(&placed, closed.node));
                }
            }
            prop_assert!(placement(&nodes, count, replicas, &after) == after);
            let mut shuffled = nodes.clone();
            shuffled.reverse();
            prop_assert!(placement(&shuffled, count, replicas, &placed) == after);
            placed = after;
        }
    }
}

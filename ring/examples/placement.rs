//! Prints the tables of `docs/internals/placement.md`: how evenly placement spreads copies, how many replica sets
//! it uses, and how many copies move on a join, a leave or a regrouping.
//!
//! `cargo run -p broky-ring --example placement`

#![expect(clippy::print_stdout, reason = "an example writes to its terminal")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use broky_proto::id::{NodeId, VBucketCount};
use broky_ring::member::Zone;
use broky_ring::placement::{Candidate, Placement, Share, placement, plan};
use broky_ring::ring::{TokenRing, range_start};

const REPLICAS: u8 = 3;

fn candidates(nodes: u32, zones: u32) -> Vec<Candidate> {
    let zone = |node: u32| Zone(if zones == 0 { String::new() } else { format!("z{}", node % zones) });
    (1..=nodes).map(|node| Candidate { node: NodeId(node), zone: zone(node), is_open: true }).collect()
}

/// The number of copies and of leaders at each node.
fn loads(placements: &[Placement], nodes: &[Candidate]) -> (Vec<u64>, Vec<u64>) {
    let mut copies = vec![0; nodes.len() + 2];
    let mut leads = copies.clone();
    for set in placements {
        for (rank, node) in set.0.iter().enumerate() {
            let seat = usize::try_from(node.0).unwrap_or_default();
            if let (Some(copies), Some(leads)) = (copies.get_mut(seat), leads.get_mut(seat)) {
                *copies += 1;
                *leads += u64::from(rank == 0);
            }
        }
    }
    let seats = |loads: &[u64]| {
        let load = |c: &Candidate| usize::try_from(c.node.0).ok().and_then(|seat| loads.get(seat).copied());
        nodes.iter().filter_map(load).collect()
    };
    (seats(&copies), seats(&leads))
}

/// The lowest and the highest load, and by how many percent the highest exceeds the mean: `min..max (+x.y %)`.
fn spread(loads: &[u64]) -> String {
    let (min, max) = (loads.iter().min().copied().unwrap_or(0), loads.iter().max().copied().unwrap_or(0));
    let total: u64 = loads.iter().sum();
    let nodes = u64::try_from(loads.len()).unwrap_or(1).max(1);
    let over = (max * nodes * 1000).checked_div(total).unwrap_or(1000).saturating_sub(1000);
    format!("{min}..{max} (+{}.{} %)", over / 10, over % 10)
}

/// The number of copies and leaders that move between two placements.
fn moved(before: &[Placement], after: &[Placement]) -> (u64, u64) {
    plan(before, after).iter().fold((0, 0), |(copies, leads), step| {
        (copies + u64::try_from(step.adds.len()).unwrap_or(0), leads + u64::from(step.leader.is_some()))
    })
}

/// Two columns: the number of distinct node sets, and the follower sets per leader as `mean (max)`.
fn sets(placements: &[Placement]) -> String {
    let mut by_leader: BTreeMap<Option<NodeId>, BTreeSet<BTreeSet<NodeId>>> = BTreeMap::new();
    for set in placements {
        by_leader.entry(set.leader()).or_default().insert(set.0.iter().copied().collect());
    }
    let distinct: BTreeSet<_> = by_leader.values().flatten().collect();
    let tenths = by_leader.values().map(BTreeSet::len).sum::<usize>() * 10 / by_leader.len();
    let max = by_leader.values().map(BTreeSet::len).max().unwrap_or(0);
    format!("{} | {}.{} ({max})", distinct.len(), tenths / 10, tenths % 10)
}

/// A scattered placement: consistent hashing with bounded loads as in the paper, without a previous placement. It takes
/// the first nodes clockwise from the vbucket that are less than 5 % above the mean.
fn memoryless(nodes: &[Candidate], vbuckets: VBucketCount, replicas: u8) -> Vec<Placement> {
    let replicas = usize::from(replicas).min(nodes.len());
    let total = vbuckets.len() * replicas;
    let number = |len: usize| u64::try_from(len).unwrap_or(u64::MAX);
    let most = Share::new(number(total), number(nodes.len())).most();
    let ring = TokenRing::new(nodes.iter().map(|candidate| candidate.node));
    let mut loads: BTreeMap<NodeId, u64> = BTreeMap::new();
    let mut place = |vbucket| {
        let mut set = Vec::new();
        for node in ring.walk(range_start(vbucket, vbuckets)) {
            if set.len() == replicas {
                break;
            }
            let load = loads.entry(node).or_default();
            if !set.contains(&node) && *load < most {
                *load += 1;
                set.push(node);
            }
        }
        Placement(set)
    };
    vbuckets.iter().map(&mut place).collect()
}

fn ratio(moved: u64, ideal: u64) -> String {
    let hundredths = (moved * 100).checked_div(ideal).unwrap_or(100);
    format!("{moved}/{ideal} = {}.{:02}", hundredths / 100, hundredths % 100)
}

/// The copies and leaders that move between two placements, against the share of one of `nodes` nodes.
fn moves(before: &[Placement], after: &[Placement], nodes: u32) -> String {
    let vbuckets = u64::try_from(before.len()).unwrap_or(0);
    let (copies, leads) = moved(before, after);
    let ideal = |each: u8| vbuckets * u64::from(each) / u64::from(nodes);
    format!("{} | {}", ratio(copies, ideal(REPLICAS)), ratio(leads, ideal(1)))
}

/// Computes a placement, and measures the time.
#[expect(clippy::disallowed_methods, reason = "an example may look at the clock")]
fn timed(nodes: &[Candidate], vbuckets: VBucketCount, previous: &[Placement]) -> (Vec<Placement>, String) {
    let start = Instant::now();
    let placed = placement(nodes, vbuckets, REPLICAS, previous);
    (placed, format!("{} ms", start.elapsed().as_micros().div_ceil(1000)))
}

/// One row: a cluster that has grown from `first` nodes, one node at a time. Then one node joins or leaves.
fn row(first: u32, nodes: u32, zones: u32, vbuckets: VBucketCount) {
    let (mut placed, mut took) = (Vec::new(), String::new());
    for count in first..=nodes {
        (placed, took) = timed(&candidates(count, zones), vbuckets, &placed);
    }
    let before = candidates(nodes, zones);
    let (_, took_unchanged) = timed(&before, vbuckets, &placed);
    let joined = placement(&candidates(nodes + 1, zones), vbuckets, REPLICAS, &placed);
    let rest: Vec<_> = before.iter().skip(1).cloned().collect();
    let left = placement(&rest, vbuckets, REPLICAS, &placed);
    let (copy_loads, lead_loads) = loads(&placed, &before);
    println!(
        "| {} | {} | {} | {} | {} | {} | {} | {} | {took} / {took_unchanged} |",
        if first == nodes { nodes.to_string() } else { format!("{first} to {nodes}") },
        if zones == 0 { "none".to_owned() } else { zones.to_string() },
        vbuckets.get(),
        sets(&placed),
        spread(&copy_loads),
        spread(&lead_loads),
        moves(&placed, &joined, nodes + 1),
        if nodes <= 3 { "|".to_owned() } else { moves(&placed, &left, nodes) },
    );
}

/// One row: the regrouping of a scattered placement.
fn regroup_row(nodes: u32, vbuckets: VBucketCount) {
    let all = candidates(nodes, 0);
    let before = memoryless(&all, vbuckets, REPLICAS);
    let (after, took) = timed(&all, vbuckets, &before);
    let percent = moved(&before, &after).0 * 100 / (u64::from(vbuckets.get()) * u64::from(REPLICAS));
    println!("| {nodes} | {} | {} | {} | {percent} % | {took} |", vbuckets.get(), sets(&before), sets(&after));
}

fn main() {
    let count = |count| VBucketCount::new(count).unwrap_or(VBucketCount::DEFAULT);
    println!(
        "| nodes | zones | vbuckets | sets | sets per leader | copies per node | leaders per node | join: copies | \
         join: leaders | leave: copies | leave: leaders | time: changed / unchanged |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|---|");
    for (first, nodes, zones, vbuckets) in [
        (3, 3, 0, 1024),
        (5, 5, 0, 1024),
        (1, 5, 0, 1024),
        (7, 7, 0, 1024),
        (1, 7, 0, 1024),
        (10, 10, 0, 1024),
        (1, 10, 0, 1024),
        (10, 10, 3, 1024),
        (3, 10, 3, 1024),
        (10, 10, 4, 1024),
        (3, 10, 4, 1024),
        (100, 100, 0, 1024),
        (3, 100, 0, 1024),
        (1000, 1000, 0, 1024),
        (1000, 1000, 0, 16_384),
        (1000, 1000, 10, 16_384),
    ] {
        row(first, nodes, zones, count(vbuckets));
    }
    println!("\n| nodes | vbuckets | sets before | per leader | sets after | per leader | copies moved | time |");
    println!("|---|---|---|---|---|---|---|---|");
    for (nodes, vbuckets) in [(5, 1024), (7, 1024), (10, 1024), (100, 1024), (1000, 16_384)] {
        regroup_row(nodes, count(vbuckets));
    }
}

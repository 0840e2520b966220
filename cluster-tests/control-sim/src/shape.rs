//! The settings of one run. Most runs are small, and have only a few kinds of accidents.

use std::time::Duration;

use broky_control::DEAD_AFTER;
use broky_ring::member::Copies;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::accidents::Accident;
use crate::clocks::WallClocks;

/// The addresses in `--join`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Joins {
    /// Those of all nodes.
    All,
    /// That of the first node, also at that node.
    Hub,
}

#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) nodes: usize,
    pub(crate) expect: usize,
    pub(crate) vbuckets: u32,
    pub(crate) copies: Copies,
    pub(crate) joins: Joins,
    pub(crate) has_folders: bool,
    /// Each deployment has a `--cluster`.
    pub(crate) has_names: bool,
    /// Nodes publish host names, and each process gets a new IP address, as on Kubernetes.
    pub(crate) has_pods: bool,
    pub(crate) clocks: WallClocks,
    pub(crate) delay_max: Duration,
    pub(crate) dead_after: Duration,
    pub(crate) accidents: Vec<Accident>,
}

impl Shape {
    /// A cluster with default settings, and without random accidents.
    pub(crate) fn plain(nodes: usize) -> Self {
        Self {
            nodes,
            expect: nodes,
            vbuckets: 2,
            copies: Copies::DEFAULT,
            joins: Joins::All,
            has_folders: false,
            has_names: false,
            has_pods: false,
            clocks: WallClocks::Right,
            delay_max: Duration::from_millis(3),
            dead_after: DEAD_AFTER,
            accidents: Vec::new(),
        }
    }

    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let nodes = *[2, 3, 3, 3, 3, 4, 5, 5].choose(&mut rng).unwrap();
        let has_pods = rng.random_ratio(1, 6);
        let kinds = rng.random_range(1..=4);
        let mut accidents: Vec<Accident> = (0..kinds).map(|_| *Accident::ALL.choose(&mut rng).unwrap()).collect();
        accidents.retain(|accident| !has_pods || !accident.needs_machines());
        accidents.extend([Accident::LoseMajority; 2]);
        // Only with a single copy does a node keep its places in the ISRs while it is on the other side of a split.
        let has_single_copies = accidents.contains(&Accident::ChangeOfSides) && rng.random_ratio(3, 4);
        let one_wrong = WallClocks::OneWrong(rng.random_range(0..nodes));
        Self {
            nodes,
            expect: if rng.random_ratio(1, 5) { nodes / 2 + 1 } else { nodes },
            vbuckets: if nodes > 3 { 2 } else { 1 },
            copies: if has_single_copies { Copies::of(1) } else { Copies::DEFAULT },
            joins: if rng.random_ratio(1, 8) { Joins::Hub } else { Joins::All },
            has_folders: accidents.iter().any(|accident| accident.needs_folders()) || rng.random_ratio(1, 4),
            has_names: rng.random(),
            has_pods,
            clocks: *[WallClocks::Right, one_wrong, one_wrong, WallClocks::AllWrong].choose(&mut rng).unwrap(),
            delay_max: Duration::from_millis(*[0, 3, 3, 20].choose(&mut rng).unwrap()),
            dead_after: DEAD_AFTER,
            accidents,
        }
    }
}

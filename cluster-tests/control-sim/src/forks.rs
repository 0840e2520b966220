//! Decides which forks the accidents of a run have earned.
//!
//! The design allows a second cluster, or a second generation, only when one of its assumptions is broken. So each founding is
//! judged at its own moment, by facts that only the simulation knows. Two generations may serve side by side only if an
//! excused founding separates them. All other pairs of the same run stay under [`Rule::OneCluster`](crate::Rule::OneCluster).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_ring::generation::GenerationId;

use crate::journal::Line;
use crate::process::Process;
use crate::world::{Seat, World};

/// The founder of a new cluster waits this long for a silent address.
const SILENT_SURVIVOR: Duration = Duration::from_secs(30);

/// A generation, by the name that the status shows.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Generation(pub(crate) String);

#[derive(Default)]
pub(crate) struct Forks {
    foundings: BTreeMap<Generation, Founding>,
    /// The generations whose survivors were misled: by a false `broky gone`, or by a directory that went back.
    misled: BTreeSet<Generation>,
}

struct Founding {
    id: GenerationId,
    /// `None` for a new cluster.
    parent: Option<Generation>,
    time: Duration,
    is_excused: bool,
}

impl From<GenerationId> for Generation {
    fn from(id: GenerationId) -> Self {
        Self(id.to_string()[..8].to_owned())
    }
}

impl Forks {
    /// Excuses the successors of this generation.
    pub(crate) fn note_misled(&mut self, generation: GenerationId) {
        self.misled.insert(generation.into());
    }

    /// Whether the two generations may both serve.
    pub(crate) fn allows(&self, one: &Generation, other: &Generation) -> bool {
        let ones = self.descent(one);
        let others = self.descent(other);
        let roots = [&ones, &others].map(|descent| *descent.last().unwrap());
        if roots[0].id != roots[1].id {
            // Only the later of two clusters could have found the other one.
            return roots.iter().max_by_key(|root| (root.time, root.is_excused)).unwrap().is_excused;
        }
        let is_common =
            |it: &Founding| [&ones, &others].iter().all(|descent| descent.iter().any(|own| own.id == it.id));
        ones.iter().chain(&others).any(|founding| founding.is_excused && !is_common(founding))
    }

    /// The foundings of a generation and of its ancestors, the newest first.
    fn descent(&self, generation: &Generation) -> Vec<&Founding> {
        let parent = |founding: &&Founding| founding.parent.as_ref().map(|parent| &self.foundings[parent]);
        std::iter::successors(Some(&self.foundings[generation]), parent).collect()
    }
}

impl World {
    /// Judges the founding that this log line reports.
    pub(crate) fn note_founding(&mut self, line: &Line) {
        let seat = &self.seats[self.speaker_of(line).unwrap()];
        let founder = seat.process.as_ref().unwrap();
        let id = GenerationId(u128::from_str_radix(line.field("group"), 16).unwrap().to_be_bytes());
        // A founder that is the only voter may have the new generation's map already.
        let map = founder.map();
        let ancestors = self.ledger.forks.foundings.values().filter(|it| map.ancestry().contains(it.id));
        let parent = ancestors.max_by_key(|it| it.time).map(|it| Generation::from(it.id));
        let is_in_use = |it: &&Seat| it.deployment == seat.deployment && (!it.is_retired || it.process.is_some());
        let seats: Vec<&Seat> = self.seats.iter().filter(is_in_use).collect();
        let excuse = match &parent {
            Some(parent) if self.ledger.forks.misled.contains(parent) => Some("a survivor was misled"),
            Some(_) => excuse_for_generation(founder, &seats),
            None => self.excuse_for_cluster(founder, &seats, line.field("voters").parse().unwrap()),
        };
        let founding = Founding { id, parent, time: self.now(), is_excused: excuse.is_some() };
        self.ledger.forks.foundings.insert(id.into(), founding);
        let verdict = format!("a founding may fork: {}", excuse.unwrap_or("no"));
        self.say(&verdict);
        self.reach(verdict);
    }

    /// A new cluster may overlook an earlier one only if `--expect` is met without some node.
    fn excuse_for_cluster(&self, founder: &Process, seats: &[&Seat], voters: usize) -> Option<&'static str> {
        let has_refused = |seat: &&Seat| {
            seat.cluster().is_some() && seat.process.as_ref().is_none_or(|process| process.started >= founder.started)
        };
        let has_firewall = self.network.latest_firewall().is_some_and(|time| time >= founder.started);
        if voters >= seats.len() {
            None
        } else if 2 * voters <= seats.len() {
            Some("--expect is no majority")
        } else if seats.iter().any(|seat| !founder.join.contains(&seat.config.addresses.peer)) {
            Some("--join lacks a node")
        } else if has_firewall || seats.iter().any(has_refused) {
            Some("a survivor refuses connections")
        } else {
            (self.now() >= founder.started + SILENT_SURVIVOR).then_some("a survivor may have been silent for too long")
        }
    }
}

/// A founder cannot await a node that has joined, or changed its address, while the founder was away.
fn excuse_for_generation(founder: &Process, seats: &[&Seat]) -> Option<&'static str> {
    let map = founder.map();
    let is_hidden = |seat: &&Seat| {
        seat.cluster() == Some(map.cluster())
            && seat.machine != founder.machine
            && map.nodes().all(|(_, node)| node.addresses.peer != seat.config.addresses.peer)
    };
    seats.iter().any(is_hidden).then_some("the founder's map lacks a node")
}

//! Derives the endless sequence of faults from a seed.
//!
//! Kinds and nodes each come in shuffled rounds, so a short run meets all of them. The numbers come from SHA-256,
//! because a library's generator may change between versions and machines.

use std::fmt;
use std::time::Duration;

pub(super) use broky_flags::chaos::Kind;
use ring::digest::{SHA256, digest};

/// The calm before a fault lasts between once and twice this time.
const CALM_MS: u32 = 500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Fault {
    pub kind: Kind,
    /// The index of the node.
    pub node: usize,
    /// The time without a fault before this one.
    pub calm: Duration,
}

#[derive(Clone)]
pub(super) struct Plan {
    pub seed: u64,
    /// Sorted, distinct, and not empty.
    pub kinds: Vec<Kind>,
    pub nodes: usize,
    /// The least duration of a kill, pause or cut.
    pub hold: Duration,
}

impl Plan {
    /// The faults that come one at a time. Empty when all kinds hit calls.
    pub(super) fn faults(&self) -> impl Iterator<Item = Fault> {
        let timed: Vec<_> = self.kinds.iter().copied().filter(|kind| !kind.hits_calls()).collect();
        let rounds = self.rounds("kind", timed).take_while(|round| !round.is_empty());
        let kinds = rounds.enumerate().flat_map(|(number, mut round)| {
            let is_alone = round.len() == 1;
            round.retain(|kind| *kind != Kind::Block || number == 0 || is_alone);
            // A short run meets one failure of a node, and then the faults that expose the most programs. A hang is the
            // last of these, because a program that still waits would miss the others.
            let first = round.iter().copied().find(|kind| !kind.is_aimed());
            round.sort_by_key(|kind| (Some(*kind) != first, !kind.is_aimed(), *kind == Kind::Hang));
            round
        });
        let nodes = self.rounds("node", (0..self.nodes).collect()).flatten();
        kinds.zip(nodes).enumerate().map(|(at, (kind, node))| {
            let calm_ms = CALM_MS + self.draw(format_args!("calm {at}")) % CALM_MS;
            Fault { kind, node, calm: Duration::from_millis(calm_ms.into()) }
        })
    }

    /// Whether faults follow the command to the nodes that it uses. Otherwise the seed alone decides.
    pub(super) fn aims(&self) -> bool {
        self.kinds.iter().any(|kind| kind.is_aimed())
    }

    /// The flags that repeat this plan.
    pub(super) fn flags(&self) -> String {
        let kinds: Vec<_> = self.kinds.iter().map(Kind::to_string).collect();
        let hold = humantime::format_duration(self.hold).to_string().replace(' ', "");
        format!("--seed {} --nodes {} --faults {} --hold {hold}", self.seed, self.nodes, kinds.join(","))
    }

    fn rounds<T: Clone + fmt::Display>(&self, purpose: &str, mut items: Vec<T>) -> impl Iterator<Item = Vec<T>> {
        (0..u64::MAX).map(move |round| {
            items.sort_by_key(|item| self.draw(format_args!("{purpose} {round} {item}")));
            items.clone()
        })
    }

    pub(super) fn draw(&self, purpose: fmt::Arguments<'_>) -> u32 {
        let hash = digest(&SHA256, format!("{} {purpose}", self.seed).as_bytes());
        hash.as_ref().iter().take(4).fold(0, |number, byte| number << 8 | u32::from(*byte))
    }
}

//! The simulated network between nodes, clients and the control plane. Each direction of a link has its own delay, and
//! a network partition (*cut*) can block it.
//!
//! Connections behave like TCP: within one connection, frames are neither lost, duplicated nor reordered. A lost packet
//! only adds delay. On a blocked link, frames wait until the partition ends, or until one side closes the connection
//! after a timeout.
//!
//! A *narrow* link has a rate. Each of its connections has a queue, and those with queued bytes share the rate equally.
//!
//! Duplicates and reordering come from higher layers. Clients repeat requests on another connection. Messages to and
//! from the control plane can be lost or arrive twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::time::Timestamp;

use super::blocks::{Block, Passage, Scope};
use super::options::Options;
use super::rng::Rng;
use super::streams::StreamId;

/// A party of the simulation: a sender and receiver of frames.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Place {
    /// A node, by its index.
    Node(usize),
    /// A client, by its number.
    Client(usize),
    /// The leader of the raft group.
    Control,
}

impl Place {
    pub(super) fn code(self) -> u64 {
        match self {
            Self::Node(at) => at as u64,
            Self::Client(at) => 1_000 + at as u64,
            Self::Control => 999,
        }
    }
}

/// TCP's first retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// The state of all links.
pub(super) struct Network {
    rng: Rng,
    min: Duration,
    mean: Duration,
    stalls_per_mille: u64,
    cut: BTreeSet<(Place, Place)>,
    pub(super) blocks: Vec<Block>,
    /// The machines without power. No frame reaches or leaves them.
    pub(super) powerless: BTreeSet<Place>,
    /// The links that a fault slows down, each with its largest additional delay.
    clogged: BTreeMap<(Place, Place), Duration>,
    pub(super) bytes_per_ms: u64,
    narrow_nodes: u64,
    /// The number of parts of large frames that have crossed narrow links.
    pub(super) parts: u64,
    /// For each narrow link: when the queue of each connection is empty.
    queues: BTreeMap<(Place, Place), BTreeMap<StreamId, Timestamp>>,
}

impl Network {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::stream(options.seed, "network"),
            min: Duration::from_micros(options.delay_min_us),
            mean: Duration::from_micros(options.delay_mean_us),
            stalls_per_mille: options.stalls_per_mille,
            cut: BTreeSet::new(),
            blocks: Vec::new(),
            powerless: BTreeSet::new(),
            clogged: BTreeMap::new(),
            bytes_per_ms: options.link_bytes_per_ms,
            narrow_nodes: options.narrow_nodes,
            parts: 0,
            queues: BTreeMap::new(),
        }
    }

    /// The delay of an item that is sent now from one party to another.
    pub(super) fn delay(&mut self, from: Place, to: Place) -> Duration {
        let mut delay = self.min + self.rng.around(self.mean - self.min.min(self.mean));
        if self.rng.chance(self.stalls_per_mille) {
            delay += RETRANSMISSION * (1 << self.rng.below(4));
        }
        match self.clogged.get(&(from, to)) {
            Some(longer) => delay + self.rng.within(Duration::ZERO, *longer),
            None => delay,
        }
    }

    /// Whether the link from one party to another has a rate.
    pub(super) fn is_narrow(&self, way: (Place, Place)) -> bool {
        let (Place::Node(from), Place::Node(to)) = way else { return false };
        self.bytes_per_ms > 0 && (from.min(to) as u64) < self.narrow_nodes
    }

    /// Adds bytes to the queue of a connection on a narrow link. Returns when the last of them leaves.
    pub(super) fn enqueue(&mut self, now: Timestamp, way: (Place, Place), id: StreamId, bytes: usize) -> Timestamp {
        let queues = self.queues.entry(way).or_default();
        queues.retain(|_, empty_at| *empty_at > now);
        let begins = queues.remove(&id).unwrap_or(now);
        let sharing = 1 + queues.values().filter(|empty_at| **empty_at > begins).count();
        let leaves = begins.plus(Duration::from_micros((bytes * sharing) as u64 * 1_000 / self.bytes_per_ms));
        queues.insert(id, leaves);
        leaves
    }

    /// Whether frames pass from one party to another.
    pub(super) fn passes(&self, from: Place, to: Place) -> bool {
        !self.cut.contains(&(from, to)) && !self.powerless.contains(&from) && !self.powerless.contains(&to)
    }

    /// Whether frames pass in both directions.
    pub(super) fn connects(&self, one: Place, other: Place) -> bool {
        self.passes(one, other) && self.passes(other, one)
    }

    /// The items that the blocks let through on a connection of this kind. `way` leads from its dialler to its listener.
    pub(super) fn passage(&self, way: (Place, Place), kind: Scope) -> Passage {
        let blocks = self.blocks.iter().filter(|block| block.concerns(way, kind));
        blocks
            .map(|block| if block.passes_small { Passage::Small } else { Passage::Nothing })
            .min()
            .unwrap_or(Passage::All)
    }

    pub(super) fn cut(&mut self, from: Place, to: Place) {
        self.cut.insert((from, to));
    }

    pub(super) fn mend(&mut self, from: Place, to: Place) {
        self.cut.remove(&(from, to));
    }

    pub(super) fn clog(&mut self, from: Place, to: Place, longer: Duration) {
        self.clogged.insert((from, to), longer);
    }

    pub(super) fn unclog(&mut self, from: Place, to: Place) {
        self.clogged.remove(&(from, to));
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.blocks.clear();
        self.clogged.clear();
        self.stalls_per_mille = 0;
        self.bytes_per_ms = 0;
    }
}

/// A node's clock. The clock is fast by `ppm` microseconds a second, or slow if `ppm` is negative. It never goes back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    pub(super) ppm: i64,
    pub(super) origin: Timestamp,
}

impl Clock {
    /// The time that this clock shows when the simulated time is `now`.
    pub(super) fn shows(self, now: Timestamp) -> Timestamp {
        let passed = i128::try_from(now.since(self.origin).as_nanos()).unwrap();
        let shown = passed + passed * i128::from(self.ppm) / 1_000_000;
        Timestamp(self.origin.0 + u64::try_from(shown).unwrap_or_default())
    }

    /// The simulated time that passes while this clock advances by `wait`.
    pub(super) fn takes(self, wait: Duration) -> Duration {
        let nanos = i128::try_from(wait.as_nanos()).unwrap_or(i128::MAX) * 1_000_000 / i128::from(1_000_000 + self.ppm);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or_default())
    }
}

//! A deterministic simulator: a whole cluster, its clients, its network and all faults, in virtual time.
//!
//! The simulator runs the real shards, routers, producers and cluster state, and their frames pass through the real codecs.
//! It leaves out sockets and raft itself ([`metadata`], [`raft`]). The seed decides the order in which a node's workers run
//! ([`inbox`]).
//!
//! The same seed always gives the same run, so a seed is enough to repeat a failure. All randomness comes from the
//! seed. Each part, such as the network or the faults, has its own random number generator.
//!
//! A run has two phases. In the first phase, faults occur, and the simulator checks its invariants (the *rules*,
//! [`checks`]) after every event. In the second phase, there are no faults, and the cluster must finish all work within
//! a time limit. Only the second phase can detect a stuck cluster. In the first phase, the next restart or reconnect
//! can hide that the cluster was stuck.
//!
//! A run can record the history of its clients, nodes, processes and faults ([`record`]). Then [`crate::check`] judges
//! the run from these records alone. With [`How::is_ruled`] off, a run continues after a broken rule, so that the
//! checker gets a complete history.
//!
//! The ideas come from FoundationDB's simulation and from TigerBeetle's VOPR.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "what cannot be so ends the run, and is a finding")]

mod accidents;
mod blocks;
#[cfg(test)]
mod cases;
mod census;
mod checks;
mod clocks;
mod control;
mod crew;
mod desk;
mod faults;
mod flood;
mod frames;
mod glue;
mod groups;
mod hoard;
mod inbox;
mod links;
mod message;
mod metadata;
mod mqtt;
mod network;
mod node;
mod options;
mod paths;
mod producer;
mod raft;
mod reader;
mod record;
mod records;
mod refound;
mod requests;
mod rng;
mod runtime;
mod saved;
mod schedule;
mod shop;
mod sickness;
mod small;
mod streams;
mod tally;
mod teams;
mod trace;
mod worker;
mod world;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

pub use self::accidents::Accident;
pub use self::census::{Census, census};
pub use self::checks::{Coverage, GroupCoverage, Situations};
pub use self::crew::CrewCoverage;
pub use self::desk::DeskCoverage;
pub use self::hoard::HoardCoverage;
pub use self::options::Options;
pub use self::record::{judge, write};
pub use self::rng::Rng;
pub use self::teams::TeamCoverage;
pub use self::world::Failure;
use self::world::World;
use crate::history::Record;
pub use crate::mqtt::MqttCoverage;

/// The time limit for a new cluster to elect leaders and place all copies.
const PLACED: Duration = Duration::from_secs(30);
/// After the faults, a run fails if clients make no progress for this time.
const REST: Duration = Duration::from_secs(60);
/// After the faults, the simulator waits at most `REST_MAX` times `REST` for the clients to finish. The limit is high,
/// because readers can be far behind.
const REST_MAX: u32 = 60;
/// Number of events that the report of a failed run describes: the last events before the failure.
const KEPT: usize = 400;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The options of the run.
    pub options: Options,
    /// A hash over all events, in order.
    pub hash: u64,
    /// The number of events.
    pub events: u64,
    /// The virtual time that passed.
    pub passed: Duration,
    /// The time from the end of the faults until the run was at rest. At rest, every push has an outcome, and every
    /// reader has read everything.
    pub rest: Duration,
    /// Counts of pushes, deliveries, faults and other events.
    pub coverage: Coverage,
    /// The broken rule, if there is one.
    pub failure: Option<Failure>,
    /// The last events of a failed run, as text.
    pub last: Vec<String>,
    /// The history of the run. Empty if it was not recorded.
    pub history: Vec<Record<'static>>,
}

/// Settings for the output of a run. These settings do not change the events of the run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct How {
    /// Number of events that the report describes as text: the last events of the run.
    pub words: usize,
    /// Whether to record a history.
    pub is_recorded: bool,
    /// Whether a broken rule ends the run. If not, the run continues, so that its history is complete. A failed
    /// assertion in the broker always ends the run.
    pub is_ruled: bool,
}

impl Default for How {
    fn default() -> Self {
        Self { words: 0, is_recorded: false, is_ruled: true }
    }
}

/// Runs a simulation. If the run fails, repeats it to get its last events as text.
#[must_use]
pub fn run(options: &Options, how: How) -> Report {
    let report = run_once(options, how);
    let is_told = how.words > 0 || report.failure.is_none();
    if is_told { report } else { run_once(options, How { words: KEPT, ..how }) }
}

/// Runs a simulation once.
#[must_use]
pub fn run_once(options: &Options, how: How) -> Report {
    run_script(options, how, |world| world.run_until(world.now().plus(options.faults_for())))
}

/// Runs a simulation whose first phase is `script`.
fn run_script(options: &Options, how: How, script: impl FnOnce(&mut World)) -> Report {
    SEED.set(Some(options.seed));
    let mut world = World::new(options, how);
    let begin = world.now();
    // A failed assertion in a shard counts as a broken rule.
    let rest = catch_unwind(AssertUnwindSafe(|| world.live(script))).unwrap_or_else(|panic| {
        let words = panic.downcast_ref::<String>().cloned();
        let words = words.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default();
        world.fail("assertions", words);
        Duration::ZERO
    });
    SEED.set(None);
    let (hash, events, coverage) = (world.output.trace.hash(), world.output.trace.events(), world.checks.coverage);
    let (passed, last) = (world.now().since(begin), world.output.trace.take_last());
    let history = world.take_history();
    Report {
        options: options.clone(),
        hash,
        events,
        passed,
        rest,
        coverage,
        failure: world.output.failure.take(),
        last,
        history,
    }
}

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// The seed of the current run on this thread. A panic hook prints the seed when a panic ends the process.
#[must_use]
pub fn current_seed() -> Option<u64> {
    SEED.get()
}

impl World {
    /// Runs all phases. Returns the time from the end of the faults until no client or node had work left.
    fn live(&mut self, script: impl FnOnce(&mut Self)) -> Duration {
        let is_placed = self.place_copies();
        if !is_placed && self.output.failure.is_none() {
            let unrest = self.unrest_of_nodes().unwrap_or_default();
            self.fail("progress", format!("the cluster does not come to be: {unrest}"));
        }
        if self.options.lasting_blocks > 0 && self.output.failure.is_none() {
            self.block_for_long();
        }
        self.begin_faults();
        self.step_fleet();
        script(self);
        let healed = self.now();
        if self.output.failure.is_none() {
            self.heal();
            self.come_to_rest();
        }
        self.now().since(healed)
    }

    /// Waits until all copies are in sync. Producers wait only for in-sync followers, so their load can exceed the narrow link
    /// of a new follower for ever. That follower must get in sync once its link is wide.
    fn place_copies(&mut self) -> bool {
        let wait = |world: &mut Self| world.run_while(PLACED, |world| world.unrest_of_nodes().is_some());
        if wait(self) {
            return true;
        }
        let rate = std::mem::take(&mut self.network.bytes_per_ms);
        let is_placed = rate > 0 && wait(self);
        self.network.bytes_per_ms = rate;
        is_placed
    }

    /// Waits until no client or node has work left. Then a final reader reads the whole log from the beginning.
    fn come_to_rest(&mut self) {
        self.rest("");
        if self.output.failure.is_some() {
            return;
        }
        self.add_final_reader();
        self.rest("the last reader: ");
        if self.output.failure.is_none() {
            self.look_at_the_end();
            self.record_end();
        }
    }

    /// Waits until no client or node has work left. The run fails if clients make no progress for the time `REST`.
    fn rest(&mut self, what: &str) {
        for _ in 0..REST_MAX {
            let before = self.progress();
            if self.run_while(REST, |world| world.unrest().is_some()) || self.output.failure.is_some() {
                return;
            }
            if self.progress() == before {
                break;
            }
        }
        let (rule, unrest) = self.unrest().unwrap_or(("progress", String::new()));
        self.fail(rule, format!("{what}nothing moves for {REST:?} without faults: {unrest}"));
    }

    /// The number of acknowledged messages, the number of messages that readers received or missed, and the number of
    /// messages that members of groups processed. If no number grows, clients make no progress. The last number grows
    /// while a follower catches up on a narrow link, which can take minutes.
    fn progress(&self) -> (u64, u64, u64, u64) {
        let read = self.readers.iter().map(|reader| reader.received + reader.missed).sum::<u64>();
        let read = read + self.checks.coverage.mqtt.received();
        let processed = self.checks.coverage.groups.processed + self.checks.coverage.taken + self.desk.begun;
        let processed = processed + self.crew.rules.progress();
        (self.checks.coverage.acked, read, processed, self.network.parts)
    }
}

//! The chaos harness: it injects faults into a cluster of real processes under load, and judges the recorded history.
//!
//! A run has these steps:
//!
//! 1. Start a cluster of `broky serve` processes. Every link passes through the fault proxy ([`crate::proxy`]), except
//!    in scenarios that measure interruptions and break no link ([`ClusterSetup::is_direct`]).
//! 2. Start producers that push unique messages. Start subscribers: some read all messages, some read a part, and some
//!    read slowly. In some scenarios, members of a consumer group share the messages.
//! 3. Run the scenario's faults.
//! 4. End all faults, and wait until every vbucket has a leader and all its copies in sync.
//! 5. Wait until the consumer group has settled all messages. At every node, read the whole log from the oldest message
//!    on.
//!
//! Clients, supervisor and scenario record their actions and results ([`crate::history`]). Each node records the
//! decisions of the control log ([`broky_node::AuditRecord`]). The checker ([`crate::check`]) judges these records. A
//! scenario may add its own rules.
//!
//! **To add a scenario**, write a file in [`scenarios`] with a [`Scenario`] in it, and add it to [`SCENARIOS`].
//! [`Arena`] has a method for each kind of fault. The method injects the fault and records it in the history. A run in
//! which a planned fault never happened is invalid.
//!
//! Some scenarios also run on the containers of `docker-compose.yml` ([`FOR_CONTAINERS`]), on Docker's own network.
//! These scenarios only kill a node, pause it, or cut it off from all others. The load, the records and the rules are
//! the same as with processes.

mod arena;
mod audits;
mod cores;
mod crowd;
mod disk;
mod members;
mod nemesis;
mod network;
mod outcome;
pub mod scenarios;
mod setup;
mod subscriber;
mod tolerance;
mod verdict;
mod workload;

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

pub use self::arena::Arena;
pub use self::disk::Damage;
pub use self::outcome::Outcome;
pub use self::scenarios::{FOR_CONTAINERS, SCENARIOS, VARIANTS};
pub use self::setup::{ClusterSetup, GroupSetup, Load, Setup, Subscribers};
pub use self::tolerance::Tolerance;
pub use self::verdict::{Verdict, Violations};
use crate::check::Report;
use crate::error::HarnessError;
use crate::launch::supervisor::{Host, Machine};

/// The future that runs a scenario's faults.
pub type Running<'a> = Pin<Box<dyn Future<Output = Result<(), HarnessError>> + 'a>>;

/// A chaos scenario: the cluster that the scenario needs, its faults, and its rules.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Name on the command line and in reports.
    pub name: &'static str,
    /// One-line description: the faults, and the scenario's own rules.
    pub about: &'static str,
    /// Changes the default options of the run, such as the number of nodes and the load.
    pub setup: fn(&mut Setup),
    /// Injects faults until [`Arena::goes_on`] returns `false`.
    pub run: for<'a> fn(&'a mut Arena) -> Running<'a>,
}

/// Options from the command line. They are the same for all scenarios of one program run.
#[derive(Clone, Debug)]
pub struct Conditions {
    /// How nodes run: as processes or as containers.
    pub host: Host,
    /// Folder for logs, data and histories.
    pub directory: PathBuf,
    /// Numbers of worker threads. The nodes take them in turn.
    pub workers: Vec<u16>,
    /// Duration of the fault phase.
    pub faults_for: Duration,
    /// Seed of all random choices.
    pub seed: u64,
    /// Whether the run fails when it exceeds a time limit of the scenario. When `false`, the harness only reports
    /// durations. Use `false` on a machine with other load, which makes all durations longer.
    pub is_timed: bool,
    /// Upper limit for [`Load::rate_per_second`].
    pub rate_per_second_max: Option<u32>,
}

/// One core for each of five nodes, and one for the harness.
const OWN_CORES: u64 = 6;

/// Turns a scenario that needs [`OWN_CORES`] into one whose time limits apply on any machine.
fn lighten(setup: &mut Setup) {
    setup.load.rate_per_second = 1_000;
    setup.idle_cores_min = 0;
}

/// Fails the run if any reader got a gap notice. Use it in scenarios in which a copy of every message survives.
fn without_gaps(report: &Report, verdict: &mut Verdict) {
    verdict.rule("no gap notice", report.counts.gaps, report.counts.gaps == 0);
}

/// Checks that this machine has the rights and the programs for a scenario.
///
/// # Errors
/// When it lacks one. The text names the need.
pub fn require(scenario: &Scenario, conditions: &Conditions) -> Result<(), String> {
    Setup::new(scenario, conditions).cluster.machine_bytes.map_or(Ok(()), |_| Machine::require())
}

/// Runs a scenario and judges the result.
///
/// # Errors
/// When the run cannot be completed. Broken rules are no errors: they are in the [`Outcome`].
pub async fn run(scenario: &Scenario, conditions: &Conditions) -> Result<Outcome, HarnessError> {
    let mut setup = Setup::new(scenario, conditions);
    let needed = setup.idle_cores_min;
    let idle = if conditions.is_timed && needed > 0 { cores::idle().await } else { needed };
    setup.conditions.is_timed &= idle >= needed;
    let mut arena = Arena::open(setup).await?;
    if idle < needed {
        arena.verdict.figure("times NOT JUDGED", format!("{idle} idle cores before the run; they need {needed}"));
    }
    (scenario.run)(&mut arena).await?;
    arena.heal().await?;
    Outcome::judge(arena.close().await?)
}

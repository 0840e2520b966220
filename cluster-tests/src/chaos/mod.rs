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
pub use self::scenarios::{FOR_CONTAINERS, SCENARIOS};
pub use self::setup::{ClusterSetup, GroupSetup, Load, Setup, Subscribers};
pub use self::tolerance::Tolerance;
pub use self::verdict::{Verdict, Violations};
use crate::check::Report;
use crate::error::HarnessError;
use crate::launch::supervisor::Host;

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

/// The number of cores that the nodes and the harness share.
fn cores() -> u32 {
    std::thread::available_parallelism().map_or(1, |cores| u32::try_from(cores.get()).unwrap_or(u32::MAX))
}

/// Lowers the load of a scenario that judges the latency of five nodes. On full cores, it would measure the wait for a core.
fn leave_cores_idle(setup: &mut Setup) {
    const RATE_PER_CORE: u32 = 500;
    setup.load.rate_per_second = setup.load.rate_per_second.min(RATE_PER_CORE.saturating_mul(cores()));
}

/// Fails the run if any reader got a gap notice. Use it in scenarios in which a copy of every message survives.
fn without_gaps(report: &Report, verdict: &mut Verdict) {
    verdict.rule("no gap notice", report.counts.gaps, report.counts.gaps == 0);
}

/// Runs a scenario and judges the result.
///
/// # Errors
/// When the run cannot be completed. Broken rules are no errors: they are in the [`Outcome`].
pub async fn run(scenario: &Scenario, conditions: &Conditions) -> Result<Outcome, HarnessError> {
    let mut setup = Setup::new(scenario, conditions);
    (scenario.setup)(&mut setup);
    setup.load.rate_per_second = setup.load.rate_per_second.min(conditions.rate_per_second_max.unwrap_or(u32::MAX));
    let mut arena = Arena::open(setup).await?;
    (scenario.run)(&mut arena).await?;
    arena.heal().await?;
    Outcome::judge(arena.close().await?)
}

//! Nodes run as the packages run them, and meet the accidents of ordinary operation.
//!
//! Each node has a [`Machine`]: a memory limit instead of `--memory`, a small disk, and its own wall clock. It
//! saves at a stop. The seed draws the order of the [`accidents`], and each round has each kind once.
//!
//! The history checker judges a light load. But it excuses a loss when all processes have ended, and it excuses evictions. So the
//! scenario also keeps a [`Ledger`] of values, jobs and messages, and reads them back after each accident.

mod accidents;
mod burst;
mod ledger;
mod operator;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broky_client::HandlerError;

use self::ledger::Ledger;
use crate::chaos::{Arena, Load, Scenario, Subscribers, Violations};
use crate::error::HarnessError;
use crate::launch::supervisor::Machine;

const MACHINE_BYTES: u64 = 256 << 20;
const NODES: [usize; 3] = [0, 1, 2];
const LIMIT: Duration = Duration::from_secs(90);
/// The pause between two requests of a wait.
const PERIOD: Duration = Duration::from_millis(100);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "shipped",
    about: "nodes with a memory limit, saves, small disks and a wrong clock; no node is killed, no planned stop loses data",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.cluster.machine_bytes = Some(MACHINE_BYTES);
        setup.cluster.is_durable = true;
        setup.cluster.vbuckets = 16;
        setup.load = Load { producers: 2, rate_per_second: 100, payload_bytes: 64 };
        setup.subscribers = Subscribers { readers: 2, filtered: 0, slow: 0, herd: 0 };
        setup.warm = Duration::from_secs(1);
        setup.min_acked_during_faults = 20;
        setup.expect.total_loss = true;
        setup.expect.evictions = true;
        setup.expect.unrecorded_messages = true;
    },
    run: |arena| Box::pin(run(arena, &Accident::ALL, false)),
};

/// Each kind of accident alone, and the proof that the steps alone cause no finding.
pub(super) const VARIANTS: &[Scenario] = &[
    Scenario {
        name: "shipped-burst",
        about: "only bursts of large messages beside a paused node",
        run: |arena| Box::pin(run(arena, &[Accident::Burst], false)),
        ..SCENARIO
    },
    Scenario {
        name: "shipped-crash",
        about: "only crashes of all nodes, each followed by a planned stop on disks with old files",
        run: |arena| Box::pin(run(arena, &[Accident::Crash], false)),
        ..SCENARIO
    },
    Scenario {
        name: "shipped-disk",
        about: "only rolling restarts with disks that are too small",
        run: |arena| Box::pin(run(arena, &[Accident::SmallDisk], false)),
        ..SCENARIO
    },
    Scenario {
        name: "shipped-clock",
        about: "only planned stops after which one clock is wrong by hours",
        run: |arena| Box::pin(run(arena, &[Accident::WrongClock], false)),
        ..SCENARIO
    },
    Scenario {
        name: "shipped-last",
        about: "only planned stops after which one machine returns, hours later",
        run: |arena| Box::pin(run(arena, &[Accident::LastMachine], false)),
        ..SCENARIO
    },
    Scenario {
        name: "shipped-save",
        about: "only kills during a save",
        run: |arena| Box::pin(run(arena, &[Accident::KilledSave], false)),
        ..SCENARIO
    },
    Scenario {
        name: "shipped-mild",
        about: "the steps of all accidents, with a small burst, large disks, right clocks and no hours between stop and start",
        run: |arena| Box::pin(run(arena, &Accident::ALL, true)),
        ..SCENARIO
    },
];

#[derive(Clone, Copy, Debug)]
enum Accident {
    Burst,
    Crash,
    SmallDisk,
    WrongClock,
    LastMachine,
    KilledSave,
}

impl Accident {
    const ALL: [Self; 6] =
        [Self::Burst, Self::Crash, Self::SmallDisk, Self::WrongClock, Self::LastMachine, Self::KilledSave];

    /// The kind of the fault in the history.
    fn name(self) -> &'static str {
        match self {
            Self::Burst => "burst",
            Self::Crash => "stop beside old files",
            Self::SmallDisk => "small disk",
            Self::WrongClock => "wrong clock",
            Self::LastMachine => "last machine",
            Self::KilledSave => "kill during a save",
        }
    }
}

/// The state of the scenario.
struct Site<'a> {
    arena: &'a mut Arena,
    ledger: Ledger,
    /// The violations of each rule that was checked.
    findings: BTreeMap<&'static str, Violations>,
    /// The number of finished rounds. The first round has the forms of the accidents that are most likely to harm.
    rounds: u64,
    /// Whether the accidents lack their triggers.
    is_mild: bool,
    /// The `--memory` that the nodes have chosen.
    memory_bytes: u64,
    /// The room for values.
    retained_bytes: u64,
    /// The hours that have passed on all wall clocks.
    hours: i64,
}

async fn run(arena: &mut Arena, accidents: &[Accident], is_mild: bool) -> Result<(), HarnessError> {
    let memory_bytes = operator::bytes(arena, 0, "broky_memory_max_bytes").await?;
    let retained_bytes = operator::bytes(arena, 0, "broky_retained_max_bytes").await?;
    arena.verdict.figure("--memory", format!("{} of {} MiB", memory_bytes >> 20, MACHINE_BYTES >> 20));
    let ledger = Ledger::new(arena.cluster.addresses());
    let findings = BTreeMap::new();
    let mut site = Site { arena, ledger, findings, rounds: 0, is_mild, memory_bytes, retained_bytes, hours: 0 };
    let played = site.play(accidents).await;
    let kills = site.kills()?;
    let verdict = &mut site.arena.verdict;
    verdict.rule("no node killed by the kernel", kills, kills == 0);
    site.findings.iter().for_each(|(rule, violations)| verdict.never(rule, violations));
    // An error ends the run without a report. The earlier findings may explain it.
    played.map_err(|error| {
        verdict.rule("the cluster serves after each accident", error, false);
        HarnessError::answer("the run has ended early", verdict.text())
    })
}

impl Site<'_> {
    /// Plays whole rounds, and at least one. A round with a finding is the last one.
    async fn play(&mut self, accidents: &[Accident]) -> Result<(), HarnessError> {
        let mut durations: BTreeMap<_, Vec<_>> = accidents.iter().map(|it| (it.name(), Vec::new())).collect();
        while self.rounds == 0 || self.arena.goes_on()? && self.findings.values().all(|it| it.count == 0) {
            let mut left = accidents.to_vec();
            while !left.is_empty() {
                let accident = left.swap_remove(self.arena.below(left.len()));
                let since = Instant::now();
                eprintln!("round {}: {}", self.rounds, accident.name());
                if self.suffer(accident).await? || self.is_mild {
                    durations.entry(accident.name()).or_default().push(since.elapsed());
                }
            }
            self.rounds += 1;
        }
        for (name, durations) in durations {
            self.arena.verdict.rule(
                format!("the accident has happened: {name}"),
                durations.len(),
                !durations.is_empty(),
            );
            self.arena.verdict.spread(format!("duration, {name}"), &durations);
        }
        Ok(())
    }

    /// Returns whether the fault has happened as planned. Afterwards all nodes run, and all copies are in sync.
    async fn suffer(&mut self, accident: Accident) -> Result<bool, HarnessError> {
        self.provide_disks()?;
        self.ledger.write(0).await?;
        self.arena.log.begin(accident.name(), "all");
        match accident {
            Accident::Burst => self.burst().await,
            Accident::Crash => self.crash().await,
            Accident::SmallDisk => self.small_disk().await,
            Accident::WrongClock => self.wrong_clock().await,
            Accident::LastMachine => self.last_machine().await,
            Accident::KilledSave => self.killed_save().await,
        }
    }

    /// Records one check of a rule. `violation` describes a broken one.
    fn judge(&mut self, rule: &'static str, violation: Option<String>) {
        let violations = self.findings.entry(rule).or_default();
        if let Some(words) = violation {
            violations.add(|| format!("round {}: {words}", self.rounds));
        }
    }

    /// Checks the rule that the cluster has all values and jobs of the ledger.
    async fn judge_ledger(&mut self, rule: &'static str) -> Result<(), HarnessError> {
        let missing = self.ledger.missing().await?;
        self.judge(rule, missing);
        Ok(())
    }

    fn machine(&self, at: usize) -> Result<&Machine, HarnessError> {
        let node = self.arena.cluster.node(at)?;
        node.machine.as_ref().ok_or_else(|| HarnessError::answer(&node.name, "it has no machine"))
    }

    fn kills(&self) -> Result<u64, HarnessError> {
        NODES.into_iter().map(|at| self.machine(at).map(Machine::kills)).sum()
    }
}

/// Repeats a call until it succeeds. `what` names the expected result.
async fn patiently<T>(what: &str, mut call: impl AsyncFnMut() -> Result<T, HandlerError>) -> Result<T, HarnessError> {
    let since = Instant::now();
    loop {
        let seen = match tokio::time::timeout(LIMIT, call()).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer".to_owned(),
        };
        if since.elapsed() > LIMIT {
            return Err(HarnessError::Late { what: what.to_owned(), limit: LIMIT, seen });
        }
        tokio::time::sleep(PERIOD).await;
    }
}

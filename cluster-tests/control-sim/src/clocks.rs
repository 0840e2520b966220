//! Wrong wall clocks, and the rule [`Rule::KeepsTime`] for the real cluster clock.
//!
//! A time to live ends early when the cluster clock gains on the true time, and late when it loses. So the rule watches the *lead*:
//! by how much a process's cluster clock is ahead of the time of the simulation.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::process::Process;
use crate::rules::{Outcome, Rule, require};
use crate::world::World;

/// A right wall clock at the start of a run.
const TODAY: Duration = Duration::from_secs(1_800_000_000);
/// A pause of a process can delay a reading by this much. Wrong clocks and long stops are about hours.
const SLACK_NS: i64 = 120_000_000_000;
/// A process that is raft's only voter may begin the clock alone after this wait.
const LONE_WAIT: Duration = Duration::from_secs(9);

/// The wall clocks of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WallClocks {
    Right,
    /// The clock of this seat can be hours ahead or behind, or unset. It changes at a start, and when NTP steps it.
    OneWrong(usize),
    /// Each process has a clock that is off by up to years, or was never set.
    AllWrong,
}

/// The cluster clock before a stop.
#[derive(Clone, Copy)]
pub(crate) struct Before {
    cluster_ns: i64,
    lead_ns: i64,
}

pub(crate) fn nanos(time: Duration) -> i64 {
    time.as_nanos().try_into().unwrap()
}

impl World {
    /// The wall clock of a new process, as it would have been at the start of the run.
    pub(crate) fn draw_wall_clock(&mut self, at: usize) -> Duration {
        let hours = Duration::from_hours;
        match self.shape.clocks {
            WallClocks::OneWrong(wrong) if wrong == at => {
                let clocks = [TODAY, TODAY + hours(2), TODAY + hours(30), TODAY - hours(2), Duration::ZERO];
                *clocks.choose(&mut self.rng).unwrap()
            }
            WallClocks::Right | WallClocks::OneWrong(_) => TODAY,
            WallClocks::AllWrong if self.rng.random_ratio(1, 3) => Duration::ZERO,
            WallClocks::AllWrong => TODAY - Duration::from_secs(self.rng.random_range(0..50_000_000)),
        }
    }

    /// Steps the one wrong wall clock, if its process runs.
    pub(crate) fn step_wrong_clock(&mut self) {
        let WallClocks::OneWrong(at) = self.shape.clocks else { return };
        let wall_clock = self.draw_wall_clock(at);
        self.process(at).into_iter().for_each(|process| process.set_wall_clock(wall_clock));
    }

    /// Notes a process that waits for the cluster clock. A lone node has only its own wall clock, however wrong that is.
    pub(crate) fn note_clockless(&mut self, at: usize) {
        let process = self.process(at).unwrap();
        let is_alone = process.map().nodes().count() == 1 || self.now() >= process.started + LONE_WAIT;
        let is_only_voter = || process.status().raft.voters.iter().eq([&self.seats[at].config.name]);
        if self.shape.clocks == WallClocks::OneWrong(at) && is_alone && is_only_voter() {
            self.ledger.has_lone_clock = true;
        }
    }

    /// Notes a process that begins to serve. If it has not reached a running clock, one of the two clocks will give way.
    pub(crate) fn note_first_reading(&mut self, at: usize) {
        let process = self.process(at).unwrap();
        let is_rival = |other: &Process| {
            other.has_started()
                && other.map().cluster() == process.map().cluster()
                && (self.lead_ns(other) - self.lead_ns(process)).abs() > SLACK_NS
        };
        if self.processes().any(is_rival) {
            self.ledger.has_two_clocks = true;
            self.reach("a clock begins beside a different one");
        }
    }

    /// Checks that no time to live ends early at a process that serves.
    pub(crate) fn check_clock(&self, at: usize) -> Outcome {
        let process = self.process(at).unwrap();
        let lead_ns = self.lead_ns(process);
        let is_outvoted = self.shape.clocks != WallClocks::AllWrong && !self.ledger.has_lone_clock;
        require(lead_ns <= SLACK_NS || !is_outvoted, Rule::KeepsTime, || {
            format!("the cluster clock of {} is {} s ahead", process.label, lead_ns / 1_000_000_000)
        })?;
        let gain_ns = process.copies.lead_ns.map_or(0, |earlier_ns| lead_ns - earlier_ns);
        require(gain_ns <= SLACK_NS || self.ledger.has_two_clocks, Rule::KeepsTime, || {
            format!("the leases that {} has given end {} s early", process.label, gain_ns / 1_000_000_000)
        })
    }

    pub(crate) fn lead_ns(&self, process: &Process) -> i64 {
        process.cluster_ns() - nanos(TODAY + self.now())
    }

    /// Call this while the cluster is whole.
    pub(crate) fn clock_before_stop(&self) -> Before {
        let process = self.processes().next().unwrap();
        Before { cluster_ns: process.cluster_ns(), lead_ns: self.lead_ns(process) }
    }

    /// Checks the clock of a cluster that is whole again, after all its nodes have saved, and have started together.
    pub(crate) fn check_clock_after_stop(&mut self, before: Before) -> Outcome {
        if self.ledger.has_two_clocks {
            return Ok(());
        }
        let is_measured = match self.shape.clocks {
            WallClocks::Right => true,
            WallClocks::OneWrong(_) => self.processes().count() >= 3,
            WallClocks::AllWrong => false,
        };
        for process in self.processes() {
            let label = &process.label;
            require(process.cluster_ns() >= before.cluster_ns, Rule::KeepsTime, || {
                format!("the cluster clock of {label} is before the saved reading")
            })?;
            let error_ns = self.lead_ns(process) - before.lead_ns;
            require(error_ns.abs() <= SLACK_NS || !is_measured, Rule::KeepsTime, || {
                format!("{label} mistakes the length of the stop by {} s", error_ns / 1_000_000_000)
            })?;
        }
        self.reach(format!("the clock continues after a stop: {:?}", self.shape.clocks));
        Ok(())
    }
}

//! Counts the cases that the rules of the desk have judged.

use std::fmt;

/// A case. [`NAMES`] has the same order.
#[derive(Clone, Copy)]
pub(super) enum Case {
    Acked,
    Deleted,
    DeletedFromWorker,
    Replaced,
    Cancelled,
    CancelledLate,
    Ignored,
    Rejected,
    Retried,
    DroppedDead,
    DroppedWaiting,
    DroppedScheduled,
    SparedByNeighbours,
    Sought,
    KeptBySeek,
    KeptInReplay,
    IdleEnd,
    IdleStay,
    Run,
    PacedFailover,
    KeptAfterCut,
}

const NAMES: [&str; 21] = [
    "acknowledged",
    "deleted",
    "deleted from a worker",
    "replaced",
    "cancelled",
    "cancelled too late",
    "ignored",
    "rejected",
    "outcomes after a retry",
    "dead letters dropped",
    "waiting jobs dropped",
    "scheduled jobs dropped",
    "drops for neighbours beside scheduled jobs",
    "removed by seeks",
    "kept by seeks",
    "kept over a failover in a replay",
    "idle ends",
    "idle groups that stay",
    "runs of schedules",
    "rates over failovers",
    "jobs kept over a cut call",
];

/// Counts of the events of the desk in a run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct DeskCoverage([u64; NAMES.len()]);

impl DeskCoverage {
    /// The names of the events that have never occurred.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        NAMES.into_iter().zip(self.0).filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    pub(in crate::sim) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, more)| *sum += more);
    }

    pub(super) fn count(&mut self, case: Case) {
        self.count_if(case, true);
    }

    pub(super) fn count_if(&mut self, case: Case, has_occurred: bool) {
        self.0[case as usize] += u64::from(has_occurred);
    }
}

impl fmt::Display for DeskCoverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = NAMES.into_iter().zip(self.0).map(|(name, count)| format!("{count} {name}")).collect();
        f.write_str(&counts.join(", "))
    }
}

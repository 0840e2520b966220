//! Counts the cases that the rules of the desk have judged.

use crate::sim::tally::{Cases, Tally};

/// Counts of the events of the desk in a run.
pub type DeskCoverage = Tally<Case, 20>;

/// A case. The names have the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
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
    IdleStay,
    Run,
    PacedFailover,
    KeptAfterCut,
}

impl Cases<20> for Case {
    const NAMES: [&str; 20] = [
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
        "idle groups that stay",
        "runs of schedules",
        "rates over failovers",
        "jobs kept over a cut call",
    ];

    fn index(self) -> usize {
        self as usize
    }
}

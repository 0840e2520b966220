//! Counts the cases that the rules of the crew have judged.

use crate::sim::tally::{Cases, Tally};

/// Counts of the events of the crew in a run.
pub type CrewCoverage = Tally<Case, 15>;

/// A case. The names have the same order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Case {
    Done,
    Kill,
    Freeze,
    Leave,
    LostAnswer,
    SparedInStream,
    SparedInTaker,
    BesideSuspects,
    LateSuccess,
    DeferredSuccess,
    DeadKiller,
    DeadByTimeLimit,
    AtLimit,
    AtInheritedLimit,
    TurnAwaited,
}

impl Cases<15> for Case {
    const NAMES: [&str; 15] = [
        "done",
        "kills",
        "freezes",
        "leaves",
        "lost answers",
        "neighbours spared in streams",
        "neighbours spared in takers",
        "flushes beside waiting suspects",
        "late successes",
        "deferred successes",
        "deadly jobs found",
        "endless jobs found",
        "partitions at their limit",
        "limits across failovers",
        "turns awaited",
    ];

    fn index(self) -> usize {
        self as usize
    }
}

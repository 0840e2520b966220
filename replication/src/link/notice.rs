//! The facts about followers that a leader reports to operators.

use broky_proto::id::Member;

/// An event on the link to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkNotice {
    /// The leader has proposed that a follower leaves ISRs.
    Departure {
        /// The process that leaves.
        follower: Member,
        /// Why it leaves.
        reason: DepartureReason,
        /// The number of ISRs.
        vbuckets: usize,
    },
    /// Pushes have waited for the link to a follower for some seconds.
    Saturated {
        /// The process at the other end.
        follower: Member,
        /// The rate of this shard's link.
        bytes_per_second: usize,
    },
}

/// Why a leader removes a follower from an ISR.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DepartureReason {
    /// The leader cannot connect to the follower.
    Unreachable,
    /// The follower shows no progress.
    Silent,
    /// The follower is connected, but does not continue its logs.
    Behind,
    /// The follower makes progress, but far too slowly for the load.
    Slow,
}

impl DepartureReason {
    /// All reasons.
    pub const ALL: [Self; 4] = [Self::Unreachable, Self::Silent, Self::Behind, Self::Slow];

    /// The word for logs, events and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Silent => "silent",
            Self::Behind => "behind",
            Self::Slow => "slow",
        }
    }
}

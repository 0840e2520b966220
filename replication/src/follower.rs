//! A follower's state for one vbucket, and the types with which it aligns its log with the leader's log.
//!
//! A follower accepts messages only from the leader of the newest epoch it knows. These messages must start exactly
//! where the follower's log ends (raft's consistency check).
//!
//! Before the first message, the leader compares the epochs of both logs to find where they diverge. The follower
//! truncates its log there, and is then *attached*. It does not simply truncate to its own high watermark: that value
//! may be stale, so committed messages could be lost. As a safety check, the follower rejects a truncation below its
//! high watermark.
//!
//! Sources: KIP-101 and KIP-279 (Kafka); the log matching property of raft.

use std::ops::Range;

use broky_proto::id::{Epoch, Lineage, Member, Offset};
use thiserror::Error;

use crate::epoch::EpochHistory;

/// The leader that a follower accepts messages from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Following {
    /// The leader's epoch.
    pub epoch: Epoch,
    /// The leader's process.
    pub leader: Member,
    /// Whether the leader has compared both logs in this epoch. Only then does the follower accept messages.
    pub is_attached: bool,
}

/// The summary of a replica's log that a leader compares with its own log.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LogSummary {
    /// The lineage of the log.
    pub lineage: Lineage,
    /// The oldest offset that is not evicted.
    pub start: Offset,
    /// The offset after the last message.
    pub end: Offset,
    /// The epochs of the log, each with its first offset.
    pub epochs: EpochHistory,
    /// The first offset that is not committed.
    pub high_watermark: Offset,
    /// The holes, ascending.
    pub holes: Vec<Range<Offset>>,
    /// The latest epoch in which the replica had its leader's whole log, or has reached the whole ISR as the leader. That epoch
    /// need not have messages.
    pub synced: Epoch,
    /// Whether the replica lacks retained values that are older than its log.
    pub lacks_values: bool,
    /// Whether the replica may lack the producers of some committed messages.
    pub lacks_producers: bool,
    /// Whether the log is from a saved file that lacks its oldest messages, and has not been compared with a leader's log since.
    pub is_cut: bool,
}

impl LogSummary {
    /// The offset below which both logs have the same messages and holes. `None` when they have no epoch in common.
    pub(crate) fn common_end(&self, other: &Self) -> Option<Offset> {
        let by_epochs = self.epochs.common_end(self.end, &other.epochs, other.end)?;
        let start = self.start.max(other.start);
        let is_disputed =
            |hole: &&Range<Offset>| hole.end > start && self.holes.contains(hole) != other.holes.contains(hole);
        let disputed = self.holes.iter().chain(&other.holes).filter(is_disputed);
        Some(disputed.map(|hole| hole.start).fold(by_epochs, Offset::min))
    }
}

/// The leader's answer to a [`LogSummary`]: where the follower's log continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attachment {
    /// Both logs agree below this offset. The follower removes its messages from there on.
    Keep {
        /// The offset that the leader sends next.
        to: Offset,
    },
    /// The logs have no usable part in common. The follower starts where the leader's log starts.
    Restart {
        /// The offset that the leader sends next.
        start: Offset,
    },
    /// The follower's log does not lead into the leader's lineage. The follower drops its committed messages too, and
    /// starts where the leader's log starts.
    Replace {
        /// The offset that the leader sends next.
        start: Offset,
    },
}

impl Attachment {
    /// The offset that the leader sends next.
    #[must_use]
    pub fn next(self) -> Offset {
        match self {
            Self::Keep { to: next } | Self::Restart { start: next } | Self::Replace { start: next } => next,
        }
    }
}

/// Why a follower cannot continue its log at the offset that the leader chose. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum AttachError {
    /// The follower and the leader disagree on the leader epoch. Wait until both nodes have the newest cluster map.
    #[error("epoch {asked} where {known} is followed")]
    OtherEpoch {
        /// The leader's epoch.
        asked: Epoch,
        /// The epoch that this replica follows. Zero when it follows none.
        known: Epoch,
    },
    /// The follower's log ends before the offset that the leader sends next. This happens when the follower sends its
    /// [`LogSummary`], and then replaces its log with an empty one. The leader must compare the logs again.
    #[error("the leader continues at {next}, beyond the end {end}")]
    Short {
        /// The offset that the leader would send next.
        next: Offset,
        /// The end of the log.
        end: Offset,
    },
    /// The follower would have to remove committed messages. This is a bug in broky: keep the replica out of the ISR,
    /// and report the bug.
    #[error("the leader continues at {next}, below the high watermark {high_watermark}")]
    Diverged {
        /// The offset that the leader would send next.
        next: Offset,
        /// The high watermark of this replica.
        high_watermark: Offset,
    },
}

/// Why a follower did not accept messages. Nothing changed; the leader must compare both logs again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum AcceptError {
    /// Either this replica is not a follower in the sender's epoch, or it has not yet aligned its log with the sender's
    /// (`Replica::attach`).
    #[error("epoch {asked} is not attached")]
    NotAttached {
        /// The sender's epoch.
        asked: Epoch,
    },
    /// The messages do not start where the log ends.
    #[error("messages from {first} on, where the log ends at {end}")]
    Hole {
        /// Offset of the first message.
        first: Offset,
        /// The end of the log.
        end: Offset,
    },
    /// The message's leader epoch is out of order. It must be at least the epoch of the log's last message, and at most
    /// the sending leader's epoch.
    #[error("a message of epoch {epoch} behind one of {last}, from a leader of {leader}")]
    EpochOrder {
        /// The message's epoch.
        epoch: Epoch,
        /// The epoch of the log's last message.
        last: Epoch,
        /// The sender's epoch.
        leader: Epoch,
    },
}

//! A follower's side of its vbucket: the leader it follows, and the point up to which both logs agree.
//!
//! A follower accepts messages only from the leader of the newest epoch it knows. These messages must start exactly
//! where the follower's log ends (raft's consistency check). Before the first message, the leader compares the epochs
//! of both logs, and the follower removes the messages that the leader lacks. The epochs decide where the follower's
//! log is truncated. Its high watermark does not, because it may be stale. But the follower rejects a truncation below
//! its high watermark.
//!
//! Sources: KIP-101 and KIP-279 (Kafka); the log matching property of raft.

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
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogSummary {
    /// The lineage of the log.
    pub lineage: Lineage,
    /// The oldest offset that is not evicted.
    pub start: Offset,
    /// The offset after the last message.
    pub end: Offset,
    /// The epochs of the log, each with its first offset.
    pub epochs: EpochHistory,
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
}

impl Attachment {
    /// The offset that the leader sends next.
    #[must_use]
    pub fn next(self) -> Offset {
        match self {
            Self::Keep { to: next } | Self::Restart { start: next } => next,
        }
    }
}

/// Why a follower cannot continue its log at the offset that the leader chose. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum AttachError {
    /// This replica follows another epoch. Wait until both nodes have the newest map.
    #[error("epoch {asked} where {known} is followed")]
    OtherEpoch {
        /// The leader's epoch.
        asked: Epoch,
        /// The epoch that this replica follows. Zero when it follows none.
        known: Epoch,
    },
    /// This replica has another lineage. Wait until both nodes have the newest map.
    #[error("lineage {asked} where {known} is held")]
    OtherLineage {
        /// The leader's lineage.
        asked: Lineage,
        /// The lineage of this replica.
        known: Lineage,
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
    /// This replica does not follow the leader of the sender's epoch. Or that leader has not yet told it where its log
    /// continues (`Replica::attach`).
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

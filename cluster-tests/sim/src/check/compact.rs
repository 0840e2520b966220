//! Compact forms of the history's records: only the fields that the checker judges, as numbers.
//!
//! The checker reads the history, and sorts the records into four lists, each with its own type:
//! - A [`Trace`] is a push, a push's outcome, or a delivery. Traces are grouped by message.
//! - A [`Step`] is an event of a subscriber, such as a delivery or a gap. Steps are grouped by vbucket and reader.
//! - A [`GroupStep`] is an event of a consumer group's member. These events are grouped by vbucket and consumer group.
//! - An [`Act`] is an event of a replica, such as an append. Acts are grouped by vbucket.
//!
//! Then the checker reconstructs each vbucket's log from the traces. That log has one [`Entry`] for each message and
//! each position at which the message appeared.

use broky_proto::id::{Epoch, Lineage, Member, Offset, ProducerId, Sequence, Token, VBucketId};
use serde::{Deserialize, Serialize};

use super::finding::Origin;
use super::names::{ClusterNo, GroupNo, KeyNo, MemberNo, ReaderNo};
use crate::history::{Decision, GapReason, Hash64, Nanos, Role, SessionNumber};

/// Identifies a message by its producer and sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub(crate) struct MessageId {
    pub(crate) producer: ProducerId,
    pub(crate) sequence: Sequence,
}

impl std::fmt::Display for MessageId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.producer, self.sequence)
    }
}

/// Identifies a key_partition by two hashes. `token` is the broker's hash, which selects the vbucket. `hash`
/// distinguishes key_partitions with the same token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
pub(crate) struct PartitionNo {
    pub(crate) token: Token,
    pub(crate) hash: u64,
}

/// The log position of a message. The position includes the cluster, because one test run can have several clusters.
/// Positions sort in log order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub(crate) struct Spot {
    pub(crate) cluster: ClusterNo,
    pub(crate) vbucket: VBucketId,
    pub(crate) lineage: Lineage,
    pub(crate) offset: Offset,
}

impl std::fmt::Display for Spot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "offset {} of lineage {} of vbucket {}", self.offset, self.lineage, self.vbucket)
    }
}

/// One record about one message: a push, the outcome of a push, or a delivery.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Trace {
    pub(crate) message: MessageId,
    pub(crate) at: Nanos,
    pub(crate) origin: Origin,
    pub(crate) what: TraceKind,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum TraceKind {
    Invoke(Invocation),
    Ok { spot: Option<(Spot, Epoch)>, leader: Option<Member> },
    Fail,
    Unknown,
    Seen(Sighting),
}

/// The content of a push.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Invocation {
    /// The number that the checker assigned to the message's key. `None` when the checker already tracks the maximum
    /// number of other keys.
    pub(crate) key: Option<KeyNo>,
    pub(crate) partition: PartitionNo,
    pub(crate) len: u32,
    pub(crate) crc32: u32,
    pub(crate) hash64: Hash64,
    pub(crate) is_plain: bool,
}

/// A message as a reader got it, or as a dump shows it. A dump lists the messages in one node's copy of the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) spot: Spot,
    pub(crate) epoch: Epoch,
    pub(crate) crc32: u32,
    pub(crate) hash64: Hash64,
    pub(crate) is_final: bool,
    pub(crate) is_dump: bool,
    /// The start time of the subscription that delivered the message.
    pub(crate) since: Nanos,
}

/// One event of a reader's subscription in one vbucket, such as a delivery or a gap.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) vbucket: VBucketId,
    pub(crate) reader: ReaderNo,
    pub(crate) session: SessionNumber,
    pub(crate) cluster: ClusterNo,
    pub(crate) origin: Origin,
    pub(crate) at: Nanos,
    pub(crate) lineage: Lineage,
    pub(crate) what: StepKind,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum StepKind {
    /// The session asks the broker to resume at this offset.
    Resume(Offset),
    /// The broker confirms this offset as the start of the session.
    Confirmed(Offset),
    Deliver {
        offset: Offset,
        epoch: Epoch,
        hw: Option<Offset>,
    },
    Advance(Offset),
    Gap {
        from: Offset,
        to: Offset,
        reason: GapReason,
    },
}

/// One event that a member of a consumer group recorded for a vbucket: a delivery, a settlement or a gap.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct GroupStep {
    pub(crate) vbucket: VBucketId,
    pub(crate) group: GroupNo,
    pub(crate) member: MemberNo,
    /// For a delivery or a settlement, the offset of the message. For a gap, the first missing offset.
    pub(crate) offset: Offset,
    pub(crate) at: Nanos,
    pub(crate) origin: Origin,
    pub(crate) what: GroupStepKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum GroupStepKind {
    /// The member got the message. `coordinator` is the epoch of the coordinator that sent the message.
    Deliver {
        coordinator: Epoch,
    },
    Settle(Decision),
    Gap {
        to: Offset,
    },
}

/// One event that a node recorded for one of its replicas, such as an append, a truncation or a new high watermark.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Act {
    pub(crate) cluster: ClusterNo,
    pub(crate) vbucket: VBucketId,
    pub(crate) member: Member,
    pub(crate) at: Nanos,
    pub(crate) origin: Origin,
    pub(crate) what: ActKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ActKind {
    Append { lineage: Lineage, epoch: Epoch, from: Offset, to: Offset },
    Hw { lineage: Lineage, hw: Offset },
    Truncate { lineage: Lineage, from: Offset },
    Ack { epoch: Epoch, offset: Offset },
    Role { epoch: Epoch, role: Role },
    Chain { lineage: Lineage, offset: Offset, hash: Hash64 },
}

/// The final outcome of a push.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Acked,
    Failed,
    Unknown,
}

/// A message, its outcome, and one log position at which the message appeared. Positions come from acknowledgements,
/// deliveries and dumps (listings of one node's log).
///
/// A message that appeared at several positions has one entry for each. A message without a known position has one
/// entry with `place: None`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) message: MessageId,
    pub(crate) vbucket: VBucketId,
    /// The time of the first push. `None` when no push of the message was recorded.
    pub(crate) invoked: Option<Nanos>,
    /// When the producer learned the message's outcome. For an acknowledged message, this is the time of the first
    /// acknowledgement. For any other message, it is the time of the last error, or `None` while a push is still
    /// unanswered.
    pub(crate) settled: Option<Nanos>,
    pub(crate) outcome: Outcome,
    pub(crate) key: Option<KeyNo>,
    pub(crate) partition: PartitionNo,
    pub(crate) is_plain: bool,
    /// Whether this is the first entry of the message. A message can have several entries, and checks use this flag to
    /// count the message once.
    pub(crate) is_first: bool,
    /// Whether any reader got the message, at any log position.
    pub(crate) is_present: bool,
    /// Whether a final reader got the message, at any log position. A final reader reads the whole log after the
    /// faults.
    pub(crate) is_final: bool,
    pub(crate) place: Option<Place>,
    /// The file and line of the record that findings cite for this message: its acknowledgement, or else its push, or
    /// else its first delivery.
    pub(crate) origin: Origin,
}

/// One log position of a message, with the evidence that the message was there: acknowledgements, deliveries, and dumps
/// of a node's log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) cluster: ClusterNo,
    pub(crate) lineage: Lineage,
    pub(crate) offset: Offset,
    /// The leader epoch in the acknowledgement for this position. `None` if no acknowledgement names this position.
    pub(crate) acked: Option<Epoch>,
    pub(crate) leader: Option<Member>,
    /// Summary of the deliveries that showed the message at this position. `None` if there was no such delivery.
    pub(crate) seen: Option<Seen>,
    /// Summary of the dumps that show the message at this position. A dump lists the messages in one node's copy of the
    /// log. `None` if no dump shows the message here.
    pub(crate) dumped: Option<Seen>,
}

/// Summarizes the records that show one message at one log position. These records are either all deliveries or all
/// dumps. A dump lists the messages in one node's copy of the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Seen {
    pub(crate) first: Nanos,
    pub(crate) last: Nanos,
    pub(crate) epoch_min: Epoch,
    pub(crate) epoch_max: Epoch,
    /// The latest start time among the subscriptions that got the message.
    pub(crate) since: Nanos,
    pub(crate) origin: Origin,
}

impl Seen {
    pub(crate) fn once(at: Nanos, origin: Origin, sighting: &Sighting) -> Self {
        let Sighting { epoch, since, .. } = *sighting;
        Self { first: at, last: at, epoch_min: epoch, epoch_max: epoch, since, origin }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        if (other.first, other.origin) < (self.first, self.origin) {
            (self.first, self.origin) = (other.first, other.origin);
        }
        self.last = self.last.max(other.last);
        self.epoch_min = self.epoch_min.min(other.epoch_min);
        self.epoch_max = self.epoch_max.max(other.epoch_max);
        self.since = self.since.max(other.since);
    }
}

impl Entry {
    pub(crate) fn is_acked(&self) -> bool {
        self.outcome == Outcome::Acked
    }

    pub(crate) fn spot(&self) -> Option<Spot> {
        let Place { cluster, lineage, offset, .. } = self.place?;
        Some(Spot { cluster, vbucket: self.vbucket, lineage, offset })
    }
}

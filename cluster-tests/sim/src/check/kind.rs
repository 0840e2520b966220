//! The invariants that the checker judges, and the kinds of violations of each invariant.

use std::fmt;

/// A property that holds in every history of a correct broker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Invariant {
    /// An acknowledged message is not lost while a process that holds the message lives.
    I1Kept,
    /// The messages of one key_partition keep their order.
    I2Ordered,
    /// Every delivered message was pushed, with the same content.
    I3Authentic,
    /// Offsets have no holes, and no offset is used twice.
    I4Offsets,
    /// Readers see committed messages only.
    I5Committed,
    /// A reader gets a gap notice for all messages that it misses.
    I6Signalled,
    /// A consumer group delivers each message until a member settles it.
    I7Groups,
    /// Only one leader acknowledges messages in an epoch.
    I8Leaders,
    /// After the faults, every vbucket gets a leader and a full ISR again.
    I9Converged,
    /// Replicas hold the same messages.
    I10Agreed,
    /// Pushes are interrupted only for a short time.
    I11Available,
    /// After the faults, every reader catches up with the log within a time limit.
    I12CaughtUp,
    /// Epochs, high watermarks and the version of the cluster map never decrease.
    I13Monotonic,
    /// The run had the planned faults and enough traffic.
    I14Covered,
}

impl Invariant {
    /// All invariants.
    pub const ALL: [Self; 14] = [
        Self::I1Kept,
        Self::I2Ordered,
        Self::I3Authentic,
        Self::I4Offsets,
        Self::I5Committed,
        Self::I6Signalled,
        Self::I7Groups,
        Self::I8Leaders,
        Self::I9Converged,
        Self::I10Agreed,
        Self::I11Available,
        Self::I12CaughtUp,
        Self::I13Monotonic,
        Self::I14Covered,
    ];

    /// The number of the invariant, for example `I1`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::I1Kept => "I1",
            Self::I2Ordered => "I2",
            Self::I3Authentic => "I3",
            Self::I4Offsets => "I4",
            Self::I5Committed => "I5",
            Self::I6Signalled => "I6",
            Self::I7Groups => "I7",
            Self::I8Leaders => "I8",
            Self::I9Converged => "I9",
            Self::I10Agreed => "I10",
            Self::I11Available => "I11",
            Self::I12CaughtUp => "I12",
            Self::I13Monotonic => "I13",
            Self::I14Covered => "I14",
        }
    }

    /// The invariant in a few words, for the report.
    #[must_use]
    pub fn claim(self) -> &'static str {
        match self {
            Self::I1Kept => "acked is kept while a holder lives",
            Self::I2Ordered => "order per key_partition",
            Self::I3Authentic => "no phantom, no corruption",
            Self::I4Offsets => "offsets dense and never re-used",
            Self::I5Committed => "nothing uncommitted is seen",
            Self::I6Signalled => "every loss is signalled",
            Self::I7Groups => "groups miss no message",
            Self::I8Leaders => "one leader acks per epoch",
            Self::I9Converged => "the cluster becomes whole after heal",
            Self::I10Agreed => "replicas agree",
            Self::I11Available => "interruptions are short",
            Self::I12CaughtUp => "readers catch up after heal",
            Self::I13Monotonic => "views never go back",
            Self::I14Covered => "the run did what it was meant to",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A kind of violation that the checker can find.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Kind {
    /// An acknowledged message is gone, although a process that held the message lived.
    Lost,
    /// A vbucket started again with an empty log, in a new lineage or cluster, although a process with its messages
    /// lived.
    UnsignalledLineageChange,
    /// Messages of one key_partition were stored or delivered in the wrong order, or a message is in the wrong vbucket.
    Reorder,
    /// A reader got a message that no client pushed.
    Phantom,
    /// A reader got a message with other content than the producer pushed.
    Corrupt,
    /// One of these happened:
    /// - Two messages have the same offset.
    /// - Records name different leader epochs for the same message at the same offset.
    /// - An offset is outside the range of offsets that belongs to its lineage.
    InconsistentOffset,
    /// One message has two offsets.
    Duplicate,
    /// An offset below the high watermark holds no message.
    Hole,
    /// A reader got an uncommitted message.
    UncommittedSeen,
    /// A reader skipped messages without a gap notice.
    SilentSkip,
    /// A gap notice reports messages as lost, but a reader that subscribed later still got one of these messages.
    FalseGap,
    /// A consumer group never delivered a message, and no member got a gap notice for it.
    NotDelivered,
    /// A consumer group delivered a message, but no member settled it.
    NotSettled,
    /// A consumer group delivered a message again without a reason.
    DeliveredTwice,
    /// An old leader acknowledged a message at an offset that belongs to a newer leader epoch.
    AckAfterFence,
    /// Two processes led the same vbucket in the same epoch.
    TwoLeaders,
    /// For one vbucket, the control plane gave an epoch to two leaders, or went back to an older epoch.
    EpochReused,
    /// Two nodes recorded different contents for one entry of the raft log.
    MetaDiverged,
    /// After the faults, the cluster did not recover within the time limit.
    NotConverged,
    /// Two copies of a vbucket hold different messages.
    Diverged,
    /// Pushes to a vbucket were interrupted for too long: they were waiting, but the broker acknowledged none.
    Unavailable,
    /// After the faults, a reader did not catch up with the log within the time limit.
    NotCaughtUp,
    /// A value decreased although it must only grow, for example a high watermark.
    WentBack,
    /// The run lacked planned faults or traffic, so it proves nothing.
    InvalidRun,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 24] = [
        Self::Lost,
        Self::UnsignalledLineageChange,
        Self::Reorder,
        Self::Phantom,
        Self::Corrupt,
        Self::InconsistentOffset,
        Self::Duplicate,
        Self::Hole,
        Self::UncommittedSeen,
        Self::SilentSkip,
        Self::FalseGap,
        Self::NotDelivered,
        Self::NotSettled,
        Self::DeliveredTwice,
        Self::AckAfterFence,
        Self::TwoLeaders,
        Self::EpochReused,
        Self::MetaDiverged,
        Self::NotConverged,
        Self::Diverged,
        Self::Unavailable,
        Self::NotCaughtUp,
        Self::WentBack,
        Self::InvalidRun,
    ];

    /// The name in the report, for example `LOST`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Lost => "LOST",
            Self::UnsignalledLineageChange => "UNSIGNALLED-LINEAGE-CHANGE",
            Self::Reorder => "REORDER",
            Self::Phantom => "PHANTOM",
            Self::Corrupt => "CORRUPT",
            Self::InconsistentOffset => "INCONSISTENT-OFFSET",
            Self::Duplicate => "DUPLICATE",
            Self::Hole => "HOLE",
            Self::UncommittedSeen => "UNCOMMITTED-SEEN",
            Self::SilentSkip => "SILENT-SKIP",
            Self::FalseGap => "FALSE-GAP",
            Self::NotDelivered => "NOT-DELIVERED",
            Self::NotSettled => "NOT-SETTLED",
            Self::DeliveredTwice => "DELIVERED-TWICE",
            Self::AckAfterFence => "ACK-AFTER-FENCE",
            Self::TwoLeaders => "TWO-LEADERS",
            Self::EpochReused => "EPOCH-REUSED",
            Self::MetaDiverged => "META-DIVERGED",
            Self::NotConverged => "NOT-CONVERGED",
            Self::Diverged => "DIVERGED",
            Self::Unavailable => "UNAVAILABLE",
            Self::NotCaughtUp => "NOT-CAUGHT-UP",
            Self::WentBack => "WENT-BACK",
            Self::InvalidRun => "INVALID-RUN",
        }
    }

    /// The invariant that a finding of this kind violates.
    #[must_use]
    pub fn invariant(self) -> Invariant {
        match self {
            Self::Lost | Self::UnsignalledLineageChange => Invariant::I1Kept,
            Self::Reorder => Invariant::I2Ordered,
            Self::Phantom | Self::Corrupt => Invariant::I3Authentic,
            Self::InconsistentOffset | Self::Duplicate | Self::Hole => Invariant::I4Offsets,
            Self::UncommittedSeen => Invariant::I5Committed,
            Self::SilentSkip | Self::FalseGap => Invariant::I6Signalled,
            Self::NotDelivered | Self::NotSettled | Self::DeliveredTwice => Invariant::I7Groups,
            Self::AckAfterFence | Self::TwoLeaders | Self::EpochReused | Self::MetaDiverged => Invariant::I8Leaders,
            Self::NotConverged => Invariant::I9Converged,
            Self::Diverged => Invariant::I10Agreed,
            Self::Unavailable => Invariant::I11Available,
            Self::NotCaughtUp => Invariant::I12CaughtUp,
            Self::WentBack => Invariant::I13Monotonic,
            Self::InvalidRun => Invariant::I14Covered,
        }
    }

    /// The effect of a finding of this kind on the verdict.
    #[must_use]
    pub fn weight(self) -> Weight {
        match self {
            Self::FalseGap => Weight::Warning,
            Self::InvalidRun => Weight::Invalid,
            Self::Lost
            | Self::UnsignalledLineageChange
            | Self::Reorder
            | Self::Phantom
            | Self::Corrupt
            | Self::InconsistentOffset
            | Self::Duplicate
            | Self::Hole
            | Self::UncommittedSeen
            | Self::SilentSkip
            | Self::NotDelivered
            | Self::NotSettled
            | Self::DeliveredTwice
            | Self::AckAfterFence
            | Self::TwoLeaders
            | Self::EpochReused
            | Self::MetaDiverged
            | Self::NotConverged
            | Self::Diverged
            | Self::Unavailable
            | Self::NotCaughtUp
            | Self::WentBack => Weight::Violation,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The effect of a finding on the verdict.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Weight {
    /// The run passes, but a person should look at the finding.
    Warning,
    /// The run is invalid: it neither passes nor fails, because it proves nothing.
    Invalid,
    /// The run fails.
    Violation,
}

//! Deliberate bugs. Tests switch them on (*plant* them), to prove that the simulator's rules and the history checker
//! detect them.
//!
//! Each bug is a branch in the broker's code that runs only if [`Bug::is_planted`] returns true. Only the simulator
//! plants bugs, one per process, with `sim --plant NAME`. The switch is a global variable, so that production functions
//! need no extra parameter for it.
//!
//! **Invariant:** a build without debug assertions contains no planted bug. There [`Bug::is_planted`] is the constant
//! `false`, and the compiler removes the branch.

use std::sync::atomic::{AtomicU8, Ordering};

use thiserror::Error;

/// The number of the planted bug. 0 when no bug is planted.
static PLANTED: AtomicU8 = AtomicU8::new(0);

/// A bug that the simulator can plant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Bug {
    /// A leader commits messages that only a part of the ISR has.
    AckBeforeIsr = 1,
    /// A follower truncates its log to its high watermark, without comparing epochs.
    TruncateByHw,
    /// A new leader does not know which messages of each producer are stored. So it stores retries a second time.
    ForgetProducers,
    /// A replica forgets producers and retry keys within their retry window.
    ShortRetryWindow,
    /// A process that restarts without its log stays in the ISR.
    KeepIncarnation,
    /// A replica outside the ISR is elected when no member of the ISR lives.
    ElectUnclean,
    /// A full node evicts its oldest messages, whatever the size of their history.
    EvictOldestFirst,
    /// A full node evicts a large history although many messages have expired.
    KeepExpired,
    /// No gate pins a message, so a full node evicts those that a group with `reject` has not read.
    EvictPinned,
    /// A new process evicts before it has the gates of the stored groups.
    EvictWithoutGates,
    /// Pins end when the coordinator has read their messages, although no record has them.
    UnpinWhenRead,
    /// Readers get no notice of a gap.
    SkipGap,
    /// A new subscription misses messages: it uses cached match results from before its patterns were registered.
    StaleMatches,
    /// Followers deliver messages that are not committed.
    ServePastHw,
    /// A vbucket that lost all replicas starts again at offset 0, and so reuses offsets.
    ResetOffsetAfterLoss,
    /// After a leader change, a node that receives relayed messages does not tell the new leader where to continue.
    RelayWithoutPosition,
    /// A frame from another shard overtakes the earlier frames that wait for the same subscriber.
    ReorderPart,
    /// The confirmation of a subscription has only the gaps of its last shard.
    GapsOfOnePart,
    /// A time to live begins at the leader's wall clock, instead of the cluster clock.
    TtlByWallClock,
    /// A consumer group's stored progress marks messages as settled, although members still hold these messages.
    StoreBeforeSettled,
    /// A key_partition of a consumer group moves to another member while the previous member still holds messages.
    MoveHeldPartition,
    /// A consumer group's progress skips its saved messages, but their records are not stored.
    ForgetChunks,
    /// When a member dies or hangs, each of its messages uses an attempt.
    BlameAll,
    /// When a taker dies or hangs, each of its jobs uses an attempt.
    BlameTakenNeighbours,
    /// Each suspect runs alone, and all other jobs wait behind it.
    SuspectsStopQueue,
    /// The jobs from before a failover do not count towards the limit of their key_partition.
    ForgetPlaces,
    /// In a fair group, a key_partition keeps the turn while it has jobs.
    KeepTurn,
    /// A consumer group measures its time without members with the wall clock.
    IdleByWallClock,
    /// The pause of a coordinator counts towards the deadlines of its members.
    CountOwnPause,
    /// A coordinator pushes a dead letter before it has stored the failure.
    UnfencedDeadLetter,
    /// After a failure, a member continues with the later messages of the same key_partition.
    WorkPastFailure,
    /// A reader skips old blocks by a search from before its interest began.
    StaleDigest,
    /// A reader that is behind gets a checkpoint.
    EarlyCheckpoint,
    /// A joint request for history overlooks the first message that a reader has missed in each vbucket.
    JointSkipsFirst,
    /// Idle consumer groups store their positions soon after each message of another key.
    EagerCursors,
    /// A consumer group leaves waiting messages inside a busy member while another member is idle.
    KeepWaiting,
    /// A consumer group compares due times with its wall clock.
    DueByWallClock,
    /// A new coordinator does not know which jobs are taken.
    ForgetLeases,
    /// A new coordinator delivers dead letters again.
    ForgetDead,
    /// A leader compares a condition only with committed values.
    IgnoreUncommitted,
    /// A node reads values from its own copy, without waiting for the writes that the leader has acknowledged.
    ReadOwnCopy,
    /// A leader answers reads without asking its followers whether it still leads.
    ReadUnconfirmed,
    /// A node that stops saves only the messages that it knows as committed.
    SaveCommittedOnly,
    /// The cluster accepts the saved state of an older process than the last one.
    TrustStaleSave,
    /// A start discards each saved copy that may lack a tail, even the last one.
    DiscardStaleSave,
    /// The files of earlier stops keep their room, although a new save lacks it.
    KeepOldFiles,
    /// A file without its oldest messages counts as a whole copy.
    TrustCutSave,
    /// An MQTT host sends packets before the records behind them are committed.
    SendUnstored,
    /// An MQTT host stores its positions, but not the messages in its queues.
    ForgetQueues,
    /// A new MQTT host does not know which publishes wait for their PUBREL.
    ForgetReceived,
    /// A new MQTT host repeats open wills and publishes under another producer id.
    NewHostProducer,
    /// A new MQTT host removes a stored body before all other hosts have said whether they need it.
    ForgetHolders,
    /// A survivor discards its copy when a new lineage begins.
    DiscardSurvivor,
    /// After a leader change, a producer sends to the new leader while earlier messages of the vbucket wait in the old lane.
    OvertakeOldLane,
    /// After a node has refused a request under overload, it passes on the producer's next request before the retry.
    OvertakeRefused,
    /// When other groups fill a node, the limit of a backlog follows its size downwards, and new jobs displace scheduled ones.
    ErodeBacklog,
    /// The evictable values of a share compete with those of all other users.
    EvictAcrossShares,
    /// A backlog may fill its whole share, whatever the values and the other groups use.
    BacklogTakesShare,
    /// A seek drops scheduled jobs and dead letters like waiting jobs.
    SeekDropsParked,
    /// A full backlog drops its oldest jobs, whatever their state.
    DropByAge,
    /// A coordinator sends a named job to a member before it has stored the delivery.
    UnfencedDelivery,
    /// A process that is set aside also leaves the ISRs that need it.
    SpareNeededCopy,
    /// Bytes on any link of a follower count as its progress, so it stays in the ISR although one link has stalled.
    TrustOtherLinks,
    /// A leader names a vbucket as stuck only when it has given up on a follower.
    HideStalledLink,
    /// A re-founding takes the copies of the survivors for complete, and reports no loss.
    TrustSurvivors,
    /// The numbers of a new generation depend only on its founder's state.
    SameNumbers,
    /// A process under a node's name proves that the node's earlier process has ended, at any address.
    NameProvesEnd,
    /// A process with copies follows a generation whose founder has not asked it.
    FollowUnasked,
    /// A process joins any cluster that calls it.
    JoinAnyCaller,
    /// A member whose control log went back keeps its raft id.
    KeepRevertedLog,
    /// A process with the saved file of another side of a split inherits its node's places in the ISRs.
    InheritAcrossSplit,
    /// The kept side of a split stays below the numbers of the other sides.
    KeepLowNumbers,
    /// A process begins the cluster clock by its own wall clock, without a vote.
    FollowOwnClock,
    /// A start discards the stale copies of a file that is more than an hour old, even the last ones.
    DiscardOldSave,
    /// A process keeps its clients while it reaches any other voter.
    TrustAnyPeer,
    /// A process counts as healthy while any of its bytes arrive.
    TrustAnyByte,
}

/// The bug was not planted, because only builds with debug assertions contain the deliberate bugs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("a build without debug assertions contains no planted bugs")]
pub struct NotInThisBuild;

impl Bug {
    /// The bugs that the simulation of the control plane can plant.
    pub const OF_CONTROL: [Self; 12] = [
        Self::TrustSurvivors,
        Self::SameNumbers,
        Self::NameProvesEnd,
        Self::FollowUnasked,
        Self::JoinAnyCaller,
        Self::KeepRevertedLog,
        Self::InheritAcrossSplit,
        Self::KeepLowNumbers,
        Self::FollowOwnClock,
        Self::DiscardOldSave,
        Self::TrustAnyPeer,
        Self::TrustAnyByte,
    ];

    /// Every bug that the simulator of the data plane can plant.
    pub const ALL: [Self; 64] = [
        Self::AckBeforeIsr,
        Self::TruncateByHw,
        Self::ForgetProducers,
        Self::ShortRetryWindow,
        Self::KeepIncarnation,
        Self::ElectUnclean,
        Self::EvictOldestFirst,
        Self::KeepExpired,
        Self::EvictPinned,
        Self::EvictWithoutGates,
        Self::UnpinWhenRead,
        Self::SkipGap,
        Self::StaleMatches,
        Self::ServePastHw,
        Self::ResetOffsetAfterLoss,
        Self::RelayWithoutPosition,
        Self::ReorderPart,
        Self::GapsOfOnePart,
        Self::TtlByWallClock,
        Self::StoreBeforeSettled,
        Self::MoveHeldPartition,
        Self::ForgetChunks,
        Self::BlameAll,
        Self::BlameTakenNeighbours,
        Self::SuspectsStopQueue,
        Self::ForgetPlaces,
        Self::KeepTurn,
        Self::IdleByWallClock,
        Self::CountOwnPause,
        Self::UnfencedDeadLetter,
        Self::WorkPastFailure,
        Self::StaleDigest,
        Self::EarlyCheckpoint,
        Self::JointSkipsFirst,
        Self::EagerCursors,
        Self::KeepWaiting,
        Self::DueByWallClock,
        Self::ForgetLeases,
        Self::ForgetDead,
        Self::IgnoreUncommitted,
        Self::ReadOwnCopy,
        Self::ReadUnconfirmed,
        Self::SaveCommittedOnly,
        Self::TrustStaleSave,
        Self::DiscardStaleSave,
        Self::KeepOldFiles,
        Self::TrustCutSave,
        Self::SendUnstored,
        Self::ForgetQueues,
        Self::ForgetReceived,
        Self::NewHostProducer,
        Self::ForgetHolders,
        Self::DiscardSurvivor,
        Self::OvertakeOldLane,
        Self::OvertakeRefused,
        Self::ErodeBacklog,
        Self::EvictAcrossShares,
        Self::BacklogTakesShare,
        Self::SeekDropsParked,
        Self::DropByAge,
        Self::UnfencedDelivery,
        Self::SpareNeededCopy,
        Self::TrustOtherLinks,
        Self::HideStalledLink,
    ];

    /// The name of the bug in `sim --plant NAME`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::AckBeforeIsr => "ack-before-isr",
            Self::TruncateByHw => "truncate-by-hw",
            Self::ForgetProducers => "forget-producers",
            Self::ShortRetryWindow => "short-retry-window",
            Self::KeepIncarnation => "keep-incarnation",
            Self::ElectUnclean => "elect-unclean",
            Self::EvictOldestFirst => "evict-oldest-first",
            Self::EvictPinned => "evict-pinned",
            Self::EvictWithoutGates => "evict-without-gates",
            Self::UnpinWhenRead => "unpin-when-read",
            Self::KeepExpired => "keep-expired",
            Self::SkipGap => "skip-gap",
            Self::StaleMatches => "stale-matches",
            Self::ServePastHw => "serve-past-hw",
            Self::ResetOffsetAfterLoss => "reset-offset-after-loss",
            Self::RelayWithoutPosition => "relay-without-position",
            Self::ReorderPart => "reorder-part",
            Self::GapsOfOnePart => "gaps-of-one-part",
            Self::TtlByWallClock => "ttl-by-wall-clock",
            Self::StoreBeforeSettled => "store-before-settled",
            Self::MoveHeldPartition => "move-held-partition",
            Self::ForgetChunks => "forget-chunks",
            Self::BlameAll => "blame-all",
            Self::BlameTakenNeighbours => "blame-taken-neighbours",
            Self::SuspectsStopQueue => "suspects-stop-queue",
            Self::ForgetPlaces => "forget-places",
            Self::KeepTurn => "keep-turn",
            Self::IdleByWallClock => "idle-by-wall-clock",
            Self::CountOwnPause => "count-own-pause",
            Self::UnfencedDeadLetter => "unfenced-dead-letter",
            Self::WorkPastFailure => "work-past-failure",
            Self::StaleDigest => "stale-digest",
            Self::EarlyCheckpoint => "early-checkpoint",
            Self::JointSkipsFirst => "joint-skips-first",
            Self::EagerCursors => "eager-cursors",
            Self::KeepWaiting => "keep-waiting",
            Self::DueByWallClock => "due-by-wall-clock",
            Self::ForgetLeases => "forget-leases",
            Self::ForgetDead => "forget-dead",
            Self::IgnoreUncommitted => "ignore-uncommitted",
            Self::ReadOwnCopy => "read-own-copy",
            Self::ReadUnconfirmed => "read-unconfirmed",
            Self::SaveCommittedOnly => "save-committed-only",
            Self::TrustStaleSave => "trust-stale-save",
            Self::DiscardStaleSave => "discard-stale-save",
            Self::KeepOldFiles => "keep-old-files",
            Self::TrustCutSave => "trust-cut-save",
            Self::SendUnstored => "send-unstored",
            Self::ForgetQueues => "forget-queues",
            Self::ForgetReceived => "forget-received",
            Self::NewHostProducer => "new-host-producer",
            Self::ForgetHolders => "forget-holders",
            Self::DiscardSurvivor => "discard-survivor",
            Self::OvertakeOldLane => "overtake-old-lane",
            Self::OvertakeRefused => "overtake-refused",
            Self::ErodeBacklog => "erode-backlog",
            Self::EvictAcrossShares => "evict-across-shares",
            Self::BacklogTakesShare => "backlog-takes-share",
            Self::SeekDropsParked => "seek-drops-parked",
            Self::DropByAge => "drop-by-age",
            Self::UnfencedDelivery => "unfenced-delivery",
            Self::SpareNeededCopy => "spare-needed-copy",
            Self::TrustOtherLinks => "trust-other-links",
            Self::HideStalledLink => "hide-stalled-link",
            Self::TrustSurvivors => "trust-survivors",
            Self::SameNumbers => "same-numbers",
            Self::NameProvesEnd => "name-proves-end",
            Self::FollowUnasked => "follow-unasked",
            Self::JoinAnyCaller => "join-any-caller",
            Self::KeepRevertedLog => "keep-reverted-log",
            Self::InheritAcrossSplit => "inherit-across-split",
            Self::KeepLowNumbers => "keep-low-numbers",
            Self::FollowOwnClock => "follow-own-clock",
            Self::DiscardOldSave => "discard-old-save",
            Self::TrustAnyPeer => "trust-any-peer",
            Self::TrustAnyByte => "trust-any-byte",
        }
    }

    /// Whether this bug is planted in this process.
    #[inline]
    #[must_use]
    pub fn is_planted(self) -> bool {
        cfg!(debug_assertions) && PLANTED.load(Ordering::Relaxed) == self as u8
    }

    /// Plants this bug in the whole process. Replaces a bug that was planted before.
    ///
    /// # Errors
    /// [`NotInThisBuild`] in a build without debug assertions.
    pub fn plant(self) -> Result<(), NotInThisBuild> {
        if cfg!(not(debug_assertions)) {
            return Err(NotInThisBuild);
        }
        PLANTED.store(self as u8, Ordering::Relaxed);
        Ok(())
    }
}

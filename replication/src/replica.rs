//! One replica of one vbucket: its log, its role, and the producers of its messages.

use broky_proto::id::{Epoch, Lineage, Member, Numbered, Offset, ProducerId};
use broky_proto::planted::Bug;

use crate::dedup::{Dedup, Verdict};
use crate::epoch::EpochHistory;
use crate::follower::{AcceptError, AttachError, Attachment, Following, LogSummary};
use crate::leader::{Isr, Leader};
use crate::log::Log;
use crate::producer::SequenceRun;

/// The role of a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Role {
    /// The replica accepts pushes.
    Leader(Leader),
    /// The replica accepts messages from the leader. Only the leader knows whether this follower is in sync.
    Follower(Following),
    /// The replica has no role, and accepts no messages.
    Idle,
}

/// The decision of a replica about a pushed message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Append {
    /// The message is stored at this offset, but not committed.
    Stored(Offset),
    /// An earlier attempt stored the message, at this offset. The offset is `None` if the replica has forgotten it.
    Duplicate(Option<Offset>),
    /// The message is not stored. Either it has an old producer epoch, or an earlier message of its producer was
    /// rejected and must be retried first.
    OutOfSequence,
    /// The message is not stored, because a later message of its producer was stored first. No retry can succeed. See
    /// [`Verdict::TooLow`].
    TooLow,
    /// It is unknown whether the message was stored, because the state of its producer was evicted.
    Forgotten,
    /// The message is not stored. Either the ISR is too small, or the leader waits for more offsets. A leader reserves
    /// its offsets in advance through raft, so that no later log reuses them. Retry later.
    NotEnoughReplicas,
    /// The message is not stored, because this replica does not lead. Retry at the leader.
    NotLeader,
}

/// One replica of one vbucket.
#[derive(Clone, Debug)]
pub struct Replica {
    log: Log,
    epochs: EpochHistory,
    dedup: Dedup,
    role: Role,
    /// See [`LogSummary::synced`].
    synced: Epoch,
    /// See [`LogSummary::is_cut`].
    is_cut: bool,
    /// Whether this follower has entered its lineage, but has not had a leader's whole log since.
    lacks_tail: bool,
}

impl Replica {
    /// An empty replica without a role. Its first message gets the offset `base`.
    #[must_use]
    pub fn new(lineage: Lineage, base: Offset) -> Self {
        Self {
            log: Log::new(lineage, base),
            epochs: EpochHistory::default(),
            dedup: Dedup::default(),
            role: Role::Idle,
            synced: Epoch::default(),
            is_cut: false,
            lacks_tail: false,
        }
    }

    /// A replica without a role that continues a saved log. `None` when the bounds are out of order.
    #[must_use]
    pub fn reopen(summary: LogSummary) -> Option<Self> {
        let LogSummary { lineage, start, end, epochs, high_watermark, holes, synced, is_cut, .. } = summary;
        let mut replica = Self { epochs, synced, is_cut, ..Self::new(lineage, start) };
        for hole in holes {
            if hole.is_empty() || hole.start < replica.log.end() {
                return None;
            }
            replica.log.extend(hole.start.since(replica.log.end()));
            replica.log.commit(hole.start);
            replica.log.add_hole(hole.end);
        }
        let is_ordered = (replica.log.end()..=end).contains(&high_watermark);
        replica.log.extend(end.since(replica.log.end()));
        replica.log.commit(high_watermark);
        is_ordered.then_some(replica)
    }

    /// Removes the committed messages below `to` from a reopened log, because its file lacks them.
    pub fn cut(&mut self, to: Offset) {
        self.is_cut |= to > self.log.start() && !Bug::TrustCutSave.is_planted();
        self.evict(to);
    }

    /// Becomes the leader of `epoch`. All messages in the log stay, because the previous leader may have committed them
    /// without this replica knowing it. They are committed again in the new epoch.
    ///
    /// # Panics
    /// When `epoch` is not above every epoch of the log.
    pub fn lead(&mut self, epoch: Epoch, me: Member, isr: Isr) {
        self.epochs.begin(epoch, self.log.end());
        self.is_cut = false;
        // A deliberate bug that tests the simulator: the new leader forgets the producers, so retries of stored
        // messages look new.
        if Bug::ForgetProducers.is_planted() {
            self.dedup = Dedup::default();
        }
        self.dedup.note_complete();
        self.role = Role::Leader(Leader::new(epoch, me, self.log.end(), isr));
    }

    /// Becomes the leader of `epoch`, in a lineage that this log does not reach. The replica rejects all messages until
    /// [`Replica::open`].
    pub fn recover(&mut self, epoch: Epoch, me: Member, isr: Isr) {
        self.forget_unused_epoch();
        let mut leader = Leader::new(epoch, me, self.log.end(), isr);
        leader.begin_survey();
        self.role = Role::Leader(leader);
    }

    /// Whether this replica is between [`Replica::recover`] and [`Replica::open`].
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.leader().is_some_and(|leader| leader.survey().is_some())
    }

    /// Commits the messages that another copy knows as committed. Call this before [`Replica::open`].
    pub fn commit_surveyed(&mut self) {
        if let Some(survey) = self.leader().and_then(Leader::survey) {
            self.log.commit(survey.committed(&self.summary()));
        }
    }

    /// Continues this log in `lineage`, whose first offset is `base`. A hole follows the committed messages, and the
    /// uncommitted ones get the offsets from `base` on.
    ///
    /// # Panics
    /// When the replica is not recovering.
    pub fn open(&mut self, lineage: Lineage, base: Offset) {
        assert!(self.is_recovering(), "only a recovering leader opens a lineage");
        let epoch = self.epoch();
        let committed = self.log.high_watermark();
        if committed < base {
            let uncommitted = self.log.end().since(committed);
            self.log.truncate(committed);
            self.log.add_hole(base);
            self.log.extend(uncommitted);
            self.epochs.truncate(committed);
            self.epochs.begin(epoch, base);
            self.dedup.move_from(committed, base);
        } else {
            self.epochs.begin(epoch, self.log.end());
        }
        self.dedup.note_complete();
        self.log.continue_in(lineage);
        self.note_synced(epoch);
        self.is_cut = false;
        let end = self.log.end();
        self.leader_mut().into_iter().for_each(|leader| leader.end_survey(end));
        self.advance_high_watermark();
    }

    /// Follower only: appends a hole that ends at `to`.
    ///
    /// # Panics
    /// When the log has uncommitted messages, or ends at or above `to`.
    pub fn add_hole(&mut self, to: Offset) {
        self.log.add_hole(to);
    }

    /// Records that this replica has the whole log of the leader of `epoch`.
    pub fn note_synced(&mut self, epoch: Epoch) {
        self.synced = epoch;
        self.lacks_tail = false;
    }

    /// Whether this copy may lack the messages that [`Replica::open`] has moved behind the hole. Only [`Replica::note_synced`]
    /// proves that it has them all.
    #[must_use]
    pub fn lacks_tail(&self) -> bool {
        self.lacks_tail
    }

    /// Restores [`Replica::lacks_tail`] in a reopened log.
    pub fn set_lacks_tail(&mut self, lacks_tail: bool) {
        self.lacks_tail = lacks_tail;
    }

    /// Becomes a follower of the leader of `epoch`. It accepts no message before [`Replica::attach`].
    pub fn follow(&mut self, epoch: Epoch, leader: Member) {
        self.forget_unused_epoch();
        self.role = Role::Follower(Following { epoch, leader, is_attached: false });
    }

    /// Gives up the replica's role. Call this when the leader is unknown, or when this copy is no longer needed.
    pub fn rest(&mut self) {
        self.forget_unused_epoch();
        self.role = Role::Idle;
    }

    /// Removes an epoch in which this replica has led, but has neither stored a message nor reached its ISR. The successor may
    /// commit a longer tail of the epoch before. In a recovery, this copy must not win over one with that tail.
    fn forget_unused_epoch(&mut self) {
        // Without an earlier `synced`, only the epoch may show that this copy is usable.
        if self.synced > Epoch::default() && self.epochs.latest() > Some(self.synced) {
            self.epochs.truncate(self.log.end());
        }
    }

    /// A summary of this log, for the leader to compare with its own.
    #[must_use]
    pub fn summary(&self) -> LogSummary {
        LogSummary {
            lineage: self.log.lineage(),
            start: self.log.start(),
            end: self.log.end(),
            epochs: self.epochs.clone(),
            high_watermark: self.log.high_watermark(),
            holes: self.log.holes().to_vec(),
            synced: self.synced,
            lacks_values: false,
            lacks_producers: self.dedup.known_end() < self.log.high_watermark(),
            is_cut: self.is_cut,
        }
    }

    /// Like [`Replica::attachment`], for a follower that has no commit in this lineage, whose first offset is `base`.
    /// Its copy may have another tail than the one that was continued. It stays only if both logs prove a common part.
    #[must_use]
    pub fn attachment_across(&self, follower: &LogSummary, base: Offset) -> Attachment {
        let start = self.log.start();
        let is_provable = start < base && follower.start < base;
        match self.summary().common_end(follower) {
            Some(to) if is_provable && to >= start && to >= follower.high_watermark => Attachment::Keep { to },
            Some(_) | None => Attachment::Replace { start },
        }
    }

    /// Compares a follower's log with this leader's log. Returns the offset at which the follower must continue to
    /// copy.
    #[must_use]
    pub fn attachment(&self, follower: &LogSummary) -> Attachment {
        let start = self.log.start();
        if follower.lineage != self.log.lineage() {
            return Attachment::Restart { start };
        }
        // If the logs have no epoch in common, assume that they agree only below `follower.start`. The follower has
        // evicted the messages below that offset. Only committed messages are evicted, and those are the same on all
        // replicas.
        let common = self.epochs.common_end(self.log.end(), &follower.epochs, follower.end).or(Some(follower.start));
        match common {
            Some(to) if to >= start && to >= follower.start && to <= self.log.end() => Attachment::Keep { to },
            Some(_) | None => Attachment::Restart { start },
        }
    }

    /// Truncates or restarts this follower's log, as the leader of `epoch` has decided. From now on, the follower
    /// accepts that leader's messages.
    ///
    /// The messages that follow can lack their producers. So the leader sends those before the follower can join the ISR.
    ///
    /// # Errors
    /// See [`AttachError`]; nothing changed.
    pub fn attach(&mut self, epoch: Epoch, lineage: Lineage, attachment: Attachment) -> Result<(), AttachError> {
        let Role::Follower(following) = &mut self.role else {
            return Err(AttachError::OtherEpoch { asked: epoch, known: Epoch::default() });
        };
        if following.epoch != epoch {
            return Err(AttachError::OtherEpoch { asked: epoch, known: following.epoch });
        }
        if let Attachment::Replace { start } = attachment {
            let role = Role::Follower(Following { is_attached: true, ..*following });
            *self = Self { role, lacks_tail: true, ..Self::new(lineage, start) };
            return Ok(());
        }
        let (next, high_watermark) = (attachment.next(), self.log.high_watermark());
        if next < high_watermark {
            return Err(AttachError::Diverged { next, high_watermark });
        }
        let end = self.log.end();
        if matches!(attachment, Attachment::Keep { .. }) && next > end {
            return Err(AttachError::Short { next, end });
        }
        following.is_attached = true;
        self.is_cut = false;
        self.lacks_tail |= lineage != self.log.lineage();
        self.log.continue_in(lineage);
        match attachment {
            Attachment::Keep { to } => {
                // `TruncateByHw` is a deliberate bug that tests the simulator. The follower's high watermark may be
                // stale, so truncating to it can remove committed messages (KIP-101).
                self.log.truncate(if Bug::TruncateByHw.is_planted() { high_watermark } else { to });
                self.epochs.truncate(self.log.end());
            }
            // The leader's log starts exactly at this follower's high watermark. So the follower drops only its
            // uncommitted messages: the leader's messages continue the committed ones without a hole.
            Attachment::Restart { start } if start == high_watermark => {
                self.log.truncate(high_watermark);
                self.epochs.truncate(high_watermark);
            }
            Attachment::Restart { start } | Attachment::Replace { start } => {
                self.synced = Epoch::default();
                self.log.truncate(high_watermark);
                self.log.skip_to(start);
                self.epochs.clear();
            }
        }
        self.dedup.set_known_end(self.dedup.known_end().min(high_watermark));
        let is_kept = matches!(attachment, Attachment::Keep { .. });
        self.dedup.truncate(if is_kept { self.log.end() } else { high_watermark });
        Ok(())
    }

    /// Follower only: appends `count` replicated messages, starting at the offset `first`.
    ///
    /// `leader_epoch` is the epoch of the sending leader. `epoch` is the epoch in which the messages were first
    /// written, which can be older.
    ///
    /// # Errors
    /// See [`AcceptError`]; nothing changed.
    pub fn accept(&mut self, leader_epoch: Epoch, first: Offset, count: u64, epoch: Epoch) -> Result<(), AcceptError> {
        match &self.role {
            Role::Follower(following) if following.is_attached && following.epoch == leader_epoch => {}
            Role::Follower(_) | Role::Leader(_) | Role::Idle => {
                return Err(AcceptError::NotAttached { asked: leader_epoch });
            }
        }
        let end = self.log.end();
        if first != end {
            return Err(AcceptError::Hole { first, end });
        }
        let last = self.epochs.latest().unwrap_or_default();
        if epoch < last || epoch > leader_epoch {
            return Err(AcceptError::EpochOrder { epoch, last, leader: leader_epoch });
        }
        if epoch > last {
            self.epochs.begin(epoch, end);
        }
        self.log.extend(count);
        Ok(())
    }

    /// Undoes `accept`: removes the messages from offset `to` on. A follower calls this when it has accepted a part of
    /// a block, and must then reject the whole block.
    pub fn retract(&mut self, to: Offset) {
        self.log.truncate(to);
        self.epochs.truncate(to);
    }

    /// Follower only: records that all messages below `to` are committed. Returns whether the high watermark moved.
    #[inline]
    pub fn commit_to(&mut self, to: Offset) -> bool {
        match &self.role {
            Role::Follower(_) => self.log.commit(to),
            Role::Leader(_) | Role::Idle => false,
        }
    }

    /// Follower only: records the producer of accepted messages. If this replica becomes the leader, it can then
    /// recognise retries.
    pub fn note_producer(&mut self, producer: ProducerId, run: SequenceRun) {
        self.dedup.replicated(producer, run, self.log.high_watermark());
    }

    /// The leader state, to update followers and the ISR. `None` when this replica does not lead.
    pub fn leader_mut(&mut self) -> Option<&mut Leader> {
        match &mut self.role {
            Role::Leader(leader) => Some(leader),
            Role::Follower(_) | Role::Idle => None,
        }
    }

    /// The leader state. `None` when this replica does not lead.
    #[must_use]
    pub fn leader(&self) -> Option<&Leader> {
        match &self.role {
            Role::Leader(leader) => Some(leader),
            Role::Follower(_) | Role::Idle => None,
        }
    }

    /// Assigns an offset to a pushed message, or says why the message is not stored. Pass `None` to append without
    /// deduplication.
    #[inline]
    pub fn append(&mut self, message: Option<Numbered>) -> Append {
        let Role::Leader(leader) = &self.role else { return Append::NotLeader };
        if let Some(message) = message {
            match self.dedup.check(message) {
                Verdict::New => {}
                Verdict::Duplicate(offset) => {
                    self.dedup.came_again(message);
                    return Append::Duplicate(offset);
                }
                Verdict::OutOfSequence => {
                    self.dedup.refused(message);
                    return Append::OutOfSequence;
                }
                Verdict::TooLow => {
                    self.dedup.came_again(message);
                    return Append::TooLow;
                }
                Verdict::Forgotten => {
                    self.dedup.came_again(message);
                    return Append::Forgotten;
                }
            }
        }
        if leader.is_frozen() || !leader.has_offsets(self.log.end()) {
            if let Some(message) = message {
                self.dedup.refused(message);
            }
            return Append::NotEnoughReplicas;
        }
        let offset = self.log.extend(1);
        if let Some(message) = message {
            self.dedup.stored(message, 1, offset, self.log.high_watermark());
        }
        Append::Stored(offset)
    }

    /// The fast path for a batch: assigns offsets to `count` pushed messages with consecutive sequence numbers, and
    /// returns the first offset. `first` identifies the first message, or is `None` to skip deduplication.
    ///
    /// Returns `None` and changes nothing if any message may be a duplicate or may have to be rejected. Then call
    /// [`Replica::append`] for each message.
    #[inline(always)]
    pub fn append_run(&mut self, first: Option<Numbered>, count: u64) -> Option<Offset> {
        let Role::Leader(leader) = &self.role else { return None };
        let last = self.log.end().plus(count.checked_sub(1)?);
        if leader.is_frozen() || !leader.has_offsets(last) {
            return None;
        }
        let (end, committed) = (self.log.end(), self.log.high_watermark());
        if first.is_some_and(|first| !self.dedup.store_if_new(first, count, end, committed)) {
            return None;
        }
        Some(self.log.extend(count))
    }

    /// Records that the shard rejected a message without calling [`Replica::append`], for example for lack of memory.
    /// Until the producer retries this message, the replica rejects the producer's later messages.
    pub fn refuse(&mut self, message: Numbered) {
        match self.dedup.check(message) {
            Verdict::New | Verdict::OutOfSequence => self.dedup.refused(message),
            Verdict::Duplicate(_) | Verdict::TooLow | Verdict::Forgotten => {}
        }
    }

    /// Records that the shard rejected a new message for good, without calling [`Replica::append`]. No retry will
    /// arrive, so the producer's later messages do not wait for one.
    pub fn dismiss(&mut self, message: Numbered) {
        self.dedup.came_again(message);
    }

    /// Records that this shard rejected a message before the replica became the leader. The sender will retry the
    /// message. Until then, later messages of the same producer are rejected.
    pub fn refused_before(&mut self, message: Numbered) {
        self.dedup.refused_before(message);
    }

    /// Commits the messages that all in-sync replicas hold, if the ISR is large enough. Returns whether the high
    /// watermark moved.
    #[inline(always)]
    pub fn advance_high_watermark(&mut self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let Some(to) = leader.committable(self.log.end()) else { return false };
        self.synced = leader.epoch();
        self.log.commit(to)
    }

    /// Takes a follower's acknowledgement. Returns whether the high watermark moved.
    pub fn handle_ack(&mut self, member: Member, log_end: Offset) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        leader.handle_ack(member, log_end) && self.advance_high_watermark()
    }

    /// Removes committed messages below `to`, which the shard has evicted.
    ///
    /// # Panics
    /// When `to` lies above the high watermark.
    #[inline]
    pub fn evict(&mut self, to: Offset) {
        self.log.evict(to);
        self.epochs.evict(self.log.start());
    }

    /// The start, the high watermark and the end of the log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The latest epoch of the log, or zero when the log has none. At a leader, this is the epoch in which it leads.
    #[inline]
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        // At a leader, `Leader::epoch` equals `epochs.latest()`. Try the former first, because reading `epochs` would
        // miss the CPU cache.
        self.leader().map(Leader::epoch).or_else(|| self.epochs.latest()).unwrap_or_default()
    }

    /// The epoch in which the message at `offset` was stored. `None` when the [`EpochHistory`] no longer reaches back
    /// to `offset`.
    #[must_use]
    pub fn epoch_at(&self, offset: Offset) -> Option<Epoch> {
        self.epochs.epoch_at(offset)
    }

    /// The replica's current role: leader, follower or idle.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Advances the retry window by one step. Leave at least [`retry_window_step`](crate::retry_window_step) between two calls.
    pub fn age_retries(&mut self) {
        self.dedup.age(self.log.end());
    }

    /// The producers and retry keys, to forget old ones, or to add those of another replica.
    pub fn dedup_mut(&mut self) -> &mut Dedup {
        &mut self.dedup
    }

    /// The producers known to this replica.
    #[must_use]
    pub fn dedup(&self) -> &Dedup {
        &self.dedup
    }

    /// Checks the log's bounds and the leader's epoch.
    ///
    /// # Panics
    /// When a bound or the epoch is wrong.
    pub fn check_invariants(&self) {
        self.log.check_invariants();
        if let Some(leader) = self.leader().filter(|leader| leader.survey().is_none()) {
            assert_eq!(self.epochs.latest(), Some(leader.epoch()), "a leader writes under its own epoch");
        }
    }
}

#[cfg(test)]
#[path = "replica_tests.rs"]
mod tests;

//! Decides the next actions of a group's coordinator. The coordinator delivers messages, pushes dead letters, reports
//! gaps (lost messages), and stores the group's progress.

use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use crate::clock::Elapsed;
use crate::group::Group;
use crate::members::{Member, Presence};
use crate::message::{DeadReason, Message, State};
use crate::options::Mode;
use crate::outbox::{Assignment, DeadLetter, Outbox};
use crate::pool::Key;
use crate::record::{Progress, Roster};
use crate::vbucket::Known;

/// A group stores its progress at most once per interval, so that under load one record covers many acknowledgements.
/// An idle group stores an acknowledgement at once.
pub const STORE_INTERVAL: Duration = Duration::from_millis(20);
/// Positions that only cursors have moved wait this long for their record. The shards of a node send their cursors at
/// slightly different times, and one record should cover them all.
pub const CURSORS_WAIT: Duration = Duration::from_millis(150);

/// Tracks the records that store a group's progress: which of them are outdated, and which the coordinator is storing
/// now.
#[derive(Default)]
pub(crate) struct Records {
    /// The vbuckets whose stored record no longer matches the state of the group.
    dirty: Vec<VBucketId>,
    /// Whether the stored roster (options and members) is missing or outdated.
    pub(crate) is_roster_dirty: bool,
    /// Whether a caller waits for the next batch. That batch is due at once, even without a change.
    pub(crate) is_awaited: bool,
    /// Whether the stored reading of the group's own clock is too old.
    pub(crate) is_clock_dirty: bool,
    /// When the group took that reading.
    pub(crate) clock_at: Timestamp,
    /// When to store the positions that cursors have moved. `None` until a flush has seen such a position.
    cursors_at: Option<Timestamp>,
    /// Whether the coordinator is storing a batch of records. The next batch waits until this batch is committed.
    is_storing: bool,
    /// The earliest time at which the coordinator may store the next batch of records.
    next_at: Timestamp,
    /// The number of batches so far.
    batches: u64,
}

impl Records {
    pub(crate) fn new() -> Self {
        Self { is_roster_dirty: true, ..Self::default() }
    }

    pub(crate) fn shrink(&mut self) {
        self.dirty.shrink_to_fit();
    }
}

impl Group {
    /// Puts all actions that are possible now into `out`: deliveries, dead letters, gap reports and records. Call this
    /// after each batch of events, such as new messages or acks, and after [`Group::handle_timeout`].
    pub fn flush(&mut self, now: Timestamp, out: &mut Outbox) {
        self.drop_expired();
        self.recall_successors();
        if self.take_over.is_none() {
            self.make_way(now);
            self.assign(now, out);
            self.answer_takers(now, out);
            self.push_dead_letters(out);
        }
        self.flush_recalls(now, out);
        self.enforce_limit();
        self.watch_history(now);
        if self.take_over.is_none() {
            self.report_gaps(now, out);
        }
        self.backlog.handle_time(now, self.room.may_save);
        if self.vbuckets.has_moved() {
            self.records.cursors_at.get_or_insert(now.plus(CURSORS_WAIT));
        }
        self.store(now, out);
    }

    /// Returns the time at which to call [`Group::handle_timeout`]. Ask again after each call that changes the group,
    /// such as an ack or a flush.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        let deadline = self.first_deadline();
        let delay = self.schedule.first_delayed().map(|(until, ..)| *until);
        let take_over = self.take_over.as_ref().map(|take_over| take_over.until);
        let store = self.next_store().into_iter().chain(self.backlog.period_end).min();
        let credit = self.members.first_credit_deadline().map(|(deadline, _)| deadline);
        let times = [
            deadline,
            delay,
            take_over,
            store,
            credit,
            self.members.waits_until,
            self.gaps.deadline,
            self.recalls.due_at,
            self.recalls.way_at.filter(|_| self.schedule.outstanding.messages > 1 && self.take_over.is_none()),
            self.first_due(),
        ];
        times.into_iter().flatten().min()
    }

    /// Handles all deadlines and delays that have expired:
    ///
    /// - When a message is past its ack deadline, the group takes the message back from its member.
    /// - With key affinity, a member that has no credit and holds no message must grant credit within `ack_deadline`.
    ///   Otherwise its key_partitions move to other members.
    /// - When the delay of a nack is over, the group can deliver the message again.
    /// - When a new coordinator has waited [`REJOIN_MAX`](crate::REJOIN_MAX) for members to rejoin, it stops waiting.
    pub fn handle_timeout(&mut self, now: Timestamp) {
        if self.take_over.as_ref().is_some_and(|take_over| take_over.until <= now) {
            self.end_take_over();
        }
        self.take_back_late(now);
        self.end_leases(now);
        self.queue_due();
        while let Some((_, member)) = self.members.first_credit_deadline().filter(|(deadline, _)| *deadline <= now) {
            self.members.set_presence(member, Presence::OutOfCredit);
            self.partitions.handle_left(member, &mut self.members);
        }
        while let Some(&(until, vbucket, offset)) = self.schedule.first_delayed().filter(|(until, ..)| *until <= now) {
            match self.vbuckets.at(vbucket).find(offset) {
                Known::Unsettled(key) => self.release(key, None),
                Known::Settled | Known::Ahead => {
                    unreachable!(
                        "message {offset} of vbucket {vbucket} is delayed until {until:?}, but not in the group"
                    )
                }
            }
        }
    }

    /// Call this when a dead letter is committed. The group then removes the original message, which `vbucket` and
    /// `offset` identify.
    pub fn handle_dead_letter(&mut self, vbucket: VBucketId, offset: Offset) {
        if let Some(key) = self.find_unsettled(vbucket, offset)
            && matches!(self.messages[key].state, State::DeadLetterSent)
        {
            self.stats.dead_letters += 1;
            self.settle(key);
        }
    }

    /// [`Group::flush`] returns records for the caller to store. Call this method when all of them are committed.
    pub fn handle_stored(&mut self) {
        self.records.is_storing = false;
    }

    /// Whether the stored state is complete: no record is outdated, and none waits for its commit.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        !self.records.is_storing && self.next_store().is_none()
    }

    /// The number of batches of records that the group has requested, and the number of those that are committed. A change
    /// is stored when a batch that was requested after it is committed.
    #[must_use]
    pub fn batches(&self) -> (u64, u64) {
        (self.records.batches, self.records.batches - u64::from(self.records.is_storing))
    }

    /// When the next batch of records is due. `None` when there is nothing to store, or a batch waits for its commit.
    fn next_store(&self) -> Option<Timestamp> {
        let Records { is_storing, is_roster_dirty, is_clock_dirty, dirty, next_at, cursors_at, .. } = &self.records;
        if *is_storing {
            return None;
        }
        // Unsaved messages can keep the coordinator from reading, so they do not wait for the interval.
        if self.must_save() || self.records.is_awaited {
            return Some(Timestamp::default());
        }
        if *is_roster_dirty || *is_clock_dirty || !dirty.is_empty() || self.backlog.is_dirty() {
            return Some(*next_at);
        }
        self.vbuckets.has_moved().then(|| cursors_at.unwrap_or_default().max(*next_at))
    }

    /// The present progress in a vbucket that has a stored position. Call this only between a flush and the next input.
    pub(crate) fn stored_progress(&self, id: VBucketId) -> Option<Progress> {
        let gap = self.gaps.unconfirmed(id);
        let mut progress = match self.vbuckets.active(id) {
            Some(vbucket) if vbucket.stored_end.is_none() && !vbucket.is_dirty => return None,
            Some(vbucket) => vbucket.progress(&self.messages, gap, self.delays.marks(self.own_clock)),
            None => {
                self.vbuckets.resting(id).map(|(lineage, end)| Progress { lineage, end, gap, ..Progress::default() })?
            }
        };
        progress.needs_backlog = self.backlog.has_chunks();
        if Bug::StoreBeforeSettled.is_planted() {
            progress.unsettled.clear();
        }
        Some(progress)
    }

    /// Marks the stored progress of a vbucket as outdated, so that a later flush stores it again.
    pub(crate) fn mark_dirty(&mut self, id: VBucketId) {
        if !std::mem::replace(&mut self.vbuckets.at(id).is_dirty, true) {
            self.records.dirty.push(id);
        }
    }

    fn assign(&mut self, now: Timestamp, out: &mut Outbox) {
        let deadline = now.plus(self.options.ack_deadline);
        self.members.waits_until = None;
        self.members.note_ready(now);
        while self.may_assign()
            && let Some((key, holder)) = self.next_assignment(now)
        {
            if self.leases.member == Some(holder) {
                self.lease(now, key, holder, out);
                continue;
            }
            self.count_delivery(now, key, holder);
            let message = &self.messages[key];
            self.members.all[holder].is_isolated = message.is_suspect(self.options.max_attempts);
            out.assignments.push(Assignment {
                member: self.members.all[holder].id,
                vbucket: message.vbucket,
                offset: message.offset,
                attempt: message.attempts,
                is_retried: message.is_released,
                body: message.body.clone().unwrap_or_default(),
            });
            self.transition(key, State::Outstanding { holder, since: now });
        }
        if self.options.mode == Mode::KeyAffinity {
            self.members.await_credit(deadline);
        }
    }

    #[inline]
    pub(crate) fn count_delivery(&mut self, now: Timestamp, key: Key<Message>, member: Key<Member>) {
        if std::mem::take(&mut self.messages[key].is_revived) {
            self.mark_urgent(key);
        }
        let message = &mut self.messages[key];
        self.schedule.owes_fresh = message.failures > 1;
        message.attempts = message.attempts.saturating_add(1);
        message.is_inherited = false;
        self.stats.deliveries += 1;
        self.stats.redeliveries += u64::from(message.attempts > 1);
        self.members.handle_delivered(now, member);
    }

    fn push_dead_letters(&mut self, out: &mut Outbox) {
        while let Some(key) = self.schedule.first_dead_letter() {
            let message = &self.messages[key];
            out.dead_letters.push(DeadLetter {
                vbucket: message.vbucket,
                offset: message.offset,
                attempts: message.attempts,
                reason: message.dead.unwrap_or(DeadReason::Attempts),
                error: message.error.as_deref().cloned().unwrap_or_default(),
                body: message.body.clone().unwrap_or_default(),
            });
            self.transition(key, State::DeadLetterSent);
            self.mark_urgent(key);
        }
    }

    fn store(&mut self, now: Timestamp, out: &mut Outbox) {
        if self.next_store().is_none_or(|due| now < due) {
            return;
        }
        if self.records.is_roster_dirty {
            let is_idle = self.roster_members().next().is_none();
            self.idle = is_idle.then(|| self.idle.unwrap_or((now, Duration::ZERO)));
        }
        // Only a record proves to the caller that this coordinator is not deposed.
        self.records.is_clock_dirty |= std::mem::take(&mut self.records.is_awaited) && self.records.dirty.is_empty();
        let has_delays = self.schedule.first_delayed().is_some() || !self.delays.0.is_empty();
        if std::mem::take(&mut self.records.is_clock_dirty) || self.records.is_roster_dirty || has_delays {
            self.records.clock_at = now;
            out.elapsed = Some(Elapsed {
                unix_ns: self.own_clock.unix_ns_at(now),
                idle: self.idle_for(now).unwrap_or_default(),
                cluster_ns: Some(self.clock.cluster_ns_at(now)),
            });
        }
        self.store_backlog(out);
        self.store_progress(out);
        if std::mem::take(&mut self.records.is_roster_dirty) {
            let members: Vec<_> = self.roster_members().map(|(id, name)| (id, name.clone())).collect();
            self.timeline.idle_since = match self.timeline.idle_since {
                _ if !members.is_empty() => 0,
                0 => self.clock.unix_ns_at(now),
                since => since,
            };
            out.roster = Some(Roster { options: self.options.clone(), members, timeline: self.timeline });
        }
        self.messages.trim();
        self.partitions.trim();
        self.records.batches += 1;
        (self.records.is_storing, self.records.next_at) = (true, now.plus(STORE_INTERVAL));
    }

    fn store_progress(&mut self, out: &mut Outbox) {
        out.has_cursors = self.records.cursors_at.take().is_some();
        for id in self.vbuckets.take_moved() {
            match self.vbuckets.active(id) {
                Some(_) => self.mark_dirty(id),
                None => out.progress.extend(self.stored_progress(id).map(|progress| (id, progress))),
            }
        }
        let mut dirty = std::mem::take(&mut self.records.dirty);
        for id in dirty.drain(..) {
            let Some(progress) = self.stored_progress(id) else { unreachable!("vbucket {id} is dirty, and unknown") };
            let vbucket = self.vbuckets.at(id);
            (vbucket.is_dirty, vbucket.stored_end) = (false, Some(progress.end));
            out.progress.push((id, progress));
        }
        self.records.dirty = dirty;
    }
}

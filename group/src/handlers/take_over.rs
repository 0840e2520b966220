//! Continues a group at a new coordinator.
//!
//! The members of the previous coordinator may still hold messages. So the group delivers nothing until they have joined
//! again, and have *claimed* their messages. It reads the log meanwhile, because the log evicts. Messages stay in the state
//! [`State::Unread`] until the wait ends. Only then is it known which of them are redeliveries, and which are lost.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Epoch, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use crate::backlog::{BacklogRecord, Place};
use crate::clock::Clock;
use crate::group::{Group, MESSAGES_HELD_MAX};
use crate::join::Held;
use crate::members::{Member, MemberId};
use crate::message::{Message, State};
use crate::options::Mode;
use crate::pool::Key;
use crate::postponed::Postponed;
use crate::record::{Progress, RecordError, Roster, Timeline, UnsettledRun};
use crate::vbucket::Known;

/// A new coordinator waits at most this long until the members of the previous one have joined again. Then it
/// redelivers the messages of the missing members.
pub const REJOIN_MAX: Duration = Duration::from_secs(3);

/// The period in which a new coordinator waits for the group's members to rejoin. A member that rejoins in this period
/// keeps its messages.
#[derive(Default)]
pub(crate) struct TakeOver {
    /// Id and name of the members that the group still waits for.
    pub(crate) awaited: Vec<(MemberId, String)>,
    pub(crate) until: Timestamp,
    /// With key affinity: the highest claimed offset of each key_partition.
    claimed: BTreeMap<Token, Offset>,
}

impl TakeOver {
    /// Starts the wait. Returns `None` when there is no member to wait for.
    pub(crate) fn new(now: Timestamp, awaited: Vec<(MemberId, String)>) -> Option<Self> {
        (!awaited.is_empty()).then(|| Self { awaited, until: now.plus(REJOIN_MAX), claimed: BTreeMap::new() })
    }
}

impl Group {
    /// Restores a group at a new coordinator, from the group's last committed records. The caller must resume the
    /// group's subscription at [`Group::positions`]. `clock` has the stored reading of the group's own clock, if there is one.
    ///
    /// The group delivers nothing until the members in `roster` have rejoined, or [`REJOIN_MAX`] has passed.
    ///
    /// # Errors
    /// A record of the backlog is invalid.
    pub fn take_over(
        clock: Clock,
        epoch: Epoch,
        roster: Roster,
        progress: impl IntoIterator<Item = (VBucketId, Progress)>,
        backlog: &[BacklogRecord],
    ) -> Result<Self, RecordError> {
        let mut group = Self::new(clock, epoch, roster.options);
        let started_at = Some(roster.timeline.started_at).filter(|at| *at != 0).unwrap_or(clock.unix_ns);
        group.timeline = Timeline { started_at, has_own_clock: true, ..roster.timeline };
        progress.into_iter().for_each(|(id, progress)| group.restore_progress(id, progress));
        group.restore_backlog(backlog)?;
        match TakeOver::new(clock.now, roster.members) {
            Some(take_over) => group.take_over = Some(take_over),
            None => group.end_take_over(),
        }
        Ok(group)
    }

    fn restore_progress(&mut self, id: VBucketId, progress: Progress) {
        if progress.is_plain() {
            return self.vbuckets.rest_at(id, progress.lineage, progress.end);
        }
        let vbucket = self.vbuckets.at(id);
        (vbucket.lineage, vbucket.next, vbucket.recorded) = (progress.lineage, progress.floor(), progress.end);
        vbucket.delivered = progress.end;
        vbucket.stored_end = Some(progress.end);
        vbucket.postponed = Postponed::new(progress.postponed);
        let delivered = progress.unsettled.iter().filter(|run| run.attempts > 0);
        vbucket.claimed = delivered.map(UnsettledRun::end).max().unwrap_or_default();
        for run in progress.unsettled {
            for index in 0..run.count {
                let offset = run.first.plus(index);
                vbucket.expect(offset, self.messages.insert(Message::new(id, offset, run.attempts)));
            }
        }
        progress.settled.into_iter().for_each(|offset| vbucket.expect_settled(offset));
        for (offset, mark) in progress.marks {
            if let Known::Unsettled(key) = self.vbuckets.at(id).find(offset) {
                self.restore_mark(key, mark);
            }
        }
        if let Some(gap) = progress.gap {
            self.note_gap(id, gap);
        }
    }

    /// Stops waiting for a member. Ends the wait when this member was the last one.
    pub(crate) fn no_longer_await(&mut self, id: MemberId) {
        let Some(take_over) = &mut self.take_over else { return };
        let before = take_over.awaited.len();
        take_over.awaited.retain(|(awaited, _)| *awaited != id);
        self.records.is_roster_dirty |= take_over.awaited.len() < before;
        if take_over.awaited.is_empty() {
            self.end_take_over();
        }
    }

    /// Ends the wait for members, and queues the messages that no member has claimed.
    pub(crate) fn end_take_over(&mut self) {
        let TakeOver { claimed, .. } = self.take_over.take().unwrap_or_default();
        self.records.is_roster_dirty = true;
        let mut next = self.backlog.arrivals.first();
        while let Some(key) = next {
            next = self.backlog.arrivals.next(&self.messages, key);
            let message = &self.messages[key];
            if !matches!(message.state, State::Unread) {
                continue;
            }
            // The stored progress passes saved messages whether or not a member has received them. So only a claim shows
            // that a member may have received a saved message.
            let is_claimed = claimed.get(&message.token).is_some_and(|last| message.offset < *last);
            let is_saved = matches!(message.place, Place::Saved { .. });
            let was_passed = self.vbuckets.active(message.vbucket).is_some_and(|it| it.was_passed(message.offset));
            self.queue_read(key, is_claimed || !is_saved && was_passed);
        }
    }

    /// Lets a member keep a message that it received from the previous coordinator. Ignores the claim when the message
    /// is settled, or when another member holds the message or its `key_partition`. Also ignores it when the group
    /// would exceed `MESSAGES_HELD_MAX` unsaved messages.
    pub(crate) fn claim(&mut self, now: Timestamp, member: Key<Member>, held: Held) {
        let Held { vbucket: id, offset, token, attempt } = held;
        let has_affinity = self.options.mode == Mode::KeyAffinity;
        if has_affinity && !self.partitions.may_hold(token, member) {
            return;
        }
        let is_full = self.messages.len() - self.backlog.saved.messages >= MESSAGES_HELD_MAX;
        let vbucket = self.vbuckets.at(id);
        let is_returning = offset >= vbucket.next && vbucket.is_returning(token, offset);
        let key = match vbucket.find(offset) {
            Known::Settled if !is_returning => return,
            Known::Unsettled(key) => key,
            Known::Settled | Known::Ahead if is_full => return,
            Known::Settled | Known::Ahead => {
                let key = self.messages.insert(Message::new(id, offset, 0));
                vbucket.expect(offset, key);
                vbucket.claimed = vbucket.claimed.max(Offset(offset.0.saturating_add(1)));
                key
            }
        };
        let message = &mut self.messages[key];
        if !matches!(message.state, State::Unread | State::Queued) || message.is_kept_dead || message.lease != 0 {
            return;
        }
        // The previous coordinator has stored the last failure, and so may have pushed the dead letter.
        if self.options.max_attempts > 0 && message.failures >= self.options.max_attempts {
            return;
        }
        // The member may only repeat a settlement from before an operator's retry.
        if message.is_revived || message.is_released && attempt < message.attempts {
            return;
        }
        // A member repeats its delayed nacks at a new coordinator. When the first nack is stored, the two count as one.
        if attempt <= message.attempts && self.delays.0.contains_key(&(id, offset)) {
            message.failures = message.failures.saturating_sub(1);
        }
        message.attempts = message.attempts.max(attempt).max(1);
        message.is_inherited = true;
        message.read_priority(self.options.mode);
        if message.body.is_none() {
            message.token = token;
        }
        if has_affinity && message.partition.is_none() {
            message.partition = Some(self.partitions.admit(token, message, self.options.mode));
        }
        if let Some(take_over) = self.take_over.as_mut().filter(|_| has_affinity) {
            take_over.claimed.entry(token).and_modify(|last| *last = offset.max(*last)).or_insert(offset);
        }
        self.expiries.handle_claimed(&self.messages[key]);
        self.transition(key, State::Outstanding { holder: member, since: now });
    }
}

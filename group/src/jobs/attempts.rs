//! Decides when a member is late with a message, and which failures count towards `max_attempts`.
//!
//! **Deadlines.** A member can hold many messages, and process them one after another. So the deadline of a message runs
//! from its delivery, or from the member's last settlement or extension of an earlier message, whichever is later. The
//! deadlines in a member's list ascend, and only the first one needs a timer.
//!
//! **Blame.** A failure counts only when the member has certainly begun the message. When a member dies or hangs with
//! several messages, any of them can be the cause. Each becomes a *suspect*, and uses no attempt. After [`SUSPICIONS_MAX`]
//! such events, a member gets the message alone, so that its next failure is certain. One event is not enough: most deaths
//! have other causes, and members work more slowly on single messages.
//!
//! **Back-off.** The first failure of a message may be an accident, so by default the group redelivers it at once. After each
//! further nack without a delay, the message waits twice as long as before. Jitter shortens each wait by up to a quarter,
//! so that messages which have failed together do not return together. Such messages also take turns with new ones.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use crate::clock::Clock;
use crate::group::Group;
use crate::members::{Member, Presence, mix};
use crate::message::{Message, State};
use crate::options::Options;
use crate::pool::Key;
use crate::record::Mark;
use crate::take_over::REJOIN_MAX;

/// In a group with `max_attempts`, a message with this many suspicions is delivered alone.
const SUSPICIONS_MAX: u8 = 2;
/// The wait after the second failure, in a group without `backoff_ms`.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// Operators learn of a message with this many failures.
const FAILURES_REPORTED: u32 = 5;
const NS_PER_MS: i64 = 1_000_000;

/// Whether a message has caused the failure of its delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blame {
    /// The member has not begun the message.
    None,
    /// The message is one of several that may have caused the failure.
    Suspect,
    /// The member has begun the message, and has not finished it.
    Certain,
}

/// A time in which the coordinator did not run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pause {
    /// Deadlines move by this time, but not beyond a whole new deadline.
    pub length: Duration,
    /// No deadline expires within this time after the pause, unless the group's whole deadline is shorter.
    pub catch_up: Duration,
}

impl Pause {
    /// The new end of a wait that would end at `end`, and takes `whole` from its start.
    pub(crate) fn postpone(self, now: Timestamp, end: Timestamp, whole: Duration) -> Timestamp {
        end.plus(self.length).max(now.plus(self.catch_up)).min(now.plus(whole)).max(end)
    }
}

impl Blame {
    /// The blame of each message when a member fails with this many messages that it may have begun.
    pub(crate) fn among(messages: usize) -> Self {
        if messages == 1 || Bug::BlameAll.is_planted() { Self::Certain } else { Self::Suspect }
    }
}

/// The ends of nack delays and leases, for messages in the state [`State::Unread`].
#[derive(Default)]
pub(crate) struct Delays(pub(crate) BTreeMap<(VBucketId, Offset), Timestamp>);

impl Delays {
    /// A function that returns the mark of a message, if the message has one.
    pub(crate) fn marks(&self, clock: Clock) -> impl Fn(&Message) -> Option<Mark> {
        move |message| {
            let until = match message.state {
                State::Delayed { until } | State::Leased { until } => Some(until),
                State::Unread => self.0.get(&(message.vbucket, message.offset)).copied(),
                State::Queued
                | State::Scheduled { .. }
                | State::Dead
                | State::Outstanding { .. }
                | State::DeadLetterDue
                | State::DeadLetterSent
                | State::Settled => None,
            };
            let due_unix_ms = until.map_or(0, |until| (clock.unix_ns_at(until) / NS_PER_MS + 1).unsigned_abs());
            let Message { failures, suspicions, is_kept_dead: is_dead, is_released, is_revived, lease, .. } = *message;
            let mark = Mark { failures, suspicions, due_unix_ms, is_dead, is_released, is_revived, lease };
            (mark != Mark::default()).then_some(mark)
        }
    }
}

impl Message {
    /// How long the message waits after its next failure.
    pub(crate) fn backoff(&self, options: &Options) -> Duration {
        let (first, doublings) = match options.backoff.is_zero() {
            true if self.failures == 0 => return Duration::ZERO,
            true => (BACKOFF_MIN, self.failures - 1),
            false => (options.backoff, self.failures),
        };
        let wait = first.saturating_mul(2_u32.saturating_pow(doublings)).min(options.backoff_max.max(options.backoff));
        let [jitter, ..] =
            mix(mix(self.offset.0) ^ u64::from(self.vbucket.0) << 32 ^ u64::from(self.failures)).to_le_bytes();
        wait - wait * u32::from(jitter) / 1_024
    }

    /// Whether a member must get this message alone, in a group with this `max_attempts`.
    pub(crate) fn is_suspect(&self, max_attempts: u32) -> bool {
        self.suspicions >= SUSPICIONS_MAX && max_attempts > 0
    }
}

impl Group {
    /// Applies the stored mark of a message at a new coordinator.
    pub(crate) fn restore_mark(&mut self, key: Key<Message>, mark: Mark) {
        let message = &mut self.messages[key];
        (message.failures, message.suspicions) = (mark.failures, mark.suspicions);
        message.is_kept_dead = mark.is_dead && !Bug::ForgetDead.is_planted();
        message.is_released = mark.is_released;
        message.is_revived = mark.is_revived;
        message.is_inherited = true;
        if mark.lease != 0 && Bug::ForgetLeases.is_planted() {
            message.lease = 0;
            return;
        }
        message.lease = mark.lease;
        let due_unix_ns = i64::try_from(mark.due_unix_ms).unwrap_or_default().saturating_mul(NS_PER_MS);
        self.has_found_delays |= due_unix_ns > 0;
        let ended_lease = (message.lease != 0).then_some(self.own_clock.now);
        if let Some(until) = self.own_clock.time_at(due_unix_ns).or(ended_lease).filter(|_| due_unix_ns > 0) {
            self.delays.0.insert((message.vbucket, message.offset), until);
        }
    }

    /// Takes a message back from the member that holds it. The group redelivers the message at the time `until`, or at
    /// once if `until` is `None`.
    pub(crate) fn fail(&mut self, key: Key<Message>, blame: Blame, until: Option<Timestamp>) {
        self.ensure_partition(key);
        let message = &mut self.messages[key];
        match blame {
            Blame::None => {}
            Blame::Suspect => message.suspicions = message.suspicions.saturating_add(1),
            Blame::Certain => message.failures = message.failures.saturating_add(1),
        }
        if message.failures >= FAILURES_REPORTED {
            self.failing = Some((message.vbucket, message.offset));
        }
        message.is_begun = false;
        message.lease = 0;
        message.last_holder = message.holder().map(|holder| self.members.all[holder].id);
        if !std::mem::replace(&mut message.is_retry, true)
            && let Some(partition) = message.partition
        {
            self.partitions.handle_failed(partition);
        }
        self.mark_changed(key);
        self.release(key, until);
    }

    /// Records that the holder has worked on a message until `now`. The deadlines of this message and the holder's later
    /// ones begin anew.
    pub(crate) fn note_work(&mut self, now: Timestamp, key: Key<Message>) {
        let State::Outstanding { holder, since } = &mut self.messages[key].state else { return };
        *since = now.max(*since);
        let holder = *holder;
        if let Some(overtaken) = self.members.all[holder].held.previous(&self.messages, key) {
            self.messages[overtaken].is_begun = true;
        }
    }

    /// Gives the members the time back in which the coordinator did not run.
    pub fn postpone_deadlines(&mut self, now: Timestamp, pause: Pause) {
        let whole = self.options.ack_deadline;
        self.leases.excused_until = pause.postpone(now, now, whole).max(self.leases.excused_until);
        for (_, member) in self.members.all.iter_mut() {
            member.credit_deadline = member.credit_deadline.map(|end| pause.postpone(now, end, whole));
            let Some(first) = member.held.first() else { continue };
            if let State::Outstanding { since, .. } = &mut self.messages[first].state {
                let end = since.plus(whole);
                *since = since.plus(pause.postpone(now, end, whole).since(end));
            }
        }
        if let Some(take_over) = &mut self.take_over {
            take_over.until = pause.postpone(now, take_over.until, REJOIN_MAX);
        }
    }

    /// The earliest deadline of all members' messages.
    pub(crate) fn first_deadline(&self) -> Option<Timestamp> {
        self.members
            .all
            .iter()
            .filter_map(|(_, member)| self.deadline_of(member))
            .chain(self.leases.first_deadline())
            .min()
    }

    /// The earliest deadline of a member's messages.
    pub(crate) fn deadline_of(&self, member: &Member) -> Option<Timestamp> {
        let State::Outstanding { since, .. } = self.messages[member.held.first()?].state else {
            unreachable!("member {:?} lists a message that it does not hold", member.id)
        };
        Some(since.plus(self.options.ack_deadline))
    }

    /// Takes back the messages that are past their deadline, and marks their members as silent.
    pub(crate) fn take_back_late(&mut self, now: Timestamp) {
        let is_late = |group: &Self, member: &Member| group.deadline_of(member).is_some_and(|deadline| deadline <= now);
        let late = self.members.all.iter().filter(|(_, member)| is_late(self, member));
        for member in late.map(|(key, _)| key).collect::<Vec<_>>() {
            let blame = Blame::among(self.members.all[member].outstanding);
            while let Some(key) = self.members.all[member].held.first()
                && is_late(self, &self.members.all[member])
            {
                let Message { vbucket, offset, is_begun, .. } = self.messages[key];
                self.note_failed(member, key);
                self.announce_taken(member, vbucket, offset);
                // A member that still hangs on one message has begun no other one.
                let is_cause = *self.members.all[member].hangs_on.get_or_insert((vbucket, offset)) == (vbucket, offset);
                let blame = if is_cause { blame } else { Blame::Suspect };
                self.fail(key, if is_begun { Blame::Certain } else { blame }, None);
            }
            if self.members.set_presence(member, Presence::Silent) {
                self.partitions.handle_left(member, &mut self.members);
            }
        }
    }

    /// A message that keeps failing, in a group that would retry it for ever.
    pub(crate) fn failing(&self) -> Option<&Message> {
        let (vbucket, offset) = self.failing.filter(|_| self.options.max_attempts == 0)?;
        Some(&self.messages[self.find_unsettled(vbucket, offset)?])
            .filter(|it| it.failures >= FAILURES_REPORTED && !it.is_kept_dead)
    }

    /// Whether a member holds a suspect, or the next message is one.
    pub(crate) fn is_isolating(&self) -> bool {
        let is_suspect = |key| self.messages[key].is_suspect(self.options.max_attempts);
        let mut members = self.members.all.iter();
        members.any(|(_, member)| member.is_isolated || self.schedule.first_queued().is_some_and(is_suspect))
    }
}

//! Hands messages to *takers*: callers that ask once, and keep no connection while they work.
//!
//! A taker gets a *lease* for each message, as with the visibility timeout of SQS. The lease is part of the message's stored
//! state, so it survives a failover. A lease that reaches the group's deadline counts like a member's missed deadline.
//!
//! All takers together are one member, whose credit is the number of messages that they wait for. So they share the work
//! with other members by the usual rules. A leased message blocks its key_partition, because takers know nothing of each other.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::limits::ERROR_BYTES_MAX;
use broky_proto::time::Timestamp;

use crate::attempts::Blame;
use crate::backlog::Load;
use crate::group::Group;
use crate::members::{Member, MemberId, mix};
use crate::message::{Message, State};
use crate::outbox::{Outbox, Taken};
use crate::pool::Key;
use crate::settle::Nack;
use crate::vbucket::Known;

/// The member that stands for all takers. No client can have its id.
pub(crate) const TAKERS: MemberId = MemberId(0);
pub(crate) const TAKERS_NAME: &str = "HTTP workers";
/// That member leaves after this time without takers and leases.
const LINGER: Duration = Duration::from_secs(1);
/// A new coordinator ends no lease before this time, because the taker could not settle or extend it meanwhile.
const RETURN_MAX: Duration = Duration::from_secs(5);
/// The messages for one caller have at most this size, unless there is only one: 1 MiB.
pub(crate) const PAGE_BYTES: usize = 1 << 20;

/// Identifies a taker while it waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TakerId(pub u64);

/// The right to settle one delivery of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// Differs between the deliveries of the message.
    pub number: u32,
}

#[derive(Default)]
pub(crate) struct Leases {
    pub(crate) member: Option<Key<Member>>,
    /// The takers in the order of their turns. Between two flushes, none has a lease.
    waiting: VecDeque<Taker>,
    pub(crate) by_deadline: BTreeSet<(Timestamp, VBucketId, Offset)>,
    pub(crate) load: Load,
    /// After a pause of the coordinator, no lease ends before this time.
    pub(crate) excused_until: Timestamp,
    used_at: Timestamp,
}

struct Taker {
    taken: Taken,
    /// The number of further messages that the taker wants.
    credit: u64,
    bytes: usize,
}

impl Leases {
    pub(crate) fn first_deadline(&self) -> Option<Timestamp> {
        self.by_deadline.first().map(|(until, ..)| self.excused_until.max(*until))
    }
}

impl Message {
    /// The size of the message in a response, as [`PAGE_BYTES`] counts it.
    pub(crate) fn page_bytes(&self) -> usize {
        self.body_len() + self.error.as_ref().map_or(0, |_| ERROR_BYTES_MAX)
    }
}

impl Group {
    /// Adds a taker that wants up to `max` messages, and at least one. A flush answers it in [`Outbox::taken`].
    pub fn take(&mut self, now: Timestamp, taker: TakerId, max: u32) {
        if self.leases.member.is_none() {
            let member = self.members.insert(TAKERS, TAKERS_NAME.to_owned(), 1, 0);
            self.members.all[member].confirms_gaps = true;
            self.leases.member = Some(member);
            self.gaps.handle_connection(TAKERS);
            self.partitions.handle_joined(member, &mut self.members);
        }
        self.leases.waiting.push_back(Taker {
            taken: Taken { taker, leases: Vec::new() },
            credit: max.into(),
            bytes: 0,
        });
        self.grant(TAKERS, max.into());
        self.note_takers(now);
    }

    /// Removes a taker that still waits.
    pub fn cancel_take(&mut self, taker: TakerId) {
        let at = self.leases.waiting.iter().position(|it| it.taken.taker == taker);
        if let Some((taker, member)) = at.and_then(|at| self.leases.waiting.remove(at)).zip(self.leases.member) {
            self.members.all[member].credit -= taker.credit;
        }
    }

    /// Settles a message. The work is done, so a lease that has ended still counts, unless the message runs again. Returns
    /// whether the message is settled now.
    pub fn ack_lease(&mut self, lease: Lease) -> bool {
        let key = match self.vbuckets.find(lease.vbucket, lease.offset) {
            Known::Unsettled(key) => key,
            Known::Settled => {
                self.stats.duplicate_acks += 1;
                return true;
            }
            Known::Ahead => return false,
        };
        // After a seek, the message has had no delivery.
        let is_idle = self.messages[key].attempts > 0
            && matches!(self.messages[key].state, State::Queued | State::Delayed { .. } | State::Dead);
        if !is_idle && self.leased(lease).is_none() {
            return false;
        }
        self.stats.acks += 1;
        self.mark_urgent(key);
        self.settle(key);
        true
    }

    /// Whether a new coordinator has not given the message of a lease its place in the order yet.
    pub(crate) fn is_unread(&self, lease: Lease) -> bool {
        self.find_unsettled(lease.vbucket, lease.offset)
            .is_some_and(|key| matches!(self.messages[key].state, State::Unread))
    }

    /// Takes a message back. Returns false when the lease has ended.
    pub fn nack_lease(&mut self, now: Timestamp, lease: Lease, nack: Nack, error: &str) -> bool {
        let Some(key) = self.leased(lease) else { return false };
        self.mark_urgent(key);
        self.take_back(now, key, nack, error);
        true
    }

    /// Begins the deadline of a message anew. Returns false when the lease has ended.
    pub fn extend_lease(&mut self, now: Timestamp, lease: Lease) -> bool {
        let Some(key) = self.leased(lease) else { return false };
        self.messages[key].is_begun = true;
        if matches!(self.messages[key].state, State::Leased { .. }) {
            self.transition(key, State::Leased { until: now.plus(self.options.ack_deadline) });
            self.mark_urgent(key);
        }
        true
    }

    /// The end of a lease at a new coordinator. `stored` is its end in the records.
    pub(crate) fn inherited_lease_end(&self, stored: Option<Timestamp>) -> Timestamp {
        let whole = self.clock.now.plus(self.options.ack_deadline);
        stored.unwrap_or(whole).max(self.clock.now.plus(RETURN_MAX)).min(whole)
    }

    /// Gives each lease a whole deadline. The previous coordinator has run broky 0.4, which stores no extensions.
    pub(crate) fn renew_leases(&mut self) {
        let leased: Vec<_> = self.messages.iter().filter(|(_, it)| it.lease != 0).map(|(key, _)| key).collect();
        for key in leased {
            let Message { vbucket, offset, state, .. } = self.messages[key];
            self.delays.0.remove(&(vbucket, offset));
            if matches!(state, State::Leased { .. }) {
                self.transition(key, State::Leased { until: self.inherited_lease_end(None) });
            }
            self.mark_changed(key);
        }
    }

    /// Leases a message to the next taker. If that taker cannot have it, answers the taker instead.
    pub(crate) fn lease(&mut self, now: Timestamp, key: Key<Message>, member: Key<Member>, out: &mut Outbox) {
        let Some(mut taker) = self.leases.waiting.pop_front() else { unreachable!("only waiting takers have credit") };
        let is_suspect = self.messages[key].is_suspect(self.options.max_attempts);
        taker.bytes += self.messages[key].page_bytes();
        if !taker.taken.leases.is_empty() && (is_suspect || taker.bytes > PAGE_BYTES) {
            return self.answer(taker, member, out);
        }
        self.count_delivery(now, key, member);
        let [a, b, c, ..] = mix(mix(self.epoch.0) ^ self.stats.deliveries).to_le_bytes();
        let message = &mut self.messages[key];
        message.lease = u32::from_le_bytes([a, b, c, 1]);
        taker.taken.leases.push(Lease { vbucket: message.vbucket, offset: message.offset, number: message.lease });
        taker.credit -= 1;
        self.transition(key, State::Leased { until: now.plus(self.options.ack_deadline) });
        self.mark_urgent(key);
        if is_suspect || taker.credit == 0 {
            self.answer(taker, member, out)
        } else {
            self.leases.waiting.push_back(taker)
        }
    }

    /// Answers the takers that have a lease. Call this after the assignments.
    pub(crate) fn answer_takers(&mut self, now: Timestamp, out: &mut Outbox) {
        let Some(member) = self.leases.member else { return };
        while let Some(taker) = self.leases.waiting.pop_back_if(|taker| !taker.taken.leases.is_empty()) {
            self.answer(taker, member, out);
        }
        if !self.leases.waiting.is_empty() || self.leases.load.messages > 0 {
            self.note_takers(now);
        }
    }

    /// Takes back the messages whose lease has reached its deadline.
    pub(crate) fn end_leases(&mut self, now: Timestamp) {
        while self.leases.first_deadline().is_some_and(|deadline| deadline <= now) {
            let first =
                self.leases.by_deadline.first().and_then(|(_, vbucket, offset)| self.find_unsettled(*vbucket, *offset));
            let Some(key) = first else { unreachable!("a lease has no message") };
            self.fail(key, if self.messages[key].is_begun { Blame::Certain } else { Blame::Suspect }, None);
        }
        let is_unused = self.leases.waiting.is_empty() && self.leases.load.messages == 0;
        if self.leases.member.is_some() && is_unused && now.since(self.leases.used_at) >= LINGER {
            self.disconnect(TAKERS);
            self.leases = Leases::default();
        }
    }

    fn answer(&mut self, taker: Taker, member: Key<Member>, out: &mut Outbox) {
        self.members.all[member].credit -= taker.credit;
        if let [only] = *taker.taken.leases
            && let Some(key) = self.leased(only)
        {
            self.messages[key].is_begun = true;
        }
        self.records.is_awaited = true;
        out.taken.push(taker.taken);
    }

    fn note_takers(&mut self, now: Timestamp) {
        self.leases.used_at = now;
        self.idle = self.idle.map(|_| (now, Duration::ZERO));
    }

    /// The message of a lease that has not ended. Counts other leases as late.
    fn leased(&mut self, Lease { vbucket, offset, number }: Lease) -> Option<Key<Message>> {
        let key = self.find_unsettled(vbucket, offset).filter(|key| number != 0 && self.messages[*key].lease == number);
        self.stats.late_acks += u64::from(key.is_none());
        key
    }
}

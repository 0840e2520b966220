//! Handles the acks and nacks of a group's members. Only the member that holds a message can ack or nack it. The group
//! ignores the acks and nacks of other members, and counts them in its statistics.

use std::time::Duration;

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::time::Timestamp;

use crate::attempts::Blame;
use crate::group::Group;
use crate::members::{Member, MemberId, Presence};
use crate::message::{DeadReason, Message};
use crate::pool::Key;
use crate::vbucket::Known;

/// Identifies the sender of an ack or a nack. Both are called *settlements*.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Session {
    /// The member that sends the settlement.
    pub member: MemberId,
    /// The epoch of the coordinator that the member joined ([`Group::epoch`]). The group ignores an ack or nack with
    /// another epoch, such as one that the member sent before a failover.
    pub epoch: Epoch,
}

/// A negative acknowledgement. It tells the group how to handle a message that the member could not process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Nack {
    /// The group redelivers the message after its back-off.
    Now,
    /// The group redelivers the message after a delay.
    After(Duration),
    /// Like [`Nack::After`], but the message has not failed, and its delivery does not count.
    Postpone(Duration),
    /// The message becomes a dead letter.
    DeadLetter,
}

impl Group {
    /// Settles one message, because the member has processed it.
    pub fn ack(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, offset: Offset) {
        if let Some(key) = self.worked_on(now, from, vbucket, offset) {
            self.stats.acks += 1;
            self.settle(key);
        }
    }

    /// Settles all messages of a vbucket that the member holds, up to and including the offset `last`. When the group
    /// has not read the log up to `last`, the call has no effect.
    pub fn ack_to(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, last: Offset) {
        let Some(member) = self.sender(from) else { return };
        if matches!(self.vbuckets.find(vbucket, last), Known::Ahead) {
            self.stats.unknown_acks += 1;
            return;
        }
        let mut acked = std::mem::take(&mut self.scratch);
        let unsettled = self.vbuckets.active(vbucket).into_iter().flat_map(|active| active.unsettled_to(last));
        acked.extend(unsettled.filter(|key| self.messages[*key].holder() == Some(member)));
        if acked.is_empty() {
            self.stats.duplicate_acks += 1;
        }
        self.hear(member);
        for key in acked.drain(..) {
            self.note_work(now, key);
            self.stats.acks += 1;
            self.settle(key);
        }
        self.scratch = acked;
    }

    /// Handles a member's negative acknowledgement. `nack` says whether the message is redelivered or becomes a dead
    /// letter. `error` is the member's reason, or empty.
    pub fn nack(
        &mut self,
        now: Timestamp,
        from: Session,
        (vbucket, offset): (VBucketId, Offset),
        nack: Nack,
        error: &str,
    ) {
        let held = self.worked_on(now, from, vbucket, offset);
        if let Some(member) = self.members.find(from.member).filter(|_| self.is_ordered() && nack != Nack::DeadLetter) {
            self.announce_taken(member, vbucket, offset);
            held.into_iter().for_each(|key| self.note_failed(member, key));
        }
        if let Some(key) = held {
            self.take_back(now, key, nack, error);
        }
    }

    /// Applies the negative acknowledgement of a member or taker that holds the message.
    pub(crate) fn take_back(&mut self, now: Timestamp, key: Key<Message>, nack: Nack, error: &str) {
        let message = &mut self.messages[key];
        let (blame, delay) = match nack {
            Nack::Now => (Blame::Certain, message.backoff(&self.options)),
            Nack::After(delay) => (Blame::Certain, delay),
            Nack::Postpone(delay) => {
                message.attempts = message.attempts.saturating_sub(1);
                (Blame::None, delay)
            }
            Nack::DeadLetter => {
                message.dead = Some(DeadReason::Rejected);
                (Blame::Certain, Duration::ZERO)
            }
        };
        if !error.is_empty() {
            self.parked.set_error(message, error);
        }
        if blame == Blame::Certain {
            // The member has survived the message, so it is no suspect.
            message.suspicions = 0;
        }
        self.fail(key, blame, (!delay.is_zero()).then(|| now.plus(delay)));
    }

    /// Restarts the ack deadline of a message, if the member `from` holds the message. The deadlines of the member's
    /// later messages begin anew too.
    pub fn extend(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, offset: Offset) {
        if let Some(key) = self.worked_on(now, from, vbucket, offset) {
            self.messages[key].is_begun = true;
        }
        self.note_busy(from, vbucket, offset);
    }

    /// Like [`Group::held`], and records the member's progress. A member can still work through messages that the group has
    /// taken back. Its present messages wait behind those, so their deadlines begin anew.
    pub(crate) fn worked_on(
        &mut self,
        now: Timestamp,
        from: Session,
        vbucket: VBucketId,
        offset: Offset,
    ) -> Option<Key<Message>> {
        let held = self.held(from, vbucket, offset);
        let member = self.members.find(from.member).filter(|_| from.epoch == self.epoch)?;
        self.members.all[member].hangs_on.take_if(|place| *place == (vbucket, offset));
        if let Some(key) = held.or(self.members.all[member].held.first()) {
            self.note_work(now, key);
        }
        held
    }

    /// Returns the message if the member `from` holds it. Otherwise returns `None`, and counts the ack in `stats` as
    /// duplicate, late, unknown or foreign.
    fn held(&mut self, from: Session, vbucket: VBucketId, offset: Offset) -> Option<Key<Message>> {
        let member = self.sender(from)?;
        let key = match self.vbuckets.find(vbucket, offset) {
            Known::Unsettled(key) => key,
            Known::Settled => {
                self.stats.duplicate_acks += 1;
                // Even a duplicate ack shows that the member does not hang, so mark the member as active. After a
                // missed ack deadline, other members may have settled all its messages. Duplicate acks are then its
                // only sign of life.
                self.hear(member);
                return None;
            }
            Known::Ahead => {
                self.stats.unknown_acks += 1;
                return None;
            }
        };
        let message = &self.messages[key];
        if message.holder() == Some(member) {
            self.hear(member);
            return Some(key);
        }
        if message.last_holder == Some(from.member) {
            self.stats.late_acks += 1;
            self.hear(member);
        } else if message.attempts == 0 {
            self.stats.unknown_acks += 1;
        } else {
            self.stats.foreign_acks += 1;
            self.hear(member);
        }
        None
    }

    pub(crate) fn sender(&mut self, from: Session) -> Option<Key<Member>> {
        if from.epoch != self.epoch {
            self.stats.late_acks += 1;
            return None;
        }
        let member = self.members.find(from.member);
        self.stats.foreign_acks += u64::from(member.is_none());
        member
    }

    /// Marks a member as active, because its ack or nack shows that it does not hang.
    fn hear(&mut self, member: Key<Member>) {
        if !self.members.all[member].is_draining && self.members.set_presence(member, Presence::Active) {
            self.partitions.handle_joined(member, &mut self.members);
        }
    }
}

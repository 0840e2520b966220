//! The calls of a group's members and takers.

use std::ops::Range;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::Group;
use crate::handlers::{leases, membership, settlements};
use crate::jobs::{Exit, Nack};
use crate::members::{ANONYMOUS, Held, Join, JoinError, Lease, MemberId, Poll, Session};

impl Group {
    /// Adds a member, or connects a member again. A member that joins again keeps the messages that it lists in
    /// [`Join::held`]. The member lost its other messages with the old connection, so the group redelivers them.
    ///
    /// # Errors
    /// See [`JoinError`].
    pub fn join(&mut self, now: Timestamp, join: Join) -> Result<(), JoinError> {
        self.members.check_join(&join, &self.options, self.progress.timeline().updates > 0)?;
        if self.options.idle.is_some() {
            self.options.idle = self.options.with(&join.options)?.idle;
        }
        membership::join(&mut self.life(), now, &join);
        Ok(())
    }

    /// Notes that a member answers recalls. Call this after each of its joins, with the messages that it has claimed.
    pub fn allow_recalls(&mut self, id: MemberId, claimed: &[Held]) {
        membership::allow_recalls(&mut self.members, &mut self.jobs, &self.progress, id, claimed);
    }

    /// Allows a member to receive `messages` more messages. Ignores unknown members.
    pub fn grant(&mut self, id: MemberId, messages: u64) {
        membership::grant(&mut self.members, &mut self.jobs, id, messages);
    }

    /// Stops the deliveries to a member until it joins again.
    pub(crate) fn withdraw_credit(&mut self, id: MemberId) {
        self.members.withdraw_credit(id);
    }

    /// Stops the deliveries to a member, and recalls its messages. It keeps those that it has begun.
    pub fn drain(&mut self, id: MemberId) {
        membership::drain(&mut self.members, &mut self.jobs, id);
    }

    /// Removes a member that is dead, or has lost its connection. The group redelivers the messages that this member
    /// held.
    pub fn leave(&mut self, id: MemberId) {
        membership::leave(&mut self.life(), id);
    }

    /// Removes a member whose node stops. The member has not failed, so its messages are not to blame.
    pub fn disconnect(&mut self, id: MemberId) {
        membership::disconnect(&mut self.life(), id);
    }

    /// Removes a member that leaves on purpose. `begun` lists the unsettled messages that it may have begun to process.
    /// Its other messages were only queued or in transit, so their latest delivery does not count.
    pub fn leave_unstarted(&mut self, id: MemberId, begun: &[(VBucketId, Offset)]) {
        membership::leave_unstarted(&mut self.life(), id, begun);
    }

    /// Removes a member whose call the coordinator ends. Its messages use no attempt.
    pub(crate) fn dismiss(&mut self, id: MemberId) {
        membership::dismiss(&mut self.life(), id);
    }

    /// Settles one message, because the member has processed it.
    pub fn ack(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, offset: Offset) {
        settlements::settle(&mut self.life(), now, from, (vbucket, offset), Exit::Acked);
    }

    /// Settles all messages of a vbucket that the member holds, up to and including the offset `last`. When the group
    /// has not read the log up to `last`, the call has no effect.
    pub fn ack_to(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, last: Offset) {
        let mut scratch = std::mem::take(&mut self.scratch);
        settlements::ack_to(&mut self.life(), now, from, (vbucket, last), &mut scratch);
        self.scratch = scratch;
    }

    /// Handles a member's negative acknowledgement. `nack` says whether the message is redelivered or becomes a dead
    /// letter. `error` is the member's reason, or empty.
    pub fn nack(&mut self, now: Timestamp, from: Session, message: (VBucketId, Offset), nack: Nack, error: &str) {
        settlements::nack(&mut self.life(), now, from, message, nack, error);
    }

    /// Restarts the ack deadline of a message, if the member `from` holds the message. The deadlines of the member's
    /// later messages begin anew too.
    pub fn extend(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, offset: Offset) {
        settlements::extend(&mut self.life(), now, from, (vbucket, offset));
    }

    /// Settles a message that has expired while it waited inside its member.
    pub fn handle_expired(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, offset: Offset) {
        settlements::settle(&mut self.life(), now, from, (vbucket, offset), Exit::Expired);
    }

    /// Takes a recalled message back, which the member has not begun. Returns false if the group has not asked for it.
    pub fn handle_returned(&mut self, from: Session, vbucket: VBucketId, offset: Offset) -> bool {
        settlements::handle_returned(&mut self.life(), from, (vbucket, offset))
    }

    /// Leaves a recalled message with its member, which has begun it.
    pub fn handle_kept(&mut self, from: Session, vbucket: VBucketId, offset: Offset) {
        settlements::handle_kept(&mut self.life(), from, (vbucket, offset));
    }

    /// Removes the gap notice of a vbucket, because a member has received it. The call has no effect unless `range`
    /// covers the whole notice.
    pub fn confirm_gap(&mut self, from: Session, id: VBucketId, range: Range<Offset>) {
        if self.members.sender(from, &mut self.stats).is_some() {
            self.progress.confirm_gap(id, range);
        }
    }

    /// Like [`Group::confirm_gap`], for a notice in the answer to a poll.
    pub(crate) fn confirm_taken_gap(&mut self, id: VBucketId, range: Range<Offset>) {
        self.progress.confirm_gap(id, range);
    }

    /// Adds a taker, or notes a sign of its life. Call this before each of its polls and settlements. Returns the id under which
    /// the group knows it: [`ANONYMOUS`] when the group has too many takers.
    pub fn hear_taker(&mut self, now: Timestamp, id: MemberId, name: &str) -> MemberId {
        match leases::connect(&mut self.life(), now, id, name) {
            Ok(_) => id,
            Err(_) => self.hear_taker(now, ANONYMOUS, name),
        }
    }

    /// Keeps a taker in the group until [`Group::end_join`], or until it leaves.
    pub(crate) fn join_taker(&mut self, now: Timestamp, join: &Join) -> Result<(), JoinError> {
        self.options.check_same(&join.options)?;
        let member = leases::connect(&mut self.life(), now, join.id, &join.name)?;
        self.members.set_joined(member, true);
        Ok(())
    }

    /// Notes that the call of a taker has ended, although the taker may live. Its leases keep their deadlines.
    pub(crate) fn end_join(&mut self, id: MemberId) {
        if let Some(member) = self.members.find_taker(id) {
            self.members.set_joined(member, false);
        }
    }

    /// Adds the poll of a taker. A flush answers it in [`Outbox::taken`](crate::Outbox::taken).
    pub fn poll(&mut self, poll: Poll) {
        leases::poll(&mut self.life(), poll);
    }

    /// Removes a poll that still waits.
    pub fn cancel_poll(&mut self, poll: Poll) {
        self.members.remove_poll(poll);
    }

    /// Begins the deadlines of a taker's latest answer anew, if that has this sequence. Returns its leases that have not ended.
    pub fn renew_answer(&mut self, now: Timestamp, id: MemberId, sequence: u64) -> Vec<Lease> {
        leases::renew_answer(&mut self.life(), now, id, sequence)
    }

    /// Whether an earlier coordinator has answered this poll with a job that the group has not read yet.
    pub(crate) fn has_unread_answer(&mut self, id: MemberId, sequence: u64) -> bool {
        leases::has_unread_answer(&self.life(), id, sequence)
    }

    /// Settles a message. The work is done, so a lease that has ended still counts. Returns whether the message is done now.
    ///
    /// A handler may have returned early, because it had lost its job. Its worker is not sure then, and ends no later run.
    pub fn ack_lease(&mut self, lease: Lease, is_sure: bool) -> bool {
        leases::ack(&mut self.life(), lease, is_sure)
    }

    /// Takes a message back. Returns false when the lease has ended.
    pub fn nack_lease(&mut self, now: Timestamp, lease: Lease, nack: Nack, error: &str) -> bool {
        leases::nack(&mut self.life(), now, lease, nack, error)
    }

    /// Begins the deadline of a message anew. Returns false when the lease has ended.
    pub fn extend_lease(&mut self, now: Timestamp, taker: MemberId, lease: Lease) -> bool {
        leases::extend(&mut self.life(), now, taker, lease)
    }
}

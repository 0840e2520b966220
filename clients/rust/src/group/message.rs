//! A message that a member of a consumer group receives, and must settle.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::limits::ERROR_BYTES_MAX;
use bytes::Bytes;

use super::definition::GroupDefinition;
use super::ledger::Decision;
use super::membership::Delivered;
use super::session::Session;
use crate::subscription::{MessageView, Received};

/// A message that the group has given to this member.
///
/// Settle the message with [`ack`](Self::ack), [`nack`](Self::nack), [`nack_after`](Self::nack_after) or
/// [`dead_letter`](Self::dead_letter). Dropping this value has the same effect as `nack`. When the application does
/// none of this before the group's deadline, the group delivers the message again. Settlements are sent in the
/// background.
///
/// The message may move to another task or thread. It shares the buffer of the gRPC response that delivered it, and
/// keeps that whole buffer in memory.
#[must_use = "dropping a message returns it to the group"]
pub struct GroupMessage {
    session: Arc<Session>,
    delivered: Delivered,
    /// The settlement to send to the group when this `GroupMessage` is dropped.
    decision: Decision,
    error: Option<Box<str>>,
}

impl GroupMessage {
    pub(super) fn new(session: &Arc<Session>, delivered: Delivered) -> Self {
        Self { session: Arc::clone(session), delivered, decision: Decision::Nack(Duration::ZERO), error: None }
    }

    /// A view of every field of the message.
    #[must_use]
    pub fn view(&self) -> MessageView<'_> {
        self.delivered.message.view()
    }

    /// The message without its delivery. A clone of it stays readable after the settlement.
    #[must_use]
    pub fn received(&self) -> &Received {
        &self.delivered.message
    }

    /// The message's key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.delivered.message.key()
    }

    /// The message's content.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.delivered.message.payload()
    }

    /// The message's content, without a copy.
    #[must_use]
    pub fn payload_bytes(&self) -> Bytes {
        self.delivered.message.payload_bytes()
    }

    /// The vbucket (partition) that the message was stored in.
    #[must_use]
    pub fn vbucket(&self) -> VBucketId {
        self.delivered.message.vbucket()
    }

    /// The message's offset in the vbucket's log.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.delivered.message.offset()
    }

    /// The number of deliveries of this message to members of the group, this one included.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.delivered.attempt
    }

    /// The name with which the job was enqueued.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        super::enqueue::name_of(&self.view())
    }

    /// For a run of a schedule: its due time. Each run has another one.
    #[must_use]
    pub fn due(&self) -> Option<SystemTime> {
        super::enqueue::due_of(&self.view())
    }

    /// The epoch of the coordinator that delivered the message. It rises each time that the group gets another
    /// coordinator.
    #[must_use]
    pub fn coordinator_epoch(&self) -> Epoch {
        self.delivered.coordinator
    }

    /// Announces the work on a [reserved](super::GroupMember::use_reservations) message, once. After `false`, skip the message:
    /// the group delivers it again, and a settlement has no effect.
    #[doc(hidden)]
    #[must_use]
    pub fn begin(&self) -> bool {
        self.session.begin_work(self.delivered.delivery)
    }

    /// Acknowledges the message: it is processed, and the group does not deliver it again.
    pub fn ack(mut self) {
        self.decision = Decision::Ack;
    }

    /// Returns the message to the group, which delivers it again to any member: at once after its first failure, and after a
    /// growing delay from the second one on.
    pub fn nack(self) {}

    /// Returns the message to the group, which delivers it again after this time. If the member's connection breaks
    /// before the group has stored the delay, another member may get the message earlier.
    pub fn nack_after(mut self, delay: Duration) {
        self.decision = Decision::Nack(delay);
    }

    /// Like [`nack_after`](Self::nack_after), for a message that has not failed. It uses no attempt. Both wait for at most 49 days.
    pub fn postpone(mut self, delay: Duration) {
        self.decision = Decision::Postpone(delay);
    }

    /// States why the message has failed, for its nack or its dead letter. The group keeps the first 256 bytes.
    pub fn with_error(mut self, error: impl fmt::Display) -> Self {
        let mut text = error.to_string();
        text.truncate(text.floor_char_boundary(ERROR_BYTES_MAX));
        self.error = (!text.is_empty()).then(|| text.into());
        self
    }

    /// Makes the message a dead letter. It stays with the group, or goes to the group's dead letter key if there is one.
    pub fn dead_letter(mut self) {
        self.decision = Decision::DeadLetter;
    }

    /// The group's present ack deadline. Call [`extend`](Self::extend) more often than this.
    #[must_use]
    pub fn ack_deadline(&self) -> Duration {
        self.session.with_definition(GroupDefinition::ack_deadline)
    }

    /// Restarts the message's ack deadline. Call this regularly while work on the message takes longer than the
    /// deadline.
    pub fn extend(&self) {
        self.session.extend(self.delivered.delivery);
    }
}

impl Drop for GroupMessage {
    fn drop(&mut self) {
        self.session.settle(self.delivered.delivery, self.decision, self.error.take());
    }
}

impl fmt::Debug for GroupMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Delivered { attempt, message, .. } = &self.delivered;
        f.debug_struct("GroupMessage").field("attempt", attempt).field("message", message).finish()
    }
}

//! The actions that a group requests from its coordinator: messages to send and push, and records to store.

use broky_proto::id::{Offset, VBucketId};
use bytes::Bytes;

use crate::clock::Elapsed;
use crate::failure::Failure;
use crate::members::{MemberId, Taken};
use crate::record::{BacklogRecord, Gap, Progress, Roster};

/// Actions that a group requests from its coordinator. The coordinator carries them out, empties the lists, and reuses
/// the outbox.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Outbox {
    /// Messages to recall from members, before the assignments. Answers go to [`Group::handle_returned`](crate::Group::handle_returned)
    /// and [`Group::handle_kept`](crate::Group::handle_kept).
    pub recalls: Vec<(MemberId, VBucketId, Offset)>,
    /// Messages to send to members, in this order.
    pub assignments: Vec<Assignment>,
    /// Whether the members must get the recalls and the assignments only when the next batch of records is committed.
    pub is_fenced: bool,
    /// Answers for takers. Send them when the next batch of records is committed.
    pub taken: Vec<Taken>,
    /// Messages to push to the dead letter key, once the next batch of records is committed. Retry each push until the message is committed, then call
    /// [`Group::handle_dead_letter`](crate::Group::handle_dead_letter).
    pub dead_letters: Vec<DeadLetter>,
    /// Lost messages to report: the member to notify, the vbucket, and the gap.
    pub gaps: Vec<(MemberId, VBucketId, Gap)>,
    /// The times that the group has measured, to store first.
    pub elapsed: Option<Elapsed>,
    /// Records of the backlog to store before `progress`.
    pub saved: Vec<BacklogRecord>,
    /// Records of the group's progress to store, one per vbucket. Each replaces the previous record of its vbucket.
    pub progress: Vec<(VBucketId, Progress)>,
    /// Whether cursors have changed `progress`. They usually change it in all vbuckets.
    pub has_cursors: bool,
    /// The record with the group's options and members, to store after `progress`. `None` when it has not changed.
    pub roster: Option<Roster>,
    /// Records of the backlog to store last. When the records of all five fields are committed, call
    /// [`Group::handle_stored`](crate::Group::handle_stored).
    pub settled: Vec<BacklogRecord>,
}

impl Outbox {
    /// Whether there are records to store.
    #[must_use]
    pub fn has_records(&self) -> bool {
        self.elapsed.is_some()
            || !self.saved.is_empty()
            || !self.progress.is_empty()
            || self.roster.is_some()
            || !self.settled.is_empty()
    }
}

/// One delivery of a message to a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Assignment {
    /// The member that now holds the message.
    pub member: MemberId,
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// The number of deliveries of this message, this one included.
    pub attempt: u32,
    /// Whether an operator has retried or restored the message.
    pub is_retried: bool,
    /// The encoded message.
    pub body: Bytes,
}

/// A message that the group stops delivering, because no member could process it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeadLetter {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset.
    pub offset: Offset,
    /// How often members have received the message.
    pub attempts: u32,
    /// Why the group stops delivering the message.
    pub reason: DeadReason,
    /// The latest failure, unless a failover has lost it.
    pub failure: Option<Failure>,
    /// The encoded message.
    pub body: Bytes,
}

/// Why a message became a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeadReason {
    /// Members have failed to process the message `max_attempts` times.
    Attempts,
    /// A member rejected the message.
    Rejected,
}

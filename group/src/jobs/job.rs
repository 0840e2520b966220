//! A message of a consumer group, and the queue of messages that wait for a member.

use std::sync::Arc;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;

use crate::backlog::Place;
use crate::members::{Member, MemberId};
use crate::partitions::Partition;
use crate::pool::{Key, List, Pool};
use crate::recall::Recall;

/// Why a message became a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeadReason {
    /// Members have failed to process the message `max_attempts` times.
    Attempts,
    /// A member rejected the message.
    Rejected,
}

/// The states of a message. Only [`Group::transition`](crate::Group) changes the state, because lists and counters
/// depend on it.
#[derive(Clone, Copy)]
pub(crate) enum State {
    /// The message is not ready for delivery. Either the coordinator knows only its offset, from the stored progress or
    /// from a member. Or the coordinator waits for members to rejoin, which may hold the message.
    Unread,
    /// The message waits for a member.
    Queued,
    /// A member holds the message. Its deadline runs from `since` at the earliest: see [`crate::attempts`].
    Outstanding { holder: Key<Member>, since: Timestamp },
    /// A member has returned the message. The group redelivers it at the time `until`.
    Delayed { until: Timestamp },
    /// The message is not due before this time on the cluster clock: see [`crate::parked`].
    Scheduled { due_ns: i64 },
    /// A taker holds the message: see [`crate::leases`].
    Leased { until: Timestamp },
    /// The message is a dead letter that stays with its group.
    Dead,
    /// The message has become a dead letter. The next `Group::flush` asks the coordinator to push it.
    DeadLetterDue,
    /// The coordinator is pushing the dead letter. The group waits until the dead letter is committed.
    DeadLetterSent,
    /// The message needs no further delivery, and leaves the group.
    Settled,
}

/// A message that the group has not settled.
pub(crate) struct Message {
    pub(crate) vbucket: VBucketId,
    pub(crate) offset: Offset,
    /// The token (hash) of the `key_partition`. Valid only with `body`, or after a claim.
    pub(crate) token: Token,
    /// When the leader stored the message, in Unix nanoseconds. Valid only with `body`.
    pub(crate) stored_at: i64,
    /// When the time to live ends, in Unix nanoseconds. `i64::MAX` for a message without one.
    pub(crate) expires_at: i64,
    pub(crate) state: State,
    pub(crate) recall: Recall,
    pub(crate) place: Place,
    /// How often members have received this message.
    pub(crate) attempts: u32,
    /// How often a member has certainly failed to process this message. Only these count towards `max_attempts`.
    pub(crate) failures: u32,
    /// How often a member has died or hung while it held this message among others.
    pub(crate) suspicions: u8,
    /// Whether the holder has evidently begun to process the message.
    pub(crate) is_begun: bool,
    /// Whether an earlier coordinator has made the latest delivery. Earlier messages of the key_partition may then still wait.
    pub(crate) is_inherited: bool,
    /// Whether a member received the message before and did not settle it, perhaps under an earlier coordinator. Such a
    /// message waits in [`Queue::again`].
    pub(crate) is_retry: bool,
    /// The member that held the message in its latest failed delivery. An ack from this member after that failure
    /// counts towards the statistic `late_acks`.
    pub(crate) last_holder: Option<MemberId>,
    /// Why the group has made this message a dead letter. `None` for all other messages. The reason can be set while
    /// `body` is still `None`; the coordinator then reads the message from the log before it pushes the dead letter.
    pub(crate) dead: Option<DeadReason>,
    /// Whether the message is in the state [`State::Dead`], or enters it when the coordinator has read it.
    pub(crate) is_kept_dead: bool,
    /// The reason that a member has given for the latest failure.
    pub(crate) error: Option<Arc<String>>,
    /// Whether the body may have terms.
    pub(crate) has_terms: bool,
    /// Whether the delay and the restored state in these terms no longer apply.
    pub(crate) is_released: bool,
    /// Whether an operator has retried the message since its last delivery.
    pub(crate) is_revived: bool,
    /// Whether the message has no fixed place in the order of its key_partition, because it is scheduled or was dead.
    pub(crate) is_unordered: bool,
    /// It does not change while the message is in a queue or has a `partition`.
    pub(crate) priority: u8,
    /// The number of the present lease. 0 without one.
    pub(crate) lease: u32,
    /// The entry of the message's `key_partition` in `Partitions`. `None` in the mode `round_robin`, and until the
    /// coordinator knows the key_partition. In the mode `exclusive`, only a key_partition with a failed message has one.
    pub(crate) partition: Option<Key<Partition>>,
    /// The encoded message. `None` until the coordinator has read it from the log.
    pub(crate) body: Option<Bytes>,
}

impl Message {
    pub(crate) fn new(vbucket: VBucketId, offset: Offset, attempts: u32) -> Self {
        Self {
            vbucket,
            offset,
            token: Token::default(),
            stored_at: 0,
            expires_at: i64::MAX,
            state: State::Unread,
            recall: Recall::None,
            place: Place::Log,
            attempts,
            failures: 0,
            suspicions: 0,
            is_begun: false,
            is_inherited: false,
            is_retry: attempts > 0,
            last_holder: None,
            dead: None,
            is_kept_dead: false,
            error: None,
            has_terms: false,
            is_released: false,
            is_revived: false,
            is_unordered: false,
            priority: 0,
            lease: 0,
            partition: None,
            body: None,
        }
    }

    pub(crate) fn body_len(&self) -> usize {
        self.body.as_ref().map_or(0, Bytes::len)
    }

    pub(crate) fn holder(&self) -> Option<Key<Member>> {
        if let State::Outstanding { holder, .. } = self.state { Some(holder) } else { None }
    }
}

/// Messages that wait for a member. Messages that a member received before and did not settle come first.
#[derive(Default)]
pub(crate) struct Queue {
    /// Messages that a member received before and did not settle.
    again: List<Message>,
    /// Messages that no member has received, in the order in which the coordinator read them.
    fresh: List<Message>,
    /// Whether `again` has all messages, so that a redelivery overtakes none.
    is_single: bool,
}

impl Queue {
    /// A queue in which redeliveries have no priority.
    pub(crate) fn single() -> Self {
        Self { is_single: true, ..Self::default() }
    }

    pub(crate) fn first_again(&self) -> Option<Key<Message>> {
        self.again.first()
    }

    pub(crate) fn first(&self) -> Option<Key<Message>> {
        self.again.first().or(self.fresh.first())
    }

    pub(crate) fn first_fresh(&self) -> Option<Key<Message>> {
        self.fresh.first()
    }

    /// Whether a message waits that no member has received.
    pub(crate) fn has_fresh(&self) -> bool {
        self.fresh.first().is_some()
    }

    pub(crate) fn push(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        let list = self.list_of(&messages[key]);
        list.push_back(messages, key);
    }

    /// Adds a message to the queue of one key_partition. Messages to redeliver come first. Both lists are sorted by offset,
    /// except for new messages that are unordered.
    /// All messages of the queue must come from one vbucket.
    pub(crate) fn push_in_order(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        if messages[key].is_unordered && !messages[key].is_retry {
            return self.push(messages, key);
        }
        let list = self.list_of(&messages[key]);
        let offset = messages[key].offset;
        let first = list.first().filter(|first| messages[*first].offset > offset);
        if first.is_some() {
            return list.insert_before(messages, first, key);
        }
        // Search from the end, because messages mostly arrive and fail in the order of their offsets.
        let (mut next, mut previous) = (None, list.last());
        while let Some(later) = previous.filter(|previous| messages[*previous].offset > offset) {
            (next, previous) = (Some(later), list.previous(messages, later));
        }
        list.insert_before(messages, next, key);
    }

    pub(crate) fn remove(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        let list = self.list_of(&messages[key]);
        list.remove(messages, key);
    }

    fn list_of(&mut self, message: &Message) -> &mut List<Message> {
        if message.is_retry || self.is_single && !message.is_unordered { &mut self.again } else { &mut self.fresh }
    }
}

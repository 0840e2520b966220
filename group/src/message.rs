//! A message of a consumer group, and the queue of messages that wait for a member.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;

use crate::members::{Member, MemberId};
use crate::partitions::Partition;
use crate::pool::{Key, List, Pool};

/// Why a message became a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeadReason {
    /// The message was delivered `max_attempts` times, and no member settled it.
    Attempts,
    /// A member rejected the message.
    Rejected,
}

/// The states of a message. Only [`Group::transition`](crate::Group) changes the state, because lists and counters
/// depend on it.
#[derive(Clone, Copy)]
pub(crate) enum State {
    /// This coordinator has not read the message from the log yet. It knows of the message from the group's stored
    /// progress, or from a member that received it before a failover.
    Unread,
    /// The message waits for a member.
    Queued,
    /// A member holds the message, and must settle it before `deadline`.
    Outstanding { holder: Key<Member>, deadline: Timestamp },
    /// A member has returned the message. The group redelivers it at the time `until`.
    Delayed { until: Timestamp },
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
    pub(crate) state: State,
    /// How often members have received this message.
    pub(crate) attempts: u32,
    /// Whether a member received the message before and did not settle it, perhaps under an earlier coordinator. Such a
    /// message waits in [`Queue::again`].
    pub(crate) is_retry: bool,
    /// The member that held the message in its latest failed delivery. An ack from this member after that failure
    /// counts towards the statistic `late_acks`.
    pub(crate) last_holder: Option<MemberId>,
    /// Why the group has made this message a dead letter. `None` for all other messages. The reason can be set while
    /// `body` is still `None`; the coordinator then reads the message from the log before it pushes the dead letter.
    pub(crate) dead: Option<DeadReason>,
    /// The entry of the message's `key_partition` in `Partitions`. Used only in the mode `key_affinity`. `None` until
    /// the coordinator knows which key_partition the message has.
    pub(crate) partition: Option<Key<Partition>>,
    /// The encoded message. `None` until the coordinator has read it from the log.
    pub(crate) body: Option<Bytes>,
}

impl Message {
    pub(crate) fn new(vbucket: VBucketId, offset: Offset, attempts: u32) -> Self {
        Self {
            vbucket,
            offset,
            state: State::Unread,
            attempts,
            is_retry: attempts > 0,
            last_holder: None,
            dead: None,
            partition: None,
            body: None,
        }
    }

    /// The time by which the holding member must settle this message. The maximum timestamp if no member holds the
    /// message.
    pub(crate) fn deadline(&self) -> Timestamp {
        if let State::Outstanding { deadline, .. } = self.state { deadline } else { Timestamp(u64::MAX) }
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
}

impl Queue {
    pub(crate) fn first_again(&self) -> Option<Key<Message>> {
        self.again.first()
    }

    pub(crate) fn first(&self) -> Option<Key<Message>> {
        self.again.first().or(self.fresh.first())
    }

    /// The messages that no member has received.
    pub(crate) fn fresh(&self, messages: &Pool<Message>) -> Vec<Key<Message>> {
        std::iter::successors(self.fresh.first(), |key| messages.next(*key)).collect()
    }

    pub(crate) fn push(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        let list = if messages[key].is_retry { &mut self.again } else { &mut self.fresh };
        list.push_back(messages, key);
    }

    /// Adds a message to the queue of one key_partition. Messages to redeliver come first, sorted by offset. A new
    /// message goes to the end. All messages of the queue must come from one vbucket.
    pub(crate) fn push_in_order(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        if !messages[key].is_retry {
            return self.fresh.push_back(messages, key);
        }
        let offset = messages[key].offset;
        let first = self.again.first().filter(|first| messages[*first].offset > offset);
        if first.is_some() {
            return self.again.insert_before(messages, first, key);
        }
        // Search from the end, because messages mostly fail in the order of their offsets.
        let (mut next, mut previous) = (None, self.again.last());
        while let Some(later) = previous.filter(|previous| messages[*previous].offset > offset) {
            (next, previous) = (Some(later), messages.previous(later));
        }
        self.again.insert_before(messages, next, key);
    }

    pub(crate) fn remove(&mut self, messages: &mut Pool<Message>, key: Key<Message>) {
        let list = if messages[key].is_retry { &mut self.again } else { &mut self.fresh };
        list.remove(messages, key);
    }
}

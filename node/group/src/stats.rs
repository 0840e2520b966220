//! The counters of a group.

/// Counters of a group since the current coordinator started to run it. Also the number and size of the messages that
/// the group holds now.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Stats {
    /// Messages that the group has read from the log.
    pub received: u64,
    /// Number of messages that the group delivered to members. Each redelivery counts too.
    pub deliveries: u64,
    /// Number of deliveries of messages that the group had already delivered before.
    pub redeliveries: u64,
    /// Messages that a member acknowledged.
    pub acks: u64,
    /// Messages that no member received, because their time to live had passed.
    pub expired: u64,
    /// Messages that became dead letters. With a dead letter key, a message counts once its dead letter is committed.
    pub dead_letters: u64,
    /// The sum of [`Gap::messages`](crate::Gap::messages) over all gaps of known length.
    pub lost_messages: u64,
    /// The part of `lost_messages` that the group dropped because its backlog was full.
    pub dropped: u64,
    /// The part of `lost_messages` that the group dropped because the message alone exceeds `backlog_max`.
    pub oversized: u64,
    /// Enqueued jobs for which the backlog had no room.
    pub rejected: u64,
    /// Number of gaps with an unknown number of lost messages.
    pub uncounted_gaps: u64,
    /// Acks and nacks without effect, because the message's deadline had passed, or the member had joined an earlier
    /// coordinator.
    pub late_acks: u64,
    /// Acks and nacks without effect, because the message was already settled, or does not match the group's patterns.
    pub duplicate_acks: u64,
    /// Acks and nacks without effect, because they came from a non-member, or another member got the message.
    pub foreign_acks: u64,
    /// Acks and nacks without effect, because no member has received the message.
    pub unknown_acks: u64,
    /// The current number of unsettled messages in the group.
    pub messages_held: usize,
    /// The part of `messages_held` that waits for the end of a nack's delay.
    pub messages_delayed: usize,
    /// The part of `messages_held` that is not due yet.
    pub messages_scheduled: usize,
    /// The part of `messages_held` that stays as dead letters.
    pub messages_dead: usize,
    /// Bytes of the messages that the group holds.
    pub message_bytes_held: usize,
    /// When the leader stored the oldest message of the backlog, in Unix nanoseconds. `None` without such a message.
    pub oldest_stored_at: Option<i64>,
}

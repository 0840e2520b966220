//! Postponed `key_partition`s: the group does not keep their new messages, because a failed message blocks them.
//!
//! In the mode `key_affinity`, new messages of a key_partition wait behind a failed one. If the group kept all of them,
//! one blocked key_partition could fill the group, and the coordinator would stop reading for all others. So when a
//! key_partition stays blocked, the group keeps only its first messages, and the offset of the next one. When the
//! failed message is settled, the coordinator reads the vbucket again from that offset.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use crate::group::{Group, MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX};
use crate::options::Mode;
use crate::outbox::Outbox;

/// When the group holds half as many messages or bytes as it may, only this many messages can wait in a blocked
/// key_partition.
const WAITING_MAX_CROWDED: usize = 64;
/// While the group is full, it looks for blocked key_partitions in this period.
const SHED_PERIOD: Duration = Duration::from_millis(100);

/// When the group postpones a key_partition.
pub(crate) struct Policy {
    /// The number of messages that can wait behind a failed one.
    waiting_max: usize,
    /// The time since the message failed. Most failed messages succeed at once with another member, and reading the log
    /// again would take longer.
    blocked_for: Duration,
    /// The time of the last flush.
    pub(crate) now: Timestamp,
    shed_at: Timestamp,
    /// See [`Group::set_memory_short`].
    is_memory_short: bool,
    /// Vbuckets with a postponed key_partition that is no longer blocked. The coordinator must read them again.
    unblocked: Vec<VBucketId>,
}

impl Default for Policy {
    fn default() -> Self {
        let (waiting_max, blocked_for, start) = (1_024, Duration::from_secs(1), Timestamp::default());
        Self { waiting_max, blocked_for, now: start, shed_at: start, is_memory_short: false, unblocked: Vec::new() }
    }
}

/// The messages of a key_partition that the group does not keep.
struct Blocked {
    /// The offset of the first one.
    from: Offset,
    messages: u64,
}

/// The postponed key_partitions of one vbucket, by their token (hash).
#[derive(Default)]
pub(crate) struct Postponed {
    /// From this offset on, the group does not keep the messages of the key_partition.
    blocked: BTreeMap<Token, Blocked>,
    /// Like `blocked`, for key_partitions whose messages the coordinator reads again at present.
    returning: BTreeMap<Token, Offset>,
}

impl Postponed {
    pub(crate) fn new(returning: impl IntoIterator<Item = (Token, Offset)>) -> Self {
        Self { blocked: BTreeMap::new(), returning: returning.into_iter().collect() }
    }

    /// Stops keeping the messages of a key_partition from this offset on. `messages` is the number of known ones.
    fn add(&mut self, token: Token, from: Offset, messages: u64) {
        self.returning.remove(&token);
        let blocked = self.blocked.entry(token).or_insert(Blocked { from, messages: 0 });
        blocked.from = from.min(blocked.from);
        blocked.messages += messages;
    }

    /// Whether this message was postponed, and the coordinator has now read it again.
    pub(crate) fn is_returning(&self, token: Token, offset: Offset) -> bool {
        self.returning.get(&token).is_some_and(|from| *from <= offset)
    }

    /// Lets all key_partitions return for which `is_free` returns true. Returns the offset from which the coordinator must
    /// read the vbucket again, and the number of returning messages. `next` is the present read position.
    pub(crate) fn release(&mut self, next: Offset, is_free: impl Fn(Token) -> bool) -> Option<(Offset, u64)> {
        let free: Vec<_> = self.blocked.extract_if(.., |token, _| is_free(*token)).collect();
        let messages = free.iter().map(|(_, blocked)| blocked.messages).sum();
        let free: Vec<_> = free.into_iter().map(|(token, blocked)| (token, blocked.from)).collect();
        let first = free.iter().map(|(_, from)| *from).min();
        // The messages below `next` are in the group now, or settled.
        self.returning.values_mut().for_each(|from| *from = next.max(*from));
        self.returning.extend(free);
        first.map(|first| (first, messages))
    }

    /// The coordinator has read all returning messages.
    pub(crate) fn handle_returned(&mut self) {
        self.returning.clear();
    }

    /// All key_partitions with postponed messages, each with the offset of the first one. `next` is the read position.
    pub(crate) fn iter(&self, next: Offset) -> impl Iterator<Item = (Token, Offset)> {
        let returning = self.returning.iter().map(move |(token, from)| (*token, next.max(*from)));
        self.blocked.iter().map(|(token, blocked)| (*token, blocked.from)).chain(returning)
    }

    /// The first message that the coordinator must still read again. `next` is the read position.
    pub(crate) fn first_returning(&self, next: Offset) -> Option<Offset> {
        self.returning.values().min().map(|from| next.max(*from))
    }
}

impl Group {
    /// Sets when the group postpones the messages of a blocked `key_partition`: when this many of them wait behind a
    /// failed message, and this time has passed since it failed. The coordinator reads postponed messages again later.
    /// The defaults are 1,024 messages and one second. With lower values, the coordinator reads the log more often.
    pub fn set_postponement(&mut self, waiting_max: usize, blocked_for: Duration) {
        (self.policy.waiting_max, self.policy.blocked_for) = (waiting_max, blocked_for);
    }

    /// Sets whether the coordinator has stopped reading because its groups together hold too much. The group then
    /// postpones the messages of blocked key_partitions, as if it were full.
    pub fn set_memory_short(&mut self, is_short: bool) {
        self.policy.is_memory_short = is_short;
    }

    /// Whether the group does not keep a new message, because its `key_partition` is blocked.
    pub(crate) fn postpones(&mut self, id: VBucketId, token: Token, offset: Offset) -> bool {
        if self.options.mode != Mode::KeyAffinity {
            return false;
        }
        let vbucket = self.vbuckets.at(id);
        // Count a message only when the group reads it for the first time.
        let messages = u64::from(offset >= vbucket.recorded);
        if let Some(blocked) = vbucket.postponed.blocked.get_mut(&token).filter(|blocked| blocked.from <= offset) {
            blocked.messages += messages;
            self.stats.messages_postponed += messages;
            return true;
        }
        let is_crowded =
            self.messages.len() >= MESSAGES_HELD_MAX / 2 || self.stats.message_bytes_held >= MESSAGE_BYTES_HELD_MAX / 2;
        let Policy { waiting_max, blocked_for, now, .. } = self.policy;
        let waiting_max = if is_crowded { waiting_max.min(WAITING_MAX_CROWDED) } else { waiting_max };
        let is_stuck = self.partitions.blocked_since(token).is_some_and(|since| now.since(since) >= blocked_for);
        let postpones = is_stuck && self.partitions.unsettled(token) >= waiting_max && offset >= vbucket.claimed;
        if postpones {
            vbucket.postponed.add(token, offset, messages);
            self.stats.messages_postponed += messages;
            self.mark_dirty(id);
        }
        postpones
    }

    /// When the group is full, postpones messages that it holds, so that the coordinator can read for the other
    /// key_partitions.
    fn shed(&mut self) {
        let Policy { blocked_for, now, shed_at, .. } = self.policy;
        if self.has_room() && !self.policy.is_memory_short || now < shed_at {
            return;
        }
        self.policy.shed_at = now.plus(SHED_PERIOD);
        for partition in self.partitions.blocked_for(now, blocked_for) {
            let messages = self.partitions.queue(partition).fresh(&self.messages);
            let messages = messages.into_iter().skip(WAITING_MAX_CROWDED).filter(|key| {
                let message = &self.messages[*key];
                message.offset >= self.vbuckets.at(message.vbucket).claimed
            });
            let messages: Vec<_> = messages.collect();
            let Some((id, first)) =
                messages.first().map(|key| (self.messages[*key].vbucket, self.messages[*key].offset))
            else {
                continue;
            };
            let (token, count) = (self.partitions.token(partition), messages.len() as u64);
            for key in messages {
                let offset = self.messages[key].offset;
                self.settle(key);
                self.vbuckets.at(id).forget(offset);
            }
            self.vbuckets.at(id).postponed.add(token, first, count);
            self.stats.messages_postponed += count;
        }
    }

    /// Records that a message of a key_partition is settled. Its postponed messages can return when no other failed
    /// message blocks it.
    pub(crate) fn note_settled(&mut self, id: VBucketId, token: Token) {
        if self.vbuckets.at(id).postponed.blocked.contains_key(&token) && self.partitions.blocked_since(token).is_none()
        {
            self.policy.unblocked.push(id);
        }
    }

    /// Moves the read position of a vbucket back when postponed messages can be delivered now.
    pub(crate) fn postpone(&mut self, out: &mut Outbox) {
        self.shed();
        for id in self.policy.unblocked.drain(..) {
            let is_free = |token| self.partitions.blocked_since(token).is_none();
            if let Some(messages) = self.vbuckets.at(id).rewind(is_free) {
                out.must_reopen = true;
                self.stats.messages_postponed -= messages;
            }
        }
    }
}

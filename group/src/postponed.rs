//! Lets a group drop waiting messages from memory, and reread them from the log later. Such messages are *postponed*.
//!
//! In the mode `key_affinity`, new messages of a key_partition wait behind a message whose delivery failed. If the
//! group kept all of them, they could fill its memory, and the coordinator would stop reading for all key_partitions.
//! So when a key_partition stays blocked, the group keeps only its first messages, and the offset of the next one. When
//! the failed message is settled, the coordinator reads the vbucket again from that offset.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

use crate::group::{Group, MESSAGE_BYTES_HELD_MAX, MESSAGES_HELD_MAX};
use crate::options::Mode;
use crate::outbox::Outbox;

/// How many messages of a blocked key_partition the group keeps in memory when it is crowded. The group is crowded when
/// it has reached half of its message limit or byte limit.
const WAITING_MAX_CROWDED: usize = 64;
/// While the group has no room for more messages, it looks for messages to postpone at this interval.
const SHED_PERIOD: Duration = Duration::from_millis(100);

/// Decides when the group postpones the messages of a blocked key_partition.
pub(crate) struct Policy {
    /// How many unsettled messages the group keeps for a blocked key_partition before it postpones further ones.
    waiting_max: usize,
    /// How long a failed message must block its key_partition before the group postpones messages. Most redeliveries
    /// succeed at once, and reading the log again would take longer than waiting for them.
    blocked_for: Duration,
    /// The current time, as of the group's last flush or timeout check.
    pub(crate) now: Timestamp,
    shed_at: Timestamp,
    /// Whether all groups of the coordinator together use too much memory. The group then counts as full.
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

/// The first offset and the number of the postponed messages of one blocked key_partition.
struct Blocked {
    /// The offset of the first postponed message.
    from: Offset,
    messages: u64,
}

/// The postponed key_partitions of one vbucket, by their token (hash).
#[derive(Default)]
pub(crate) struct Postponed {
    /// Key_partitions that a failed message still blocks. The group drops their new messages, and reads them again
    /// later.
    blocked: BTreeMap<Token, Blocked>,
    /// Key_partitions that are no longer blocked. The coordinator is reading their messages again, from the given
    /// offset on.
    returning: BTreeMap<Token, Offset>,
}

impl Postponed {
    pub(crate) fn new(returning: impl IntoIterator<Item = (Token, Offset)>) -> Self {
        Self { blocked: BTreeMap::new(), returning: returning.into_iter().collect() }
    }

    /// Postpones the messages of a key_partition from the offset `from` on. `messages` is the number of newly postponed
    /// messages.
    fn add(&mut self, token: Token, from: Offset, messages: u64) {
        self.returning.remove(&token);
        let blocked = self.blocked.entry(token).or_insert(Blocked { from, messages: 0 });
        blocked.from = from.min(blocked.from);
        blocked.messages += messages;
    }

    /// Whether the coordinator is reading postponed messages again.
    pub(crate) fn has_returning(&self) -> bool {
        !self.returning.is_empty()
    }

    /// Whether this message was postponed, and its key_partition is no longer blocked.
    pub(crate) fn is_returning(&self, token: Token, offset: Offset) -> bool {
        self.returning.get(&token).is_some_and(|from| *from <= offset)
    }

    /// Ends the postponement of each key_partition for which `is_free` returns true. Returns the offset from which the
    /// coordinator must read the vbucket again, and the number of postponed messages in these key_partitions. `next` is
    /// the read position.
    pub(crate) fn release(&mut self, next: Offset, is_free: impl Fn(Token) -> bool) -> Option<(Offset, u64)> {
        let free: Vec<_> = self.blocked.extract_if(.., |token, _| is_free(*token)).collect();
        let messages = free.iter().map(|(_, blocked)| blocked.messages).sum();
        let first = free.iter().map(|(_, blocked)| blocked.from).min();
        // The caller is about to rewind the vbucket. Key_partitions that were unblocked earlier have already got back
        // their messages below `next`. Raise their start offsets to `next`, so that the rewind does not deliver these
        // messages twice.
        self.returning.values_mut().for_each(|from| *from = next.max(*from));
        self.returning.extend(free.into_iter().map(|(token, blocked)| (token, blocked.from)));
        first.map(|first| (first, messages))
    }

    /// Forgets the unblocked key_partitions. Call this method when the coordinator has reread all their postponed
    /// messages.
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
    /// Sets when the group postpones the messages of a blocked `key_partition`. At least `waiting_max` messages must
    /// wait, and a failed message must have blocked the key_partition for `blocked_for`.
    ///
    /// The defaults are 1,024 messages and one second. With lower values, the coordinator rereads the log more often to
    /// get the postponed messages.
    pub fn set_postponement(&mut self, waiting_max: usize, blocked_for: Duration) {
        (self.policy.waiting_max, self.policy.blocked_for) = (waiting_max, blocked_for);
    }

    /// Sets whether the coordinator has stopped reading because all its groups together use too much memory. The group
    /// then postpones the messages of blocked key_partitions, as if it were full.
    pub fn set_memory_short(&mut self, is_short: bool) {
        self.policy.is_memory_short = is_short;
    }

    /// Decides whether to postpone a message that the coordinator has just read. If the result is true, the caller must
    /// skip the message; the coordinator rereads it later.
    ///
    /// Postponing begins when a failed message blocks the `key_partition`, and both the time limit and the message
    /// limit in [`Policy`] are reached. From then on, all later messages of the key_partition are postponed too.
    pub(crate) fn postpones(&mut self, id: VBucketId, token: Token, offset: Offset) -> bool {
        if self.options.mode != Mode::KeyAffinity {
            return false;
        }
        let vbucket = self.vbuckets.at(id);
        // The amount to add to the counters of postponed messages: 1 on the first read of this message, 0 on a reread.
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

    /// When the group is full, drops messages that wait behind a failed one, to make room for other key_partitions. The
    /// coordinator reads the dropped messages again later.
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
            let Some(&first) = messages.first() else { continue };
            let (id, first) = (self.messages[first].vbucket, self.messages[first].offset);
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

    /// Records that a message of a key_partition is settled. If no failed message blocks the key_partition any more,
    /// the next flush requests its postponed messages again.
    pub(crate) fn note_settled(&mut self, id: VBucketId, token: Token) {
        if self.vbuckets.at(id).postponed.blocked.contains_key(&token) && self.partitions.blocked_since(token).is_none()
        {
            self.policy.unblocked.push(id);
        }
    }

    /// Postpones blocked messages if the group is full. Then rewinds each vbucket with a newly unblocked key_partition,
    /// so that the coordinator rereads the postponed messages.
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

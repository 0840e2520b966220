//! Handles the inputs from the coordinator's subscription: messages, gaps (lost messages) and cursors (read positions).

use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use broky_proto::limits::BACKLOG_OVERHEAD_BYTES;
use bytes::Bytes;

use crate::group::Group;
use crate::message::{Message, State};
use crate::options::Mode;
use crate::outbox::Gap;
use crate::pool::Key;
use crate::vbucket::Known;

/// A message that matches the group's patterns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incoming {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset. Within a vbucket, offsets ascend.
    pub offset: Offset,
    /// The token (hash) of the message's `key_partition`.
    pub token: Token,
    /// When the leader stored the message, in Unix nanoseconds.
    pub stored_at: i64,
    /// Whether the message has terms, such as a delay or a priority.
    pub has_terms: bool,
    /// The encoded message. The group keeps it until the message is settled.
    pub body: Bytes,
}

impl Group {
    /// Handles the next message of the group's subscription. Ignores offsets that the group has already read.
    pub fn handle_message(&mut self, incoming: Incoming) {
        let Incoming { vbucket: id, offset, token, stored_at, has_terms, body } = incoming;
        if self.vbuckets.at(id).is_restoring() {
            self.skip_to(id, offset);
        }
        let vbucket = self.vbuckets.at(id);
        if offset < vbucket.next {
            return;
        }
        let is_returning = vbucket.is_returning(token, offset);
        let known = match vbucket.find(offset) {
            Known::Unsettled(key) => Some(key),
            Known::Settled if !is_returning => return self.skip_to(id, offset.plus(1)),
            Known::Settled | Known::Ahead => None,
        };
        let cost = body.len() + BACKLOG_OVERHEAD_BYTES;
        if known.is_none() && stored_at < self.timeline.skips_before {
            return self.skip_to(id, offset.plus(1));
        }
        self.stats.received += 1;
        if known.is_none() && self.is_oversized(cost) {
            self.stats.oversized += 1;
            self.note_gap(id, Gap { from: offset, to: offset.plus(1), messages: 1 });
            return self.skip_to(id, offset.plus(1));
        }
        let key = known.unwrap_or_else(|| self.messages.insert(Message::new(id, offset, 0)));
        let vbucket = self.vbuckets.at(id);
        vbucket.forget(offset);
        vbucket.push(offset, key);
        // Treat the message as a redelivery if a member may have received it before. That is possible if the group has
        // delivered this offset or a later one.
        //
        // A postponed message is an exception: the group skipped it on purpose, so later deliveries prove nothing. Such
        // a message is a redelivery only below `claimed`, where an earlier coordinator may have delivered it.
        let was_passed = vbucket.was_passed(offset) && (!is_returning || offset < vbucket.claimed);
        let message = &mut self.messages[key];
        if message.holder().is_some() {
            self.schedule.outstanding.bytes += body.len();
        }
        (message.token, message.stored_at, message.body) = (token, stored_at, Some(body));
        message.has_terms = has_terms;
        if has_terms && message.holder().is_some() {
            message.read_priority(self.options.mode);
        }
        let is_due = matches!(message.state, State::Unread) && self.take_over.is_none();
        self.backlog.enter(&mut self.messages, key);
        self.note_arrival(key, cost, stored_at);
        if is_due {
            self.queue_read(key, was_passed);
        }
    }

    /// Queues a message of the backlog that is in the state [`State::Unread`]. `was_passed` says whether a member may have
    /// received the message before.
    pub(crate) fn queue_read(&mut self, key: Key<Message>, was_passed: bool) {
        let message = &mut self.messages[key];
        if message.body.is_none() {
            return self.lose(key);
        }
        if message.has_terms && message.partition.is_none() && self.apply_terms(key) {
            return;
        }
        let message = &mut self.messages[key];
        let until = self.delays.0.get(&(message.vbucket, message.offset)).copied();
        if message.partition.is_none() {
            // The queue of an exclusive group has the order of arrival. A redelivery must not overtake an earlier message there.
            message.is_retry = if self.options.mode == Mode::Exclusive {
                until.is_some()
            } else {
                message.is_retry || was_passed && (self.options.mode == Mode::RoundRobin || !message.is_unordered)
            };
            if message.priority > 0 && !message.is_unordered && self.options.mode == Mode::Exclusive {
                self.promote_predecessors(key);
            }
            if self.needs_partition(key) {
                self.enter_partition(key);
            }
        }
        self.release(key, until);
    }

    /// Whether a message that no member holds waits in the queue of its key_partition.
    pub(crate) fn needs_partition(&self, key: Key<Message>) -> bool {
        let message = &self.messages[key];
        match self.options.mode {
            Mode::RoundRobin => false,
            Mode::KeyAffinity => true,
            Mode::Exclusive => message.is_retry || message.priority > 0,
        }
    }

    /// In an exclusive group, adds a message that a member holds to its key_partition.
    pub(crate) fn ensure_partition(&mut self, key: Key<Message>) {
        let message = &mut self.messages[key];
        if self.options.mode == Mode::Exclusive && message.partition.is_none() {
            let partition = self.partitions.admit(message.token, message, self.options.mode);
            message.partition = Some(partition);
            self.partitions.handle_transition(partition, State::Unread, message.state, &mut self.members);
        }
    }

    /// Adds a message to its key_partition, after the earlier messages.
    pub(crate) fn enter_partition(&mut self, key: Key<Message>) {
        let message = &mut self.messages[key];
        // Redeliveries come first, so this message would overtake an earlier one whose delivery was not recorded.
        message.is_retry = message.is_retry && !self.partitions.has_fresh(message.token);
        message.partition = Some(self.partitions.admit(message.token, message, self.options.mode));
    }

    /// Moves a message from the queue of an exclusive group to that of its key_partition.
    pub(crate) fn move_to_partition(&mut self, key: Key<Message>) {
        self.transition(key, State::Unread);
        self.enter_partition(key);
        self.transition(key, State::Queued);
    }

    /// Keeps a redelivery in an exclusive group from overtaking the earlier messages that a failover has put back into the
    /// group's queue. Returns whether there were any.
    pub(crate) fn gather_predecessors(&mut self, key: Key<Message>) -> bool {
        let Message { vbucket, offset, token, is_inherited, .. } = self.messages[key];
        if !is_inherited || self.options.mode != Mode::Exclusive {
            return false;
        }
        let waits = |it: &Message| it.token == token && it.partition.is_none() && matches!(it.state, State::Queued);
        let earlier = self.vbuckets.at(vbucket).unsettled_to(offset);
        let earlier: Vec<_> = earlier.filter(|key| waits(&self.messages[*key])).collect();
        earlier.iter().for_each(|key| self.move_to_partition(*key));
        !earlier.is_empty()
    }

    /// Handles a gap in the group's subscription: reports the offsets `from..to` as lost. Leaves out messages that a
    /// member holds, because the member can still settle them.
    pub fn handle_gap(&mut self, id: VBucketId, from: Offset, to: Offset) {
        self.skip_to(id, from);
        let vbucket = self.vbuckets.at(id);
        let first = vbucket.first_unknown();
        let messages = to.since(first).saturating_sub(vbucket.expected_in(first, to));
        self.skip_to(id, to);
        if messages > 0 {
            self.note_gap(id, Gap { from: first, to, messages });
        }
    }

    /// Handles a cursor from the group's subscription: advances the vbucket's read position to `offset`, the next
    /// offset to read. In a new group, the first cursor also sets the start position in its vbucket.
    ///
    /// The group stores each advance, or the next coordinator would report a gap for evicted messages of other keys. So the
    /// subscription must send cursors rarely, and none for the stored positions alone.
    pub fn handle_cursor(&mut self, id: VBucketId, lineage: Lineage, offset: Offset) {
        if self.vbuckets.active(id).is_none() {
            return self.vbuckets.move_to(id, lineage, offset);
        }
        self.skip_to(id, offset);
        let vbucket = self.vbuckets.at(id);
        let has_new_lineage = std::mem::replace(&mut vbucket.lineage, lineage) != lineage;
        if has_new_lineage || vbucket.stored_end.is_none_or(|end| end < vbucket.next) && !vbucket.has_unsaved() {
            self.mark_dirty(id);
        }
    }

    /// Advances the vbucket's read position to `end`. If this skips an unsettled message, the group reports the message
    /// as lost, unless a member holds it.
    fn skip_to(&mut self, id: VBucketId, end: Offset) {
        while let Some((offset, message)) = self.vbuckets.at(id).pop_expected(end) {
            let Some(key) = message else {
                // A member settled this message before this coordinator read it. Store the progress again, because the
                // last record may lack this settlement. A record covers only the offsets that the group had read at the
                // time.
                self.mark_dirty(id);
                continue;
            };
            self.vbuckets.at(id).push(offset, key);
            self.backlog.enter(&mut self.messages, key);
            if matches!(self.messages[key].state, State::Unread) && self.take_over.is_none() {
                self.lose(key);
            }
        }
        let vbucket = self.vbuckets.at(id);
        let was_returning = !vbucket.postponed.is_empty();
        vbucket.move_to(end);
        // If this step finished rereading the postponed messages, store the progress, so that it no longer lists them
        // as postponed. The next ack would also store the progress, but there may be no further ack.
        if was_returning && vbucket.postponed.is_empty() {
            self.mark_dirty(id);
        }
    }
}

//! Handles the inputs from the coordinator's subscription: messages, gaps (lost messages) and cursors (read positions).

use broky_proto::id::{Lineage, Offset, Token, VBucketId};
use bytes::Bytes;

use crate::group::Group;
use crate::message::{Message, State};
use crate::options::Mode;
use crate::outbox::Gap;
use crate::vbucket::Known;

/// While the group reads only messages that do not match its patterns, it stores its read position once per this many
/// offsets.
///
/// Storing every advance would loop forever. Each stored position is itself a message in the log, and skipping that
/// message advances the position again.
const CURSOR_STEP: u64 = 4_096;
/// A message that matches the group's patterns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incoming {
    /// The message's vbucket.
    pub vbucket: VBucketId,
    /// The message's offset. Within a vbucket, offsets ascend.
    pub offset: Offset,
    /// The token (hash) of the message's `key_partition`.
    pub token: Token,
    /// The encoded message. The group keeps it until the message is settled.
    pub body: Bytes,
}

impl Group {
    /// Handles the next message of the group's subscription. Ignores offsets that the group has already read.
    pub fn handle_message(&mut self, incoming: Incoming) {
        let Incoming { vbucket: id, offset, token, body } = incoming;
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
        if known.is_none() && self.postpones(id, token, offset) {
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
        self.stats.message_bytes_held += body.len();
        let message = &mut self.messages[key];
        self.stats.message_bytes_held -= message.body.replace(body).map_or(0, |body| body.len());
        if matches!(message.state, State::Unread) {
            message.is_retry |= was_passed;
        }
        if self.options.mode == Mode::KeyAffinity && message.partition.is_none() {
            message.partition = Some(self.partitions.admit(token, message.is_retry, self.policy.now));
        }
        if matches!(message.state, State::Unread) {
            self.release(key, None);
        }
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
    pub fn handle_cursor(&mut self, id: VBucketId, lineage: Lineage, offset: Offset) {
        self.skip_to(id, offset);
        let vbucket = self.vbuckets.at(id);
        let has_new_lineage = std::mem::replace(&mut vbucket.lineage, lineage) != lineage;
        let is_far = vbucket.stored_end.is_none_or(|end| vbucket.next.since(end) >= CURSOR_STEP);
        if has_new_lineage || is_far {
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
            if matches!(self.messages[key].state, State::Unread) {
                self.lose(key);
            }
        }
        let vbucket = self.vbuckets.at(id);
        let was_returning = vbucket.postponed.has_returning();
        vbucket.move_to(end);
        // If this step finished rereading the postponed messages, store the progress, so that it no longer lists them
        // as postponed. The next ack would also store the progress, but there may be no further ack.
        if was_returning && !vbucket.postponed.has_returning() {
            self.mark_dirty(id);
        }
    }
}

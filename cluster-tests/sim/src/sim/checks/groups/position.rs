//! The part of a [`View`](super::View) that concerns one vbucket.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broky_group::{Gap, MemberId};
use broky_proto::id::Token;

/// An unsettled message.
#[derive(Default)]
pub(super) struct Message {
    /// The hash of the message's key_partition, or `None` while it is unknown. The coordinator learns the hash from the
    /// log, from a chunk, or from a rejoining member that holds the message.
    pub(super) token: Option<Token>,
    pub(super) holder: Option<MemberId>,
    /// The size of the message. 0 until this coordinator has read it, from the log or from a chunk.
    pub(super) bytes: usize,
    pub(super) stored_at: i64,
    /// Whether a member returned the message, or did not settle it in time.
    pub(super) has_failed: bool,
    /// Whether a late ack has arrived, so that the message leaves with the end of its present delivery.
    pub(super) has_succeeded: bool,
    /// Whether the coordinator is pushing the dead letter of the message.
    pub(super) is_dying: bool,
    /// Whether a seek has kept the message ahead of the read position. It does not wait for the earlier ones that come again.
    pub(super) is_ahead: bool,
}

/// The coordinator's position in a vbucket, and the unsettled messages there.
#[derive(Default)]
pub(super) struct Position {
    /// The next offset that the coordinator reads.
    pub(super) next: u64,
    /// The offset up to which the previous coordinator stored the group's progress; 0 for a new group. Messages below
    /// this offset are settled, except those in `open`.
    pub(super) recorded: u64,
    /// The offset after the highest offset that any member may have got.
    pub(super) delivered: u64,
    /// The unsettled messages that the coordinator knows, by offset.
    pub(super) open: BTreeMap<u64, Message>,
    /// Offsets that members settled before this coordinator read them. The members got these messages from the previous
    /// coordinator.
    pub(super) settled: BTreeSet<u64>,
    /// The number of lost offsets that the group has not reported to a member.
    pub(super) lost: u64,
    /// The gap that this coordinator has reported to a member, and that no member has confirmed yet.
    pub(super) unconfirmed: Option<Gap>,
}

impl Message {
    pub(super) fn is_read(&self) -> bool {
        self.bytes > 0
    }
}

impl Position {
    pub(super) fn is_settled(&self, offset: u64) -> bool {
        !self.open.contains_key(&offset) && (offset < self.next.max(self.recorded) || self.settled.contains(&offset))
    }

    /// Counts the messages at these offsets as lost, if the coordinator has not read them and no member holds them.
    pub(super) fn lose_unclaimed(&mut self, offsets: Range<u64>) {
        let unclaimed = self.open.extract_if(offsets, |_, message| !message.is_read() && message.holder.is_none());
        let lost = unclaimed.filter(|(_, message)| !message.has_succeeded).count();
        self.lost = self.lost.saturating_add(lost as u64);
    }

    /// Removes a message for good.
    pub(super) fn settle(&mut self, offset: u64) -> Option<Message> {
        if offset >= self.next.max(self.recorded) {
            self.settled.insert(offset);
        }
        self.open.remove(&offset)
    }

    /// Takes a message back from its holder. The message is lost if the coordinator can no longer read it.
    pub(super) fn take_back(&mut self, offset: u64) {
        let Some(message) = self.open.get_mut(&offset) else { return };
        if message.has_succeeded {
            self.settle(offset);
            return;
        }
        (message.holder, message.has_failed) = (None, true);
        let is_lost = !message.is_read() && offset < self.next;
        self.lost = self.lost.saturating_add(u64::from(is_lost));
        // A member can hold a message from the previous coordinator that this coordinator has not read. Stop tracking
        // such a message in two cases:
        // - The coordinator has already passed its offset, so the message is lost.
        // - Its offset is at least `recorded`, so the coordinator will read it as a new message.
        if is_lost || !message.is_read() && offset >= self.recorded {
            self.open.remove(&offset);
        }
    }

    /// Continues at `next` after a seek.
    pub(super) fn restart(&mut self, next: u64) {
        (self.next, self.recorded, self.delivered) = (next, next, self.delivered.min(next));
        self.settled.clear();
    }

    pub(super) fn move_to(&mut self, next: u64) {
        self.next = self.next.max(next);
        if !self.settled.is_empty() {
            self.settled = self.settled.split_off(&self.next);
        }
    }
}

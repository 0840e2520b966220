//! Removes the messages that are past their time to live. An expired message takes no room in the backlog, and no member
//! gets it. A member skips or returns the messages that expire before its application begins them.

use std::collections::BTreeSet;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use crate::group::Group;
use crate::message::{Message, State};
use crate::pool::Key;
use crate::settle::Session;

#[derive(Default)]
pub(crate) struct Expiries {
    /// The messages with a time to live, by its end on the cluster clock.
    pending: BTreeSet<(i64, VBucketId, Offset)>,
    /// The expired messages that a member may still claim from a new coordinator.
    unclaimed: BTreeSet<(VBucketId, Offset)>,
}

impl Expiries {
    pub(crate) fn len(&self) -> usize {
        self.pending.len() + self.unclaimed.len()
    }

    /// Makes the next flush recall a claimed message that has expired.
    pub(crate) fn handle_claimed(&mut self, message: &Message) {
        if self.unclaimed.remove(&(message.vbucket, message.offset)) {
            self.pending.insert((message.expires_at, message.vbucket, message.offset));
        }
    }

    pub(crate) fn remove(&mut self, message: &Message) {
        if message.expires_at != i64::MAX {
            self.pending.remove(&(message.expires_at, message.vbucket, message.offset));
            self.unclaimed.remove(&(message.vbucket, message.offset));
        }
    }
}

impl Group {
    /// Sets when a message expires, on the cluster clock. Call this after [`Group::handle_message`].
    pub fn set_expiry(&mut self, vbucket: VBucketId, offset: Offset, cluster_ns: i64) {
        if let Some(key) = self.find_unsettled(vbucket, offset) {
            self.expiries.remove(&self.messages[key]);
            self.messages[key].expires_at = cluster_ns;
            self.expiries.pending.insert((cluster_ns, vbucket, offset));
        }
    }

    /// Sets the expiry of the saved messages at a new coordinator. `expires_at` reads it from a message's body.
    pub fn restore_expiries(&mut self, expires_at: impl Fn(&[u8]) -> Option<i64>) {
        for (_, message) in self.messages.iter_mut() {
            if let Some(cluster_ns) = message.body.as_deref().and_then(&expires_at) {
                message.expires_at = cluster_ns;
                self.expiries.pending.insert((cluster_ns, message.vbucket, message.offset));
            }
        }
    }

    /// Settles a message that has expired while it waited inside its member.
    pub fn handle_expired(&mut self, now: Timestamp, from: Session, vbucket: VBucketId, offset: Offset) {
        if let Some(key) = self.worked_on(now, from, vbucket, offset) {
            self.expire(key);
        }
    }

    /// Whether any message has a time to live.
    #[must_use]
    pub fn has_expiries(&self) -> bool {
        !self.expiries.pending.is_empty()
    }

    /// Settles the waiting messages that have expired. [`Group::release`] settles the others when they would begin to wait.
    pub(crate) fn drop_expired(&mut self) {
        while let Some(&(_, vbucket, offset)) =
            self.expiries.pending.first().filter(|(at, ..)| *at < self.clock.cluster_ns)
        {
            self.expiries.pending.pop_first();
            let Some(key) = self.find_unsettled(vbucket, offset) else { continue };
            match self.messages[key].state {
                State::Queued | State::Delayed { .. } | State::Scheduled { .. } | State::Dead => self.expire(key),
                State::Outstanding { .. } => self.recall_from_holder(key),
                State::Unread => _ = self.expiries.unclaimed.insert((vbucket, offset)),
                State::Leased { .. } | State::DeadLetterDue | State::DeadLetterSent | State::Settled => {}
            }
        }
    }

    /// Settles the expired messages that wait for a claim, so that a full backlog drops no other message in their place.
    pub(crate) fn drop_unclaimed(&mut self) {
        for (vbucket, offset) in std::mem::take(&mut self.expiries.unclaimed) {
            let waits = |key: &Key<Message>| matches!(self.messages[*key].state, State::Unread);
            if let Some(key) = self.find_unsettled(vbucket, offset).filter(waits) {
                self.expire(key);
            }
        }
    }

    pub(crate) fn expire(&mut self, key: Key<Message>) {
        self.stats.expired += 1;
        self.settle(key);
    }
}

//! Progress of readers, for operators.
//!
//! There are two estimates of a reader's unread messages:
//! - All messages in the feed after the reader's position. This is too high when the reader wants only some of them.
//! - The messages that matched since the reader caught up, minus those sent since then. This is too high when unread
//!   messages were evicted.
//!
//! The node reports the smaller estimate. A reader that has never caught up has only the first estimate.

use broky_proto::id::{Offset, VBucketId};

use super::Delivery;
use crate::blocks::BlockSeq;
use crate::interest::{InterestId, InterestKey};
use crate::stats::sum_gaps;
use crate::subscription::{Position, Subscription, SubscriptionId};

/// The progress of one subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReaderProgress {
    /// Messages that the reader missed, according to its gaps. Gaps of unknown length do not count.
    pub missed_messages: u64,
    /// Messages in memory that the node has not handed to the subscription's transport yet. Can be too high for a
    /// reader that has never caught up.
    pub unread_messages: u64,
    /// Time when the oldest unread block was stored, in nanoseconds since the Unix epoch. `None` if no message is
    /// unread.
    pub unread_since: Option<i64>,
}

impl Delivery {
    /// The progress of a subscription. `None` when the subscription is closed, or serves another node.
    #[must_use]
    pub fn progress(&self, id: SubscriptionId) -> Option<ReaderProgress> {
        let subscription = self.readers.get(id).filter(|subscription| subscription.is_local)?;
        let (blocks, (next, skip)) = (&self.feed.blocks, self.next_of(subscription));
        let in_feed = blocks.messages_from(next).saturating_sub(u64::from(skip));
        let matched = self.interests.at(subscription.interest).matched_messages;
        let unread_messages = subscription.progress.unread_of(matched).map_or(in_feed, |unread| unread.min(in_feed));
        let unread_since = blocks.stored_at(next).filter(|_| unread_messages > 0);
        Some(ReaderProgress { missed_messages: subscription.progress.missed_messages, unread_messages, unread_since })
    }

    /// Time when the oldest message of this shard's logs was stored, in Unix nanoseconds. `None` when they are empty.
    /// Spared messages do not count: the result says how far the history of every key reaches.
    #[must_use]
    pub fn oldest_stored_at(&self) -> Option<i64> {
        let mut first = self.feed.oldest_recent();
        if self.feed.block(first).is_none() {
            // Millions of relayed blocks can follow.
            first = self
                .feed
                .views()
                .filter_map(|(id, view)| self.feed.search_from(id, view.log().start_from(first)))
                .min()?;
        }
        let mut blocks = (first.0..self.feed.tail().0).map(BlockSeq);
        blocks.find(|seq| self.feed.block(*seq).is_some()).and_then(|seq| self.feed.blocks.stored_at(seq))
    }

    /// Whether a subscription has received everything, so that it wakes for its next message.
    #[must_use]
    pub fn has_caught_up(&self, id: SubscriptionId) -> bool {
        self.readers.get(id).is_some_and(|subscription| subscription.is_live() && subscription.filling.is_none())
    }

    /// Whether a subscription still gets its first data: retained values, or messages from another node's history.
    #[must_use]
    pub fn is_filling(&self, id: SubscriptionId) -> bool {
        self.readers.get(id).is_some_and(|subscription| subscription.filling.is_some())
    }

    /// The patterns and key_partitions of a subscription.
    #[must_use]
    pub fn interest(&self, id: SubscriptionId) -> Option<&InterestKey> {
        Some(&self.interests.at(self.readers.get(id)?.interest).key)
    }

    /// Subscriptions of this node's clients that get messages with this key and key_partition.
    #[must_use]
    pub fn readers_of(&self, key: &[u8], key_partition: &[u8]) -> Vec<SubscriptionId> {
        let interests = self.interests_in(key, key_partition);
        let readers = self.local_readers().filter(|(_, subscription)| interests.contains(&subscription.interest));
        readers.map(|(id, _)| id).collect()
    }

    /// Number of messages that were evicted before a subscription read them. The subscription receives gaps for them
    /// when it reads again.
    #[must_use]
    pub fn overtaken_messages(&self, id: SubscriptionId) -> u64 {
        let Some(subscription) = self.readers.get(id) else { return 0 };
        let (interest, resuming) = (self.interests.at(subscription.interest), subscription.resuming.as_deref());
        let Position::Overtaken { from, next, .. } = &subscription.position else { return 0 };
        sum_gaps(&self.feed.gaps_since(*next, from, interest, resuming)).0
    }

    /// The offset that a subscription reads next in a vbucket. Takes O(blocks in memory).
    #[must_use]
    pub fn position_in(&self, id: SubscriptionId, vbucket: VBucketId) -> Option<Offset> {
        let (source, (next, _)) = (&self.feed.blocks, self.next_of(self.readers.get(id)?));
        let blocks = source.between(next, source.tail()).filter_map(|seq| source.slot(seq));
        let mut runs = blocks.flat_map(|slot| slot.block.runs.iter());
        let first = runs.find(|run| run.vbucket == vbucket).map(|run| run.first);
        first.or_else(|| Some(self.feed.find(vbucket)?.seen().end()))
    }

    /// The block that a subscription reads next, and the number of that block's messages that it has received.
    fn next_of(&self, subscription: &Subscription) -> (BlockSeq, u32) {
        match subscription.position {
            Position::Unset | Position::Live { .. } => (self.feed.tail(), 0),
            Position::Behind { next, skip } => (self.feed.at_or_after(next), skip),
            Position::Overtaken { next, .. } => (self.feed.at_or_after(next), 0),
        }
    }

    /// Whether a subscription or another node wants messages with this key and key_partition.
    #[must_use]
    pub fn is_wanted(&self, key: &[u8], key_partition: &[u8]) -> bool {
        !self.interests_in(key, key_partition).is_empty()
    }

    fn interests_in(&self, key: &[u8], key_partition: &[u8]) -> Vec<InterestId> {
        let mut interests = Vec::new();
        self.interests.find(key, key_partition, true, &mut interests);
        let partition = if key_partition.is_empty() { key } else { key_partition };
        interests.retain(|id| self.interests.at(*id).wants_partition(partition));
        interests
    }

    fn local_readers(&self) -> impl Iterator<Item = (SubscriptionId, &Subscription)> {
        self.readers.iter().filter(|(_, subscription)| subscription.is_local)
    }
}

//! Progress of readers, for operators.
//!
//! There are two estimates of a reader's unread messages:
//! - All messages in the feeds after the reader's position. This is too high when the reader wants only some of them.
//! - The messages that matched since the reader caught up, minus those sent since then. This is too high when unread
//!   messages were evicted.
//!
//! The node reports the smaller estimate. A reader that has never caught up has only the first estimate.

use broky_proto::id::{Offset, VBucketId};

use super::Delivery;
use crate::feed::BlockSeq;
use crate::interest::InterestKey;
use crate::stats::sum_gaps;
use crate::subscription::{Position, Progress, Subscription, SubscriptionId};

/// The progress of one subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReaderProgress {
    /// The subscription.
    pub id: SubscriptionId,
    /// Messages that the node has handed to the subscription's transport.
    pub sent_messages: u64,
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
    /// Whether the subscription has begun: its confirmation is sent or queued. Also true if the subscription is closed.
    #[must_use]
    pub fn has_begun(&self, id: SubscriptionId) -> bool {
        self.readers.get(id).is_none_or(Subscription::is_confirmed)
    }

    /// The progress of each subscription of this node's clients.
    pub fn progress(&self) -> impl Iterator<Item = ReaderProgress> {
        self.local_readers().map(|(id, subscription)| self.progress_of(id, subscription))
    }

    /// The patterns and key_partitions of a subscription.
    #[must_use]
    pub fn interest(&self, id: SubscriptionId) -> Option<&InterestKey> {
        Some(&self.interests.at(self.readers.get(id)?.interest).key)
    }

    /// Subscriptions of this node's clients that get messages with this key and key_partition.
    #[must_use]
    pub fn readers_of(&self, key: &[u8], key_partition: &[u8]) -> Vec<SubscriptionId> {
        let mut interests = Vec::new();
        self.interests.find(key, true, &mut interests);
        let partition = if key_partition.is_empty() { key } else { key_partition };
        interests.retain(|id| self.interests.at(*id).wants_partition(partition));
        let readers = self.local_readers().filter(|(_, subscription)| interests.contains(&subscription.interest));
        readers.map(|(id, _)| id).collect()
    }

    /// Number of messages that were handed to a subscription's transport.
    #[must_use]
    pub fn sent_messages(&self, id: SubscriptionId) -> u64 {
        self.readers.get(id).map_or(0, |subscription| subscription.progress.sent_messages)
    }

    /// Number of messages that were evicted before a subscription read them. The subscription receives gaps for them
    /// when it reads again.
    #[must_use]
    pub fn overtaken_messages(&self, id: SubscriptionId) -> u64 {
        let Some(subscription) = self.readers.get(id) else { return 0 };
        let (interest, resuming) = (self.interests.at(subscription.interest), subscription.resuming.as_deref());
        let overtaken = subscription.positions.iter().map(|(feed, position)| match position {
            Position::Overtaken { from } => sum_gaps(&self.feeds.gaps_since(feed, from, interest, resuming)).0,
            Position::Live { .. } | Position::Behind { .. } => 0,
        });
        overtaken.sum()
    }

    /// The offset that a subscription reads next in a vbucket. Takes O(blocks in memory).
    #[must_use]
    pub fn position_in(&self, id: SubscriptionId, vbucket: VBucketId) -> Option<Offset> {
        let feed = self.feeds.feed_of(vbucket);
        let source = self.feeds.at(feed);
        let next = match self.readers.get(id)?.positions.get(feed)? {
            Position::Live { .. } => source.tail(),
            Position::Behind { next, .. } => *next,
            Position::Overtaken { .. } => source.oldest(),
        };
        let blocks = (next.0..source.tail().0).filter_map(|seq| source.slot(BlockSeq(seq)));
        let mut runs = blocks.flat_map(|slot| slot.block.runs.iter());
        let first = runs.find(|run| run.vbucket == vbucket).map(|run| run.first);
        first.or_else(|| Some(self.feeds.find(vbucket)?.seen().end()))
    }

    fn local_readers(&self) -> impl Iterator<Item = (SubscriptionId, &Subscription)> {
        self.readers.iter().filter(|(_, subscription)| subscription.is_local)
    }

    fn progress_of(&self, id: SubscriptionId, subscription: &Subscription) -> ReaderProgress {
        let (mut in_feeds, mut unread_since) = (0, None::<i64>);
        for (feed, position) in subscription.positions.iter() {
            let source = self.feeds.at(feed);
            let (next, skip) = match position {
                Position::Live { .. } => continue,
                Position::Behind { next, skip } => (*next, *skip),
                Position::Overtaken { .. } => (source.oldest(), 0),
            };
            in_feeds += source.messages_from(next).saturating_sub(u64::from(skip));
            unread_since = unread_since.into_iter().chain(source.stored_at(next)).min();
        }
        let Progress { sent_messages, missed_messages, .. } = subscription.progress;
        let matched = self.interests.at(subscription.interest).matched_messages;
        let unread_messages = subscription.progress.unread_of(matched).map_or(in_feeds, |unread| unread.min(in_feeds));
        ReaderProgress {
            id,
            sent_messages,
            missed_messages,
            unread_messages,
            unread_since: unread_since.filter(|_| unread_messages > 0),
        }
    }
}

//! Delays a subscription until this node's readers see the messages that the leaders have acknowledged.

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::v1;

use super::Delivery;
use crate::feed::Feed;
use crate::subscription::SubscriptionId;

impl Delivery {
    /// Like [`Delivery::open`], but the subscription begins only when readers see these vbuckets up to these offsets. Ignores the
    /// vbuckets of other shards.
    ///
    /// # Errors
    /// See [`Delivery::open`].
    pub fn open_after(&mut self, open: &v1::Open, ends: &[(VBucketId, Offset)]) -> Result<SubscriptionId, Refusal> {
        // A deliberate bug that tests the simulator: any in-sync copy answers at once.
        let is_awaited = |end: &(VBucketId, Offset)| {
            self.feed.carries(end.0) && !sees(&self.feed, *end) && !Bug::ReadOwnCopy.is_planted()
        };
        let unseen = ends.iter().copied().filter(is_awaited).collect();
        self.open_behind(open, unseen)
    }

    /// Begins the subscriptions of [`Delivery::open_after`] whose offsets readers see by now.
    #[inline]
    pub fn begin_current(&mut self, wake: &mut Vec<SubscriptionId>) {
        if self.readers.behind.is_empty() {
            return;
        }
        let before = self.readers.behind.len();
        self.readers.behind.retain(|_, ends| {
            while ends.pop_if(|end| sees(&self.feed, *end)).is_some() {}
            !ends.is_empty()
        });
        if self.readers.behind.len() < before {
            self.begin_waiting(wake);
        }
    }
}

fn sees(feed: &Feed, (vbucket, end): (VBucketId, Offset)) -> bool {
    feed.find(vbucket).is_none_or(|view| view.is_ready() && view.seen().end() >= end)
}

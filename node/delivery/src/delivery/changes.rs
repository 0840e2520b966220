//! Changes to the part of a vbucket that readers see. The vbucket can get a new lineage, epoch or log start. Its
//! readers can also switch between the local log and a relay from another node.
//!
//! Readers are at different positions in a feed. So each gap is noted in the feed itself, between the blocks before and
//! after it. A reader receives the gap when it reaches the note, in order with all messages.

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Lineage, Offset, VBucketId};
use broky_proto::v1::{self, ErrorCode, GapReason};

use super::Delivery;
use crate::feed::{gap, vbucket_of};
use crate::subscription::SubscriptionId;
use crate::view::{History, View};

impl Delivery {
    /// Starts an empty log at offset `base` for this node's replica of a vbucket. Readers see the log once the replica
    /// is in sync ([`Delivery::enter_sync`]).
    pub fn set_view(
        &mut self,
        vbucket: VBucketId,
        (lineage, epoch): (Lineage, Epoch),
        base: Offset,
        wake: &mut Vec<SubscriptionId>,
    ) {
        self.end_readers_of_history(vbucket, wake);
        let since = self.feed.tail();
        self.feed.view_mut(vbucket).begin_log(lineage, epoch, base, since);
        // If this node held the vbucket before, the feed may still contain blocks of that earlier copy. Mark the feed,
        // so that subscriptions that start in the past skip the messages of the earlier copy.
        self.feed.blocks.note_stale();
    }

    /// Lets readers see this node's log of a vbucket, because the log has come into sync.
    pub fn enter_sync(&mut self, vbucket: VBucketId, wake: &mut Vec<SubscriptionId>) {
        self.feed.view_mut(vbucket).return_to_log();
        self.begin_waiting(wake);
    }

    /// Hides this node's log of a vbucket, because the log has fallen out of sync. Readers get no new messages until
    /// another node relays the vbucket ([`Delivery::begin_relayed`]).
    ///
    /// `is_read` says whether a subscription reads the vbucket. If so, the view keeps the offset at which the relay
    /// must continue.
    pub fn leave_sync(&mut self, vbucket: VBucketId, is_read: bool, wake: &mut Vec<SubscriptionId>) {
        let view = self.feed.view_mut(vbucket);
        let was_ready = view.is_ready();
        if view.leave_log(is_read) {
            self.feed.blocks.note_stale();
        }
        if was_ready {
            self.relays.leave(vbucket);
            self.end_unfinished_parts(vbucket, wake);
        }
    }

    /// Ends the subscriptions of other nodes ([`Delivery::open_part`]) that wait for offsets which this node's log has
    /// not committed yet. A relay would supply only the messages that this node's own clients want, so these
    /// subscriptions would skip the other messages without a gap.
    fn end_unfinished_parts(&mut self, vbucket: VBucketId, wake: &mut Vec<SubscriptionId>) {
        let end = self.feed.view(vbucket).log().end();
        let refusal = Refusal::new(ErrorCode::NotReady, format!("vbucket {vbucket} is not in sync at this node"));
        self.readers.end_catching_up(&refusal, wake, |subscription| {
            !subscription.is_local && subscription.resuming.as_ref().is_some_and(|it| it.end_of(vbucket) > end)
        });
    }

    /// Records that another node now relays this vbucket to this node, from offset `next` on. Readers see the relayed
    /// messages. Adds `gaps` to the feed, so that each reader receives them in order.
    pub fn begin_relayed(
        &mut self,
        vbucket: VBucketId,
        history: History,
        next: Offset,
        gaps: Vec<v1::Gap>,
        wake: &mut Vec<SubscriptionId>,
    ) {
        gaps.into_iter().for_each(|gap| self.note_gap(gap, wake));
        self.feed.view_mut(vbucket).begin_relayed(history, next);
        self.feed.blocks.note_stale();
        self.begin_waiting(wake);
    }

    /// Sends the error `NotReady` to each subscription that can match messages of these vbuckets, and ends the
    /// subscription. Its client then resumes at another node. The vbuckets must ascend.
    pub fn end_readers_of(&mut self, vbuckets: &[VBucketId], wake: &mut Vec<SubscriptionId>) {
        let Some(vbucket) = vbuckets.first() else { return };
        let has_any = |wanted: &Vec<VBucketId>| wanted.iter().any(|it| vbuckets.binary_search(it).is_ok());
        let reason = format!("vbucket {vbucket} is not available at this node at present");
        self.readers.end_where(&Refusal::new(ErrorCode::NotReady, reason), wake, |subscription| {
            subscription.ended.is_none()
                && self.interests.at(subscription.interest).vbuckets.as_ref().is_none_or(has_any)
        });
    }

    /// Removes the retained values of a vbucket, after this node has dropped or replaced the vbucket's log. Ends the
    /// subscriptions that have not received these values yet.
    pub fn drop_retained(&mut self, vbucket: VBucketId, wake: &mut Vec<SubscriptionId>) {
        self.retained.clear(vbucket);
        let refusal = Refusal::new(ErrorCode::NotReady, format!("the values of vbucket {vbucket} left this node"));
        self.readers.end_catching_up(&refusal, wake, |subscription| {
            subscription.filling.as_ref().is_some_and(|filling| filling.needs_values(vbucket))
        });
    }

    /// Ends the subscriptions that are still replaying old messages from the vbucket's current log. Call this before
    /// replacing the log.
    fn end_readers_of_history(&mut self, vbucket: VBucketId, wake: &mut Vec<SubscriptionId>) {
        let since = self.feed.view(vbucket).since;
        let refusal = Refusal::new(ErrorCode::NotReady, format!("vbucket {vbucket} came anew to this node"));
        self.readers.end_catching_up(&refusal, wake, |subscription| {
            subscription.resuming.as_ref().is_some_and(|resuming| *resuming.since.at(vbucket) == since)
        });
    }

    /// Continues this node's log of a vbucket in a lineage whose first offset is `base`.
    pub fn continue_in(&mut self, vbucket: VBucketId, lineage: Lineage, base: Offset) {
        self.feed.view_mut(vbucket).continue_log_in(lineage, base);
    }

    /// Appends a hole to this node's log of a vbucket. The replica must be out of sync, so that no reader follows it.
    pub fn add_hole(&mut self, vbucket: VBucketId, to: Offset) {
        let view = self.feed.view_mut(vbucket);
        let start = view.log().start();
        let from = view.log().end();
        view.skip_log_to(to);
        if start < from {
            // With the lineage 0, a reader keeps the lineage of its cursor, which is the newest one.
            self.feed.blocks.push_hole(gap(vbucket, Lineage(0), (from, to), GapReason::Lost));
        }
    }

    /// Restarts this node's log of a vbucket at `next`, because the leader no longer has the messages before this
    /// offset.
    pub fn skip_to(&mut self, vbucket: VBucketId, next: Offset, wake: &mut Vec<SubscriptionId>) {
        // Replace the log with an empty one that starts at `next`. Keeping the old messages would leave a hole between
        // them and `next`. A later subscription that replays the log would not be notified of the hole: it ignores gaps
        // that were recorded before it opened.
        let log = self.feed.view(vbucket).log().anew_at(next);
        self.feed.evicted.at_mut(vbucket).copied_from = next;
        self.end_readers_of_history(vbucket, wake);
        let since = self.feed.tail();
        let view = self.feed.view_mut(vbucket);
        let gap = gap_to(vbucket, view, log.start(), GapReason::Evicted);
        view.replace_log(log, since);
        let is_relayed = view.is_relayed();
        self.feed.blocks.note_stale();
        self.relays.leave(vbucket);
        if !is_relayed {
            self.note_gap(gap, wake);
        }
    }

    /// Makes the readers of a vbucket continue at `next`. Adds a gap note to the feed. The note reports the skipped
    /// offsets to each reader.
    pub fn lose_until(&mut self, vbucket: VBucketId, next: Offset, reason: GapReason, wake: &mut Vec<SubscriptionId>) {
        let view = self.feed.view_mut(vbucket);
        let gap = gap_to(vbucket, view, next, reason);
        view.skip_seen_to(next);
        self.note_gap(gap, wake);
    }

    fn note_gap(&mut self, gap: v1::Gap, wake: &mut Vec<SubscriptionId>) {
        if gap.from >= gap.to {
            return;
        }
        let target = &mut self.feed.blocks;
        let seq = target.tail();
        target.push_gaps(Box::new([gap]));
        for interest in self.interests.subscribed_to(vbucket_of(&gap)) {
            self.readers.leave_live(self.interests.at_mut(interest).take_live(), seq, wake);
        }
    }
}

/// Describes a gap. It starts where the readable offsets of the vbucket end, and ends before `next`.
fn gap_to(vbucket: VBucketId, view: &View, next: Offset, reason: GapReason) -> v1::Gap {
    gap(vbucket, view.seen().lineage(), (view.seen().end(), next), reason)
}

//! One subscription: its interest and its position in the feed.

use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{OnSlow, Open};
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::Fields;
use bytes::Bytes;

use crate::blocks::BlockSeq;
use crate::feed::Feed;
use crate::fill::Filling;
use crate::interest::{Interest, InterestId};
use crate::search::BlockSearch;

/// Identifies a subscription. The id never refers to another subscription, even after this one has ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct SubscriptionId {
    pub(crate) index: u32,
    pub(crate) generation: u32,
}

impl SubscriptionId {
    pub(crate) const MIN: Self = Self { index: 0, generation: 0 };
    pub(crate) const MAX: Self = Self { index: u32::MAX, generation: u32::MAX };

    /// A small number that is unique among the *open* subscriptions. Use it to index other tables.
    #[must_use]
    pub fn index(self) -> usize {
        self.index as usize
    }
}

/// A reader's position in the feed.
#[derive(Clone, Default, Debug)]
pub(crate) enum Position {
    /// The subscription has not begun.
    #[default]
    Unset,
    /// The reader has read the whole feed. `at` is its index in `Interest::live`, the list of all such readers with the
    /// same interest.
    Live { at: u32 },
    /// The reader continues at block `next`. It has already received the first `skip` wanted messages of this block.
    Behind { next: BlockSeq, skip: u32 },
    /// Like `Behind`, but the feed has evicted messages from block `next` on. Per vbucket, `from` is the first offset that the
    /// reader was not sent.
    Overtaken { from: Arc<VBucketMap<Offset>>, next: BlockSeq, skip: u32 },
}

/// The offset filter of a subscription that starts at older messages, resumes at given offsets, or has end offsets.
///
/// The blocks that arrived before the subscription opened are its *history*. There, the subscription reads only this
/// node's own logs. It skips relayed blocks, because they may omit messages that it wants.
#[derive(Debug)]
pub(crate) struct Resuming {
    /// By vbucket: the first wanted offset.
    pub(crate) from: VBucketMap<Offset>,
    /// By vbucket: the offset at which the subscription ends, exclusive. `None` if the subscription has no end.
    pub(crate) to: Option<VBucketMap<Offset>>,
    /// The first block after the subscription was opened. All earlier blocks are its history.
    pub(crate) opened_at: BlockSeq,
    /// Whether the subscription continues an earlier one. Then another replica can replace a history that is evicted early.
    pub(crate) is_resumed: bool,
    /// By vbucket: the offset at which the blocks and gap notes from `opened_at` on continue.
    pub(crate) history_ends: VBucketMap<Offset>,
    /// By vbucket: the block at which this node began its current copy of the vbucket's log. The subscription ignores
    /// the vbucket's messages in earlier blocks, which may belong to a discarded copy.
    ///
    /// For a relayed vbucket, the value is the placeholder [`AWAITED`]. It excludes all blocks from before the
    /// subscription opened, because the leader sends these older messages separately.
    pub(crate) since: VBucketMap<BlockSeq>,
    /// The block at which the reader stops checking offsets against `from` and `to`. [`AWAITED`] while that block is
    /// unknown.
    until: BlockSeq,
}

/// Selects the messages of block `seq` that are between a subscription's start and end offsets.
#[derive(Clone, Copy)]
pub(crate) struct WantsAt<'a> {
    pub(crate) resuming: &'a Resuming,
    pub(crate) seq: BlockSeq,
    pub(crate) is_history: bool,
}

impl Resuming {
    /// Limits a new subscription to the offsets `from..to`. The reader checks these limits until it reaches block
    /// `until`.
    pub(crate) fn new(feed: &Feed, from: VBucketMap<Offset>, to: Option<VBucketMap<Offset>>, until: BlockSeq) -> Self {
        let since = feed.per_vbucket(|view| if view.is_relayed() { AWAITED } else { view.since });
        let history_ends = feed.per_vbucket(|view| view.seen().end());
        Self { from, to, opened_at: feed.tail(), is_resumed: false, history_ends, since, until }
    }

    pub(crate) fn start_of(&self, vbucket: VBucketId) -> Offset {
        *self.from.at(vbucket)
    }

    pub(crate) fn end_of(&self, vbucket: VBucketId) -> Offset {
        self.to.as_ref().map_or(Offset(u64::MAX), |to| *to.at(vbucket))
    }

    /// If block `seq` arrived before the subscription opened, returns the first block that the reader may use for each
    /// vbucket. Returns `None` for a newer block.
    pub(crate) fn history_at(&self, seq: BlockSeq) -> Option<&VBucketMap<BlockSeq>> {
        (seq < self.opened_at).then_some(&self.since)
    }

    pub(crate) fn wants_at(&self, seq: BlockSeq) -> WantsAt<'_> {
        WantsAt { resuming: self, seq, is_history: seq < self.opened_at }
    }

    /// Whether a reader whose next block is `next` has passed all blocks that need this filter.
    fn is_passed_at(&self, next: BlockSeq, feed: &Feed) -> bool {
        match self.until {
            AWAITED => next >= feed.tail() && feed.has_reached(self.to.as_ref().unwrap_or(&self.from)),
            until => next >= until,
        }
    }
}

impl WantsAt<'_> {
    pub(crate) fn wants(&self, fields: &Fields) -> bool {
        // Use a checked lookup, so that an invalid vbucket number from a faulty node causes no panic.
        let vbucket = u16::try_from(fields.vbucket).map(VBucketId).unwrap_or_default();
        let Some(since) = self.resuming.since.get(vbucket) else { return false };
        fields.offset >= self.resuming.start_of(vbucket).0
            && fields.offset < self.resuming.end_of(vbucket).0
            && (!self.is_history || self.seq >= *since)
    }
}

/// A block number above all real ones. In `Resuming::until` it means "not known yet". In `Resuming::since` it means
/// "read no older block of this vbucket".
pub(crate) const AWAITED: BlockSeq = BlockSeq(u64::MAX);

#[derive(Default, Debug)]
pub(crate) struct Subscription {
    pub(crate) interest: InterestId,
    /// Whether the subscriber is a client of this node. False for another node that fetches older messages.
    pub(crate) is_local: bool,
    /// Whether the subscriber is a consumer group, which gets its cursors by other rules ([`crate::news`]).
    pub(crate) is_source: bool,
    /// The `Open.client_id`. With 0, the reader gets no [checkpoints](crate::checkpoint).
    pub(crate) client: u64,
    /// The client's request, while the subscription waits to begin.
    pub(crate) opening: Option<Box<Open>>,
    /// Older messages from other nodes, and retained values. The reader gets them before it reads the feed.
    pub(crate) filling: Option<Box<Filling>>,
    pub(crate) position: Position,
    /// The reader's latest search. It applies only while `position` is at its block.
    pub(crate) search: Option<BlockSearch>,
    pub(crate) resuming: Option<Box<Resuming>>,
    /// Whether the reader has received all messages up to the end that its client requested.
    pub(crate) is_done: bool,
    /// The first frame of the subscription, until it is sent. It carries the start positions.
    pub(crate) confirmation: Option<Bytes>,
    /// Number of messages that the client still allows. `None` if the client set no limit.
    pub(crate) credit: Option<u64>,
    pub(crate) on_slow: OnSlow,
    pub(crate) ended: Option<Refusal>,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) transport: Transport,
    pub(crate) progress: Progress,
}

/// When a subscription gets its cursors in a heartbeat.
#[derive(Default, Debug)]
pub(crate) struct Heartbeats {
    /// Whether the next poll sends the cursors.
    pub(crate) is_due: bool,
    /// The value of `Blocks::bytes_total` when the reader last got its cursors. After `cursor_interval_bytes` more
    /// bytes, a heartbeat carries the cursors again.
    pub(crate) cursors_at_bytes: u64,
    /// Heartbeat periods since the cursors were last sent.
    pub(crate) since_cursors: u32,
    /// The number of the shard's checkpoint when the reader began, or last got one.
    pub(crate) checkpoint: u64,
    /// Whether the reader has got that checkpoint.
    pub(crate) has_checkpoint: bool,
    /// Whether the reader has asked for the cursors. They then stay due until it has caught up.
    pub(crate) has_asked: bool,
}

/// The state of the stream that sends a subscription's frames. This crate does no I/O, so it infers the state from the
/// stream's polls.
#[derive(Default, Debug)]
pub(crate) struct Transport {
    /// The block of the latest delivery that shared the block's bytes instead of copying them. Until the transport has
    /// sent that delivery, it keeps the block in memory, even after eviction.
    pub(crate) holds: Option<BlockSeq>,
    /// The oldest block that frames in the queue of another worker may share. The transport has not taken them.
    pub(crate) queued: Option<BlockSeq>,
    /// Whether the last poll found nothing to send. The transport then has room, so the client is not slow.
    pub(crate) is_waiting: bool,
    /// Whether the shard has ended the subscription to free memory: its stalled transport still refers to evicted
    /// blocks. The memory becomes free only when the subscription is closed.
    pub(crate) is_cut: bool,
}

/// Counters of a subscription, for operators.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Progress {
    pub(crate) sent_messages: u64,
    /// Messages that the reader missed, according to its gaps. Gaps of unknown length do not count.
    pub(crate) missed_messages: u64,
    /// The message counters from the moment when the reader last caught up. `None` if the reader has never caught up.
    complete: Option<Complete>,
}

/// A snapshot of two message counters, taken when a reader catches up with the feed.
#[derive(Clone, Copy, Debug)]
struct Complete {
    /// Number of messages that had matched the reader's interest when the reader caught up.
    matched_messages: u64,
    /// Number of messages that the node had sent to the reader when the reader caught up.
    sent_messages: u64,
}

impl Progress {
    /// Number of messages that the reader has received since it began, or last caught up.
    pub(crate) fn sent_while_behind(&self) -> u64 {
        self.sent_messages - self.complete.map_or(0, |complete| complete.sent_messages)
    }

    /// Number of matching messages that the reader has not received, counted since it last caught up. `None` if the
    /// reader has never caught up.
    pub(crate) fn unread_of(&self, matched_messages: u64) -> Option<u64> {
        let Complete { matched_messages: matched_then, sent_messages: sent_then } = self.complete?;
        Some((matched_messages - matched_then).saturating_sub(self.sent_messages - sent_then))
    }
}

impl Subscription {
    /// Creates a subscription that has no position yet. `bytes_total` is the number of bytes that the feed has
    /// received so far.
    pub(crate) fn new(interest: InterestId, open: &Open, is_local: bool, bytes_total: u64) -> Self {
        Self {
            interest,
            is_local,
            client: open.client_id,
            credit: (open.credit > 0).then_some(open.credit),
            on_slow: OnSlow::try_from(open.on_slow).unwrap_or_default(),
            heartbeats: Heartbeats { cursors_at_bytes: bytes_total, ..Heartbeats::default() },
            ..Self::default()
        }
    }

    pub(crate) fn may_send(&self) -> bool {
        self.credit != Some(0)
    }

    /// Number of messages that the next delivery may hold.
    pub(crate) fn allowance(&self) -> u64 {
        self.credit.unwrap_or(u64::MAX)
    }

    /// Counts messages that were sent to the reader, and deducts them from its credit.
    pub(crate) fn spend(&mut self, messages: u32) {
        self.progress.sent_messages += u64::from(messages);
        if let Some(credit) = &mut self.credit {
            *credit = credit.saturating_sub(u64::from(messages));
        }
    }

    /// Counts retained values that were sent to the reader, and deducts them from its credit. They do not come from the
    /// feed, so they do not reduce the number of unread messages.
    pub(crate) fn spend_values(&mut self, values: u32) {
        self.spend(values);
        if let Some(complete) = &mut self.progress.complete {
            complete.sent_messages += u64::from(values);
        }
    }

    /// Whether the confirmation was sent or is queued.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.opening.is_none() && self.filling.as_ref().is_none_or(|filling| !filling.is_unconfirmed())
    }

    /// Whether the reader has read the whole feed.
    pub(crate) fn is_live(&self) -> bool {
        matches!(self.position, Position::Live { .. })
    }

    /// Whether the reader has only new blocks to read, whose matches the feed remembers. Such a reader never pauses,
    /// because producers would outrun it. The size of that cache bounds its work.
    pub(crate) fn is_near_tail(&self, interest: &Interest, feed: &Feed) -> bool {
        let Position::Behind { next, .. } = self.position else { return false };
        let is_matched = interest.is_since(next) && feed.blocks.remembers_matches(next);
        is_matched && self.resuming.is_none() && self.filling.is_none()
    }

    pub(crate) fn set_behind(&mut self, next: BlockSeq, skip: u32) {
        self.position = Position::Behind { next, skip };
    }

    /// Notes that the reader has read the whole feed. The reader wakes when the next block matches its interest.
    pub(crate) fn join_live(&mut self, id: SubscriptionId, interest: &mut Interest) {
        self.position = Position::Live { at: interest.join_live(id) };
        let (matched_messages, sent_messages) = (interest.matched_messages, self.progress.sent_messages);
        self.progress.complete = Some(Complete { matched_messages, sent_messages });
    }

    /// Stops checking the start and end offsets ([`Resuming`]), once the reader has passed all blocks that need the
    /// check. `next` is the reader's next block.
    pub(crate) fn stop_resuming(&mut self, next: BlockSeq, feed: &Feed) {
        if let Some(resuming) = self.resuming.take_if(|resuming| resuming.is_passed_at(next, feed)) {
            self.is_done = resuming.to.is_some();
        }
    }
}

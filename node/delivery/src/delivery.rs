//! [`Delivery`] combines the components of this crate. It matches each committed block with the patterns of all
//! subscriptions. Then it appends the block to the feed (a list of blocks), and wakes the readers.
//!
//! - [`Feed`]: the blocks, and the part of each vbucket that readers can see.
//! - `Interests`: the patterns and key_partitions of subscriptions.
//! - `Readers`: the subscriptions and their positions.
//! - `Relays`: other nodes that read messages here for their own clients.
//! - [`Retained`]: the last message with `retain` of each key, for subscriptions that start with the latest values.
//!
//! **Invariant:** no component contains another one. A function that needs several components gets them as arguments,
//! or is a method of [`Delivery`].

mod changes;
mod current;
mod expiry;
mod list;
mod open;
mod progress;
mod thin;
mod waiting;

use broky_proto::error::Refusal;
use broky_proto::id::{MapVersion, VBucketId};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;

pub use self::list::short_list;
pub use self::progress::ReaderProgress;
pub use self::thin::Thinned;
use crate::blocks::{Block, BlockSeq, Entry};
use crate::checkpoint::Checkpoint;
use crate::digest::Digests;
use crate::evict::holders_of_evicted;
use crate::feed::Feed;
use crate::fill::{Filling, Range};
use crate::interest::{Interests, Want};
use crate::matching::{Matcher, Matches};
use crate::news::{Sources, has_news, turnover_bytes};
use crate::node_info::{DeliveryConfig, NodeInfo};
use crate::poll::{Framed, Poll, Reader};
use crate::readers::Readers;
use crate::relay::{RelayHandler, Relays};
use crate::retained::Retained;
use crate::stats::DeliveryStats;
use crate::subscription::{Position, SubscriptionId};
use crate::view::{Kind, View};
use crate::work::Work;

/// With fewer interests, a shared search of old blocks saves nothing.
const SHARING_INTERESTS_MIN: usize = 4;
/// A reader that finds this many messages before it catches up has a busy key, and would only pay for a shared search.
const SHARING_MESSAGES_MAX: u64 = 256;
/// A step wakes this many readers that then search the feed.
const STEP_WAKES: usize = 8;

/// The subscriptions to one shard, and the feed that they read.
#[derive(Debug)]
pub struct Delivery {
    info: NodeInfo,
    feed: Feed,
    interests: Interests,
    matcher: Matcher,
    readers: Readers,
    sources: Sources,
    /// The memory of the new blocks that [`Delivery::take_turnover`] has not returned.
    turnover_bytes: usize,
    digests: Digests,
    checkpoint: Checkpoint,
    /// Unsent requests for *history*: messages that other nodes stored before a subscription opened. The caller takes
    /// the requests with [`Delivery::take_fills`], and sends them to those nodes.
    fills: Vec<(SubscriptionId, Vec<(VBucketId, Range)>)>,
    relays: Relays,
    retained: Retained,
    stats: DeliveryStats,
}

impl Delivery {
    /// Creates a [`Delivery`] without blocks and subscriptions.
    #[must_use]
    pub fn new(config: DeliveryConfig) -> Self {
        Self {
            feed: Feed::new(&config),
            interests: Interests::new(config.vbuckets),
            matcher: Matcher::default(),
            readers: Readers::default(),
            sources: Sources::default(),
            turnover_bytes: 0,
            // That is enough for the messages since the latest cursors of a quiet reader.
            digests: Digests::new(usize::try_from(config.cursor_interval_bytes / 16).unwrap_or(usize::MAX)),
            checkpoint: Checkpoint::default(),
            fills: Vec::new(),
            relays: Relays::default(),
            retained: Retained::new(config.vbuckets),
            stats: DeliveryStats::default(),
            info: NodeInfo::new(config),
        }
    }

    /// Stores the version of a new cluster map. Heartbeats and confirmations report this version to clients.
    ///
    /// `has_others` says whether the cluster has other nodes. If so, a client may have read messages there that this
    /// shard has not received yet. [`Delivery::open`] then accepts resume positions slightly ahead of this shard's
    /// logs.
    pub fn handle_map(&mut self, version: MapVersion, has_others: bool) {
        self.info.set_map_version(version);
        self.feed.set_has_others(has_others);
    }

    /// The blocks, and the part of each vbucket that readers can see.
    #[must_use]
    pub fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Gives mutable access to a vbucket's [`View`], which describes the offsets that readers can see. Readers are not
    /// notified, so use this only for changes that need no notice.
    pub fn view_mut(&mut self, vbucket: VBucketId) -> &mut View {
        self.feed.view_mut(vbucket)
    }

    /// The handler that relays messages from this shard to other nodes, for their subscribers.
    pub fn relays(&mut self) -> RelayHandler<'_> {
        let Self { relays, feed, interests, stats, .. } = self;
        RelayHandler { relays, feed, interests, stats }
    }

    /// Whether this shard relays messages to another node.
    #[must_use]
    pub fn has_relays(&self) -> bool {
        !self.relays.is_empty()
    }

    /// The memory of the interests of other nodes, in bytes.
    #[inline]
    #[must_use]
    pub fn relay_bytes(&self) -> usize {
        self.relays.interest_bytes
    }

    /// Whether the caller must call [`Delivery::step`].
    #[inline]
    #[must_use]
    pub fn has_steps(&self) -> bool {
        let readers = &self.readers;
        readers.review.is_some() || readers.is_review_due || !readers.to_wake.is_empty() || self.relays.has_closed()
    }

    /// Continues long work for one step: releases the interests of closed relays, begins waiting subscriptions, and
    /// wakes readers that have got their history from a joint request.
    pub fn step(&mut self, wake: &mut Vec<SubscriptionId>) {
        self.relays.release_closed(&mut self.interests, &mut Work::default());
        self.review_waiting(&mut Work::default(), wake);
        wake.extend(std::iter::from_fn(|| self.readers.to_wake.pop_front()).take(STEP_WAKES));
    }

    /// The retained values: for each key and key_partition, the last committed message with `retain`.
    #[must_use]
    pub fn retained(&self) -> &Retained {
        &self.retained
    }

    /// Returns the retained values, so that the caller can add those of a committed block. Add them before you pass the
    /// block to [`Delivery::handle_block`].
    pub fn retained_mut(&mut self) -> &mut Retained {
        &mut self.retained
    }

    /// Whether [`Delivery::handle_block`] needs the position of each message's key (`entries`), to match the keys with
    /// the patterns of subscriptions.
    #[must_use]
    pub fn needs_entries(&self, block: &Block) -> bool {
        self.interests.needs_entries(block)
    }

    /// Appends a committed block to the feed, and finds the subscriptions that want messages of the block. Adds the
    /// readers that waited for such a message to `wake`.
    ///
    /// `entries` has one entry for each message of the block, in order. It may be empty when
    /// [`Delivery::needs_entries`] returns false. It may also be empty for [`Kind::Hidden`] blocks, because no reader
    /// sees them.
    pub fn handle_block(&mut self, kind: Kind, block: Block, entries: &[Entry], wake: &mut Vec<SubscriptionId>) {
        debug_assert!(
            block.messages as usize == entries.len() || !self.needs_entries(&block) || kind == Kind::Hidden,
            "every message has an entry"
        );
        let matches = match kind {
            Kind::Log | Kind::Relayed => self.matcher.match_block(&self.interests, &block, entries),
            Kind::Hidden => Matches::default(),
        };
        let seq = self.feed.tail();
        for (interest, messages) in matches.counts() {
            let interest = self.interests.at_mut(interest);
            interest.matched_messages += u64::from(messages);
            self.readers.leave_live(interest.take_live(), seq, wake);
        }
        match kind {
            Kind::Log => self.relays.note_block(seq, &block, Some(&matches)),
            Kind::Hidden => self.relays.note_block(seq, &block, None),
            Kind::Relayed => {}
        }
        let needs_news = !self.sources.has_news && !self.sources.is_empty() && kind != Kind::Hidden;
        self.sources.has_news |= needs_news && has_news(&block);
        self.turnover_bytes += turnover_bytes(&block);
        if let Some(forgotten) = self.feed.push(kind, block, matches) {
            self.matcher.recycle(forgotten);
        }
        if kind == Kind::Hidden {
            self.begin_waiting(wake);
        }
    }

    /// Notes that a leader has skipped news in relayed vbuckets.
    pub fn note_news(&mut self) {
        self.sources.has_news = true;
    }

    /// Notes that a replica has joined an ISR, so that consumer groups get their cursors soon.
    pub fn note_new_copies(&mut self) {
        self.sources.has_new_copies = !self.sources.is_empty();
    }

    /// Sets whether the node's log still has blocks that the node has copied from leaders. It evicts them in the order of their
    /// copying, so it can lack recent messages. Readers that resume at evicted offsets then get their history from another replica.
    pub fn set_recently_copied(&mut self, is_recently_copied: bool) {
        self.feed.is_recently_copied = is_recently_copied;
    }

    /// Sets whether readers may get evicted history from other replicas. Otherwise they get their gaps from the local log.
    pub fn set_may_ask_replicas(&mut self, may_ask: bool) {
        self.feed.may_ask_replicas = may_ask;
    }

    /// The memory of the blocks since the previous result, without the records that answer a round of cursors. `None` while that
    /// is below `bytes_min`.
    pub fn take_turnover(&mut self, bytes_min: usize) -> Option<usize> {
        (self.turnover_bytes >= bytes_min).then(|| std::mem::take(&mut self.turnover_bytes))
    }

    /// Makes the cursors of one reader due. The caller must wake the reader.
    pub fn ask_cursors(&mut self, id: SubscriptionId) {
        self.feed.shared_cursors = None;
        let heartbeats = &mut self.readers.at_mut(id).heartbeats;
        heartbeats.is_due = true;
        heartbeats.has_asked = true;
    }

    /// Continues the round in which consumer groups get their cursors. With `is_new`, another round begins or follows.
    pub fn step_round(&mut self, is_new: bool, wake: &mut Vec<SubscriptionId>) {
        self.feed.shared_cursors = None;
        self.sources.step(is_new, &mut self.readers, wake);
    }

    /// Frees memory: ends subscriptions whose outgoing streams still refer to evicted blocks, and so keep
    /// these blocks in memory. The aim is to release the blocks up to and including `through`. Returns the ended
    /// subscriptions, starting with the holder of the oldest block.
    pub fn end_holders_of_evicted(&mut self, through: BlockSeq) -> Vec<SubscriptionId> {
        let holders = holders_of_evicted(through, &self.feed, &self.readers);
        for id in &holders {
            if let Some(subscription) = self.readers.get_mut(*id) {
                let reason = "the stalled subscriber held memory the node needs";
                subscription.ended = Some(Refusal::new(ErrorCode::MemoryPressure, reason));
                subscription.transport.is_cut = true;
                self.stats.slow_ended += 1;
            }
        }
        holders
    }

    /// Records the oldest block that frames of a subscription share while they wait for its transport. A subscription
    /// with such an evicted block counts as stalled in [`Delivery::end_holders_of_evicted`].
    pub fn set_queued(&mut self, id: SubscriptionId, oldest: Option<BlockSeq>) {
        if let Some(subscription) = self.readers.get_mut(id) {
            subscription.transport.queued = oldest;
        }
    }

    /// Returns the next frame for a subscription, or the reason why there is none.
    pub fn poll(&mut self, id: SubscriptionId) -> Poll<Framed> {
        self.poll_within(id, &mut Work::default())
    }

    /// Like [`Delivery::poll`], as a part of a step that has done `work`. Adds the work of the poll.
    pub fn poll_within(&mut self, id: SubscriptionId, work: &mut Work) -> Poll<Framed> {
        let shares_search = self.shares_search(id);
        if work.is_enough() && self.has_more_to_search(id) || shares_search && self.skip_unwanted(id, work) {
            return Poll::Yield;
        }
        let Self { info, feed, checkpoint, interests, readers, fills, retained, stats, .. } = self;
        let Some(subscription) = readers.get_mut(id) else {
            return Poll::Ended(Refusal::new(ErrorCode::Unspecified, "the subscription is closed"));
        };
        let interest = interests.at_mut(subscription.interest);
        let mut unlimited = Work::unlimited();
        let work = if subscription.is_near_tail(interest, feed) { &mut unlimited } else { work };
        Reader { id, subscription, interest, feed, checkpoint, retained, info, fills, stats, work, shares_search }
            .poll()
    }

    /// Whether a poll may have to read blocks or values. A reader that keeps up must not wait for a later step.
    fn has_more_to_search(&self, id: SubscriptionId) -> bool {
        self.readers.get(id).is_some_and(|reader| {
            let is_behind = matches!(reader.position, Position::Behind { next, .. } if next < self.feed.tail());
            let is_near_tail = reader.is_near_tail(self.interests.at(reader.interest), &self.feed);
            reader.may_send() && !is_near_tail && (is_behind || reader.filling.is_some())
        })
    }

    /// Whether a reader searches old blocks, and gains from digests.
    #[inline]
    fn shares_search(&self, id: SubscriptionId) -> bool {
        self.interests.len() >= SHARING_INTERESTS_MIN
            && self.readers.get(id).is_some_and(|reader| {
                let Position::Behind { next, .. } = reader.position else { return false };
                let is_quiet = reader.progress.sent_while_behind() < SHARING_MESSAGES_MAX;
                match reader.resuming {
                    Some(_) => is_quiet || reader.is_source || !reader.is_local,
                    None => is_quiet && reader.may_send() && !self.feed.blocks.remembers_matches(next),
                }
            })
    }

    /// Moves a reader past old blocks that it does not want. Returns whether the search must go on in the next poll.
    fn skip_unwanted(&mut self, id: SubscriptionId, work: &mut Work) -> bool {
        let reader = self.readers.at_mut(id);
        let Position::Behind { next, skip: 0 } = reader.position else { return false };
        if reader.confirmation.is_some() || reader.ended.is_some() || reader.filling.is_some() {
            return false;
        }
        if reader.search.as_ref().is_some_and(|search| search.seq == next) {
            return false;
        }
        let (next, is_incomplete) = self.digests.skip(&self.feed.blocks, &self.interests, reader.interest, next, work);
        reader.set_behind(next, 0);
        is_incomplete
    }

    /// Sets how many more messages a reader may receive. The caller must poll the reader after it has raised the credit.
    pub fn set_credit(&mut self, id: SubscriptionId, messages: u64) {
        if let Some(subscription) = self.readers.get_mut(id) {
            subscription.credit = Some(messages);
        }
    }

    /// Handles a flood that has replaced a quarter of a leader's log. Each reader gets new cursors with its next heartbeat.
    pub fn note_flood(&mut self) {
        self.readers.flooded_slots = crate::HEARTBEAT_SLOTS;
        self.checkpoint.is_outdated = true;
    }

    /// Counts a heartbeat period for one share of the subscriptions, and adds the readers whose cursors are due to
    /// `wake`. It takes [`crate::HEARTBEAT_SLOTS`] calls to reach all subscriptions. Returns whether the consumer groups need a
    /// round of cursors.
    pub fn handle_heartbeat(&mut self, wake: &mut Vec<SubscriptionId>) -> bool {
        let (bytes_total, interval_bytes) = (self.feed.blocks.bytes_total, self.info.config.cursor_interval_bytes);
        self.readers.handle_heartbeat(bytes_total, interval_bytes, wake);
        self.sources.handle_heartbeat()
    }

    /// The version of the cluster map that [`Delivery::heartbeat`] reports.
    #[must_use]
    pub fn map_version(&self) -> MapVersion {
        self.info.map_version
    }

    /// A framed heartbeat without cursors.
    #[must_use]
    pub fn heartbeat(&self) -> Bytes {
        self.info.heartbeat.clone()
    }

    /// Removes a subscription. Call it when the client unsubscribes, and after [`Poll::Done`] or [`Poll::Ended`].
    pub fn close(&mut self, id: SubscriptionId) {
        let Some(subscription) = self.readers.remove(id) else { return };
        self.sources.remove(id);
        let interest = self.interests.at_mut(subscription.interest);
        if let Position::Live { at } = subscription.position
            && let Some(moved) = interest.leave_live(at).and_then(|moved| self.readers.get_mut(moved))
        {
            // Another waiting reader has taken the closed reader's place in the interest's list. Update its index.
            moved.position = Position::Live { at };
        }
        if subscription.is_local {
            self.interests.remove_reader(subscription.interest);
        }
        self.interests.unsubscribe(subscription.interest);
    }

    /// Ends a subscription with the error `refusal`. If the frame that confirms the subscription is still queued, the
    /// reader receives that frame first.
    pub fn end(&mut self, id: SubscriptionId, refusal: Refusal) {
        if let Some(subscription) = self.readers.get_mut(id) {
            subscription.ended = Some(refusal);
        }
    }

    /// Returns the changes to this shard's interests since the previous call, in order. An interest is the patterns and
    /// key_partitions of a subscription. The caller reports the changes to other nodes, which relay the matching
    /// messages.
    pub fn take_wants(&mut self) -> Vec<Want> {
        std::mem::take(&mut self.interests.wants)
    }

    /// Takes the unsent requests for *history*: messages that other nodes stored before a subscription opened. The
    /// caller must send the requests to those nodes.
    pub fn take_fills(&mut self) -> Vec<(SubscriptionId, Vec<(VBucketId, Range)>)> {
        std::mem::take(&mut self.fills)
    }

    /// The older messages and the retained values that a subscription must still receive before it reads the feed.
    /// `None` if the subscription needs neither.
    #[must_use]
    pub fn filling(&self, id: SubscriptionId) -> Option<&Filling> {
        self.readers.get(id)?.filling.as_deref()
    }

    /// Queues messages that another node sent as *history*: they were stored before the subscription opened. `delivery`
    /// holds them as the encoded protobuf message `Delivery`.
    pub fn handle_fill(&mut self, id: SubscriptionId, delivery: Bytes, wake: &mut Vec<SubscriptionId>) {
        if let Some(filling) = self.readers.get_mut(id).and_then(|subscription| subscription.filling.as_mut()) {
            filling.push(delivery);
            wake.push(id);
        }
    }

    /// Handles the end of a stream on which another node sent history (messages from before a subscription opened). If
    /// `is_whole` is false, the stream broke early. Then [`Delivery::take_fills`] returns a new request for the missing
    /// messages.
    pub fn handle_fill_end(
        &mut self,
        id: SubscriptionId,
        vbuckets: Vec<VBucketId>,
        is_whole: bool,
        wake: &mut Vec<SubscriptionId>,
    ) {
        if let Some(filling) = self.readers.get_mut(id).and_then(|subscription| subscription.filling.as_mut()) {
            let unheard = filling.end(vbuckets, is_whole);
            if !unheard.is_empty() {
                self.fills.push((id, unheard));
            }
            wake.push(id);
        }
    }

    /// Gives a reader its whole history in these vbuckets, for which it has no stream. `missed` is an encoded `Delivery` with
    /// messages, or empty. Hundreds of readers get theirs at once, so [`Delivery::step`] wakes them.
    pub fn complete_fill(&mut self, id: SubscriptionId, vbuckets: &[VBucketId], missed: Bytes) {
        let filling = self.readers.get_mut(id).and_then(|subscription| subscription.filling.as_mut());
        if filling.is_some_and(|filling| filling.complete(vbuckets, missed)) {
            self.readers.to_wake.push_back(id);
        }
    }

    /// Number of open subscriptions.
    #[must_use]
    pub fn subscriptions(&self) -> usize {
        self.readers.len()
    }

    /// Number of distinct interests. An interest is the patterns and key_partitions that a subscription, or another
    /// node, wants.
    #[must_use]
    pub fn interests(&self) -> usize {
        self.interests.len()
    }

    /// Number of blocks and gap notes in the feed. Blocks that are hidden from readers count too.
    #[must_use]
    pub fn blocks(&self) -> usize {
        self.feed.blocks.len()
    }

    /// Counters since the start of the node, such as delivered messages and reported gaps.
    #[must_use]
    pub fn stats(&self) -> DeliveryStats {
        self.stats
    }
}

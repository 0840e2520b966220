//! The entry points for [subscriptions](crate::readers), and for the [relays](crate::relay) that serve them across nodes.

use broky_delivery::{InterestKey, Poll, RelayId, SubscriptionId};
use broky_proto::data_v1::{History, RelayedBlock, to_owner, to_relay};
use broky_proto::error::Refusal;
use broky_proto::id::{Member, Offset, VBucketId};
use broky_proto::replicate::PeerError;
use broky_proto::v1::Open;
use bytes::Bytes;

use super::Shard;
use crate::ids::{HistoryId, ReaderId, ShardId, UpstreamId};
use crate::outbox::{Frame, Outbox};
use crate::post::{Opening, ToPart};
use crate::readers::{HomeProgress, Merge, owners_of};
use crate::relay::downstream::{frame_of, handle_request, opening_of};

/// The subscriptions of this worker.
impl Shard {
    /// Opens a client's subscription, with this worker as its home. The first frame confirms the subscription.
    ///
    /// # Errors
    /// See [`broky_delivery::Delivery::open`]. When another shard rejects the start position,
    /// [`Shard::poll_subscription`] returns the refusal.
    pub fn open_subscription(&mut self, open: Open, out: &mut Outbox) -> Result<ReaderId, Refusal> {
        self.open_subscription_after(open, Vec::new(), out)
    }

    /// Like [`Shard::open_subscription`], but the subscription begins only when this node has reached `ends`. These come from
    /// [`PartOutcome::into_ends`](crate::PartOutcome::into_ends).
    ///
    /// # Errors
    /// See [`Shard::open_subscription`].
    pub fn open_subscription_after(
        &mut self,
        open: Open,
        ends: Vec<(VBucketId, Offset)>,
        out: &mut Outbox,
    ) -> Result<ReaderId, Refusal> {
        let vbuckets = InterestKey::of(&open)?.vbuckets(self.config.vbuckets);
        self.open_reader(Opening::Client(open, ends), vbuckets, out)
    }

    /// Like [`Shard::open_subscription`], for a consumer group. Its frames include expired messages. It gets no
    /// heartbeats, and its cursors in rounds ([`broky_delivery::Delivery::open_source`]).
    ///
    /// # Errors
    /// See [`Shard::open_subscription`].
    pub fn open_group_source(&mut self, open: Open, out: &mut Outbox) -> Result<ReaderId, Refusal> {
        let vbuckets = InterestKey::of(&open)?.vbuckets(self.config.vbuckets);
        self.open_reader(Opening::Group(open), vbuckets, out)
    }

    /// Opens a part at each shard that owns one of `vbuckets`. `None` stands for all vbuckets.
    fn open_reader(
        &mut self,
        opening: Opening,
        vbuckets: Option<Vec<VBucketId>>,
        out: &mut Outbox,
    ) -> Result<ReaderId, Refusal> {
        let home = self.config.shard;
        let owners = owners_of(vbuckets, &self.config);
        let id = self.readers.next_id();
        let own = owners.contains(&home).then(|| self.poster().open_part((home, id), &opening, out)).transpose();
        self.settle_subscriptions(out);
        self.readers.open((home, id), owners, own?, opening, out);
        Ok(id)
    }

    /// Returns the next frame for a subscription, or the reason why there is none. After [`Poll::Pending`], poll again
    /// when [`Outbox::wake`] lists the subscription. `cluster_ns` reads the cluster clock.
    ///
    /// Its only actions are [posts](Outbox::has_posts).
    #[inline]
    pub fn poll_subscription(&mut self, cluster_ns: &dyn Fn() -> i64, id: ReaderId, out: &mut Outbox) -> Poll {
        self.readers.poll(&mut self.delivery, cluster_ns, id, out)
    }

    /// Allows a subscription to get this many more messages. The caller must poll the subscription after that. A
    /// subscription that was opened without credit ends with `ProtocolViolation`.
    pub fn add_credit(&mut self, id: ReaderId, messages: u64) {
        if let Some(merge) = self.readers.get_mut(id) {
            merge.add_credit(messages);
        }
    }

    /// Lets each part of a subscription send its cursors when it has caught up.
    pub fn ask_cursors(&mut self, id: ReaderId, out: &mut Outbox) {
        if let Some(part) = self.readers.get(id).and_then(|merge| merge.tell_parts(|| ToPart::Cursors, &mut out.posts))
        {
            self.poster().ask_part_for_cursors(part, out);
        }
    }

    /// Sends a subscription no heartbeats while it is idle, because its connection has heartbeats.
    pub fn omit_idle_heartbeats(&mut self, id: ReaderId) {
        if let Some(merge) = self.readers.get_mut(id) {
            merge.omit_idle_heartbeats();
        }
    }

    /// Closes the parts of a subscription, and drops its queued frames. The next poll returns the reason that ended the
    /// subscription. Call this for a subscription in [`Outbox::cut`] that has no transport to close.
    pub fn release_subscription(&mut self, id: ReaderId, out: &mut Outbox) {
        let own = self.readers.get_mut(id).and_then(|merge| merge.close_parts(&mut out.posts));
        if let Some(part) = own {
            self.poster().close_part(part);
            self.settle_subscriptions(out);
        }
    }

    /// Removes a subscription. Call it when the reader leaves, and after [`Poll::Done`] or [`Poll::Ended`].
    pub fn close_subscription(&mut self, id: ReaderId, out: &mut Outbox) {
        self.release_subscription(id, out);
        self.readers.remove(id);
    }

    /// Ends every subscription of this worker with the same refusal.
    pub fn end_subscriptions(&mut self, refusal: &Refusal, out: &mut Outbox) {
        self.readers.end_all(refusal, out);
    }

    /// Makes the heartbeats of one share of the subscriptions due. It takes [`broky_delivery::HEARTBEAT_SLOTS`]
    /// calls to reach all subscriptions, so the node does not send all heartbeats at once.
    pub fn handle_heartbeat(&mut self, out: &mut Outbox) {
        self.feeder().handle_heartbeat(out);
        self.fetcher().watch_histories(out);
        self.allocator().renew_census();
        self.readers.handle_heartbeat(out);
    }

    /// Whether the subscription's confirmation has been returned by a poll. Also true if the subscription is closed.
    #[must_use]
    pub fn has_begun(&self, id: ReaderId) -> bool {
        self.readers.get(id).is_none_or(Merge::has_begun)
    }

    /// Whether a pending subscription waits for its client's credit, or for the answer of another shard.
    #[must_use]
    pub fn may_have_more(&self, id: ReaderId) -> bool {
        self.readers.get(id).is_some_and(Merge::may_have_more)
    }

    /// Number of subscriptions whose home is this worker.
    #[must_use]
    pub fn subscriptions(&self) -> usize {
        self.readers.len()
    }

    /// Number of messages that a subscription has handed to its transport.
    #[must_use]
    pub fn sent_messages(&self, id: ReaderId) -> u64 {
        self.readers.get(id).map_or(0, Merge::sent_messages)
    }

    /// The progress of a subscription at its home. Takes O(queued frames).
    #[must_use]
    pub fn home_progress(&self, id: ReaderId) -> Option<HomeProgress> {
        self.readers.get(id).map(Merge::progress)
    }

    /// This shard's parts of the subscriptions of the worker `home`, each with its id in [`Shard::delivery`].
    /// They ascend, and begin after the subscription `after`. The default id is below all others.
    pub fn parts_of(&self, home: ShardId, after: ReaderId) -> impl Iterator<Item = (ReaderId, SubscriptionId)> {
        self.readers.parts.of(home, after)
    }

    /// Acts on opened and closed subscriptions. Notifies the relaying leaders of the added and removed interests
    /// (subscription filters). If a subscription starts in the past and this node lacks the older messages, requests
    /// them from other nodes.
    pub(super) fn settle_subscriptions(&mut self, out: &mut Outbox) {
        let wants = self.delivery.take_wants();
        if !wants.is_empty() {
            let was_read = self.upstreams.is_read();
            self.relay().handle_wants(wants, out);
            // Leaders delay their commit notices while a follower has no subscribers.
            if self.upstreams.is_read() != was_read {
                self.follower().send_reading(!was_read, out);
            }
        }
        self.fetcher().ask_for_histories(out);
        self.chores.defer_delivery(&self.delivery, out);
    }
}

/// The relays to and from other nodes.
impl Shard {
    /// Opens a link on which this node relays messages to another node.
    pub fn open_relay(&mut self) -> RelayId {
        self.delivery.relays().open()
    }

    /// Closes a link on which this node relays messages. From the next tick on, the shard releases its interests.
    pub fn close_relay(&mut self, id: RelayId) {
        self.delivery.relays().close(id);
    }

    /// Handles a frame from a node to which this node relays messages.
    ///
    /// # Errors
    /// The other node has broken the protocol. The caller must close the link.
    pub fn handle_to_upstream(
        &mut self,
        id: RelayId,
        frame: to_owner::Frame,
        out: &mut Outbox,
    ) -> Result<(), PeerError> {
        let room_bytes = self.memory.room_for_interests(&self.config, self.delivery.retained());
        handle_request(&mut self.delivery, self.config.vbuckets, room_bytes, id, frame)?;
        self.allocator().count_interests(out);
        out.collect_woken_relays(&mut self.delivery);
        Ok(())
    }

    /// The next frame to relay to another node. After `None`, poll again when [`Outbox::wake_relays`] lists `id`.
    pub fn poll_relay(&mut self, id: RelayId) -> Option<Frame> {
        Some(frame_of(self.delivery.relays().poll(id)?))
    }

    /// Serves another node's request for history: messages from before a client subscribed at that node. Returns a
    /// subscription, which the caller polls like any other.
    ///
    /// # Errors
    /// This node cannot serve the history.
    pub fn open_history(&mut self, history: &History, out: &mut Outbox) -> Result<ReaderId, Refusal> {
        let (opening, vbuckets) = opening_of(history, self.config.vbuckets)?;
        self.open_reader(opening, Some(vbuckets), out)
    }

    /// Processes to which this shard needs a link, because they have to relay messages to it. Ascending.
    #[must_use]
    pub fn wanted_upstreams(&self) -> Vec<Member> {
        self.upstreams.wanted(&self.config, &self.cluster)
    }

    /// Handles a newly opened link to a leader that relays messages.
    pub fn handle_upstream_open(&mut self, id: UpstreamId, member: Member, out: &mut Outbox) {
        self.relay().handle_upstream_open(id, member, out);
    }

    /// Handles the end of a link to a leader that relays messages.
    pub fn handle_upstream_closed(&mut self, id: UpstreamId, out: &mut Outbox) {
        self.relay().handle_upstream_closed(id, out);
    }

    /// Handles a frame from a leader that relays messages.
    ///
    /// # Errors
    /// The leader breaks the protocol: close the link.
    pub fn handle_to_relay(
        &mut self,
        id: UpstreamId,
        frame: to_relay::Frame,
        out: &mut Outbox,
    ) -> Result<(), PeerError> {
        match frame {
            to_relay::Frame::Block(block) => self.take_relayed(id, &block, out)?,
            to_relay::Frame::Wanted(wanted) => self.relay().handle_wanted(id, wanted, out)?,
            to_relay::Frame::Watching(watching) => self.relay().handle_watching(id, watching, out)?,
            to_relay::Frame::Left(left) => self.relay().handle_left(id, &left)?,
            to_relay::Frame::Passed(passed) => {
                let news = self.relay().handle_passed(id, passed)?;
                self.feeder().handle_news(news, out);
            }
        }
        self.delivery.begin_current(&mut out.woken_parts);
        self.settle_subscriptions(out);
        Ok(())
    }

    fn take_relayed(&mut self, id: UpstreamId, block: &RelayedBlock, out: &mut Outbox) -> Result<(), PeerError> {
        let Some(header) = self.relay().handle_header(id, block)? else { return Ok(()) };
        let copy = self.allocator().keep_copy(&block.messages, out);
        match header.block_of(block, copy, &mut self.memory.arenas) {
            Ok(block) => self.feeder().append_relayed(block, out),
            Err(spans) => self.relay().skip_spans(spans),
        }
        self.allocator().enforce_budget(out);
        Ok(())
    }

    /// Whether a subscription at this node waits for older messages from another node.
    #[must_use]
    pub fn has_histories(&self) -> bool {
        !self.upstreams.histories.is_empty()
    }

    /// Queues older messages from another node for the subscription that requested them.
    pub fn handle_history(&mut self, name: HistoryId, delivery: Bytes, out: &mut Outbox) {
        self.fetcher().handle_history(name, delivery, out);
    }

    /// Handles the end of a stream of older messages from another node. `is_whole` is false when the stream broke.
    pub fn handle_history_end(&mut self, name: HistoryId, is_whole: bool, out: &mut Outbox) {
        self.fetcher().handle_history_end(name, is_whole, out);
        self.chores.defer_delivery(&self.delivery, out);
    }

    /// Whether the request `name` for older messages still waits for the leader to report their start offsets. This
    /// node cannot confirm the subscription without these offsets.
    #[must_use]
    pub fn is_history_unheard(&self, name: HistoryId) -> bool {
        self.upstreams.histories.is_unheard(name, &self.delivery)
    }

    /// Whether the request `name` serves many subscriptions. A leader has one such request at most, and it never pauses.
    #[must_use]
    pub fn is_history_joint(&self, name: HistoryId) -> bool {
        self.upstreams.histories.is_joint(name)
    }

    /// The length of the delivery queue of the subscription for which the request `name` fetches older messages. `None`
    /// when the subscription no longer needs these messages.
    ///
    /// The caller applies backpressure: it stops reading from the leader while the result is high. The result is 0
    /// until the leader has reported the offsets at which these messages start. The subscription cannot begin without
    /// those offsets, so an earlier stop would leave the queue full for ever.
    #[must_use]
    pub fn history_backlog(&self, name: HistoryId) -> Option<usize> {
        self.upstreams.histories.backlog(name, &self.delivery)
    }
}

//! Subscriptions of this worker's connections.

use std::rc::Rc;
use std::task::Context;

use broky_delivery::{Poll, SubscriptionId};
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Open, Progress};

use super::{ConnectionId, Worker, now_unix_ns};

impl Worker {
    /// Opens a subscription. If the client sends no name, lists of subscribers show `agent`, the client's `user-agent`
    /// header.
    pub(crate) fn open_subscription(
        self: &Rc<Self>,
        connection: ConnectionId,
        open: &Open,
        agent: &str,
    ) -> Result<SubscriptionId, Refusal> {
        if self.clients.stop.is_stopping() {
            return Err(Refusal::new(ErrorCode::ShuttingDown, "the node is shutting down"));
        }
        let id = self.act(|shard, out| shard.open_subscription(open, out))?;
        let name = if open.name.is_empty() { agent } else { &open.name };
        self.readers.open(id, Some(connection), name);
        self.look_after_upstreams();
        Ok(id)
    }

    /// Opens a subscription without a client connection. Consumer groups read their messages in this way.
    pub(super) fn open_own_subscription(self: &Rc<Self>, open: &Open) -> Result<SubscriptionId, Refusal> {
        let id = self.act(|shard, out| shard.open_subscription(open, out))?;
        self.readers.open(id, None, &open.name);
        self.look_after_upstreams();
        Ok(id)
    }

    /// Opens links to the leaders of subscribed vbuckets that this node does not hold.
    pub(super) fn look_after_upstreams(self: &Rc<Self>) {
        // A lone node holds every vbucket.
        if self.peers.map().nodes().count() > 1 {
            self.link_upstreams();
            self.peers.links_changed.notify_one();
        }
    }

    /// Whether a subscription was confirmed to its client, or the confirmation is queued.
    pub(crate) fn has_begun(&self, id: SubscriptionId) -> bool {
        self.shard.read().delivery().has_begun(id)
    }

    /// The next frame for a subscription, without expired messages. When no frame is ready, the reader's task wakes as
    /// soon as there is one.
    pub(crate) fn poll_subscription(&self, id: SubscriptionId, cx: &Context<'_>) -> Poll {
        let mut poll = self.poll_with_expired(id, cx);
        if let Poll::Frame(frame) = &mut poll
            && self.shard.read().delivery().may_expire(id)
        {
            let (whole, now) = (std::mem::take(frame), now_unix_ns());
            *frame = self.shard.write().delivery_mut().drop_expired(id, whole, now);
        }
        poll
    }

    /// Like [`Worker::poll_subscription`], but the frame can hold expired messages.
    pub(super) fn poll_with_expired(&self, id: SubscriptionId, cx: &Context<'_>) -> Poll {
        let poll = self.shard.write().delivery_mut().poll(id);
        let shard = self.shard.read();
        if shard.has_histories() {
            self.relays.room.notify_waiters();
        }
        match poll {
            Poll::Pending => self.readers.wait(id, cx),
            Poll::Frame(_) => self.readers.note_sent(shard.delivery(), id),
            Poll::Yield | Poll::Done | Poll::Ended(_) => {}
        }
        poll
    }

    /// Allows a subscription to get this many more messages. The caller must poll the subscription after that.
    pub(crate) fn add_credit(&self, id: SubscriptionId, credit: u64) {
        self.shard.write().delivery_mut().add_credit(id, credit);
    }

    /// Records how many messages a client's program has taken.
    pub(crate) fn note_progress(&self, id: SubscriptionId, progress: &Progress) {
        self.readers.note_progress(self.shard.read().delivery(), id, progress);
    }

    /// Closes a subscription when its reader ends.
    pub(crate) fn close_subscription(self: &Rc<Self>, id: SubscriptionId) {
        self.act(|shard, out| shard.close_subscription(id, out));
        self.look_after_upstreams();
        self.relays.room.notify_waiters();
        self.readers.close(id);
    }

    /// Ends all subscriptions because the node stops.
    pub(super) fn end_subscriptions(self: &Rc<Self>) {
        let refusal = Refusal::new(ErrorCode::ShuttingDown, "the node is shutting down");
        self.act(|shard, out| shard.delivery_mut().end_all(&refusal, &mut out.wake));
    }
}

//! Subscriptions of this worker's connections.

use std::rc::Rc;
use std::task::{Context, Poll};

use broky_delivery::{self as delivery, SubscriptionId};
use broky_proto::error::Refusal;
use broky_proto::v1::{Open, Progress};
use bytes::Bytes;

use super::{ConnectionId, Worker, now_unix_ns, shutting_down};

/// The next frame of a subscription, or the error that ends it. `None` after the last frame.
type Next = Option<Result<Bytes, Refusal>>;

impl Worker {
    /// Opens a subscription. `agent` is the client's `user-agent` header. It becomes the subscriber's name if `open`
    /// has no name. `connection` is `None` for the subscription of a consumer group.
    pub(crate) fn open_subscription(
        self: &Rc<Self>,
        connection: Option<ConnectionId>,
        open: &Open,
        agent: &str,
    ) -> Result<SubscriptionId, Refusal> {
        if connection.is_some() && self.clients.stop.is_stopping() {
            return Err(shutting_down());
        }
        let id = self.act(|shard, out| shard.open_subscription(open, out))?;
        let name = if open.name.is_empty() { agent } else { &open.name };
        self.readers.open(id, connection, name);
        Ok(id)
    }

    /// Updates the links on which this worker reads from the leaders of subscribed vbuckets that this node does not
    /// hold. Opens missing links, and closes unneeded ones.
    pub(super) fn look_after_upstreams(self: &Rc<Self>) {
        // A lone node needs no links, because it holds every vbucket.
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
    pub(crate) fn poll_subscription(&self, id: SubscriptionId, cx: &Context<'_>) -> Poll<Next> {
        let mut poll = self.poll_with_expired(id, cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut poll
            && self.shard.read().delivery().may_expire(id)
        {
            let (whole, now) = (std::mem::take(frame), now_unix_ns());
            *frame = self.shard.write().delivery_mut().drop_expired(id, whole, now);
        }
        poll
    }

    /// Like [`Worker::poll_subscription`], but the frame can hold expired messages.
    pub(super) fn poll_with_expired(&self, id: SubscriptionId, cx: &Context<'_>) -> Poll<Next> {
        let poll = self.shard.write().delivery_mut().poll(id);
        let shard = self.shard.read();
        if shard.has_histories() {
            self.relays.room.notify_waiters();
        }
        match poll {
            delivery::Poll::Frame(frame) => {
                self.readers.note_sent(shard.delivery(), id);
                return Poll::Ready(Some(Ok(frame)));
            }
            delivery::Poll::Done => return Poll::Ready(None),
            delivery::Poll::Ended(refusal) => return Poll::Ready(Some(Err(refusal))),
            delivery::Poll::Pending => self.readers.wait(id, cx),
            delivery::Poll::Yield => cx.waker().wake_by_ref(),
        }
        Poll::Pending
    }

    /// Allows a subscription to get this many more messages. The caller must poll the subscription after that.
    pub(crate) fn add_credit(&self, id: SubscriptionId, credit: u64) {
        self.shard.write().delivery_mut().add_credit(id, credit);
    }

    /// Records how many messages the application has consumed, as the client reports it.
    pub(crate) fn note_progress(&self, id: SubscriptionId, progress: &Progress) {
        self.readers.note_progress(self.shard.read().delivery(), id, progress);
    }

    /// Closes a subscription when its reader ends.
    pub(crate) fn close_subscription(self: &Rc<Self>, id: SubscriptionId) {
        self.act(|shard, out| shard.close_subscription(id, out));
        self.relays.room.notify_waiters();
        self.readers.close(id);
    }

    /// Ends all subscriptions because the node stops.
    pub(super) fn end_subscriptions(self: &Rc<Self>) {
        self.act(|shard, out| shard.delivery_mut().end_all(&shutting_down(), &mut out.wake));
    }
}

//! Subscriptions of this worker's connections.

use std::sync::Arc;
use std::task::{Context, Poll};

use broky_delivery as delivery;
use broky_group::Ends;
use broky_proto::error::Refusal;
use broky_proto::v1::{Open, Progress};
use broky_shard::ReaderId;
use bytes::Bytes;

use super::progress::Survey;
use super::{ConnectionId, Worker};
use crate::helpers::words::shutting_down;
use crate::memory::account::{Purpose, copied_bytes};
use crate::threads::defer;

/// The next frame of a subscription, or the error that ends it. `None` after the last frame.
type Next = Option<Result<Bytes, Refusal>>;

impl Worker {
    /// Opens a subscription. `agent` is the client's `user-agent` header. It becomes the subscriber's name if `open`
    /// has no name. The subscription begins when this node has reached `ends`. The node's own subscriptions have no
    /// `connection`.
    pub(crate) fn open_subscription(
        self: &Arc<Self>,
        connection: Option<ConnectionId>,
        mut open: Open,
        ends: Ends,
        agent: &str,
    ) -> Result<ReaderId, Refusal> {
        if self.clients.service.is_stopping() {
            return Err(shutting_down());
        }
        let name = std::mem::take(&mut open.name);
        let id = self.act(|shard, out| shard.open_subscription_after(open, ends, out))?;
        self.readers.open(id, connection, if name.is_empty() { agent } else { &name });
        Ok(id)
    }

    /// Updates the links on which this worker reads from the leaders of subscribed vbuckets that this node does not
    /// hold. Opens missing links, and closes unneeded ones.
    pub(super) fn look_after_upstreams(self: &Arc<Self>) {
        // A lone node needs no links, because it holds every vbucket.
        if self.peers.map().nodes().count() > 1 {
            self.link_upstreams();
            self.peers.links_changed.notify_one();
        }
    }

    /// Whether a subscription was confirmed to its client.
    pub(crate) fn has_begun(&self, id: ReaderId) -> bool {
        self.shard.read().has_begun(id)
    }

    /// Like [`Worker::poll_frame`], for a caller that keeps the frame, and must charge a copy.
    ///
    /// A large copy without room ends the subscription, and its client resumes.
    #[inline]
    pub(crate) fn poll_subscription(&self, id: ReaderId, cx: &Context<'_>) -> Poll<Next> {
        let next = self.poll_frame(id, cx);
        if let Poll::Ready(Some(Ok(frame))) = &next {
            self.clients.account.check(Purpose::Answer, copied_bytes(frame))?;
        }
        next
    }

    /// The next frame for a subscription. When no frame is ready, the reader's task wakes as soon as there is one.
    pub(super) fn poll_frame(&self, id: ReaderId, cx: &Context<'_>) -> Poll<Next> {
        let poll = self.shard.poll(|core, node| core.poll_subscription(node, id));
        self.resume_histories();
        match poll {
            delivery::Poll::Frame(frame) => {
                self.readers.note_sent(&self.shard.read(), id, &frame);
                return Poll::Ready(Some(Ok(frame)));
            }
            delivery::Poll::Done => return Poll::Ready(None),
            delivery::Poll::Ended(refusal) => return Poll::Ready(Some(Err(refusal))),
            delivery::Poll::Pending => self.readers.wait(id, cx),
            delivery::Poll::Yield => defer(cx),
        }
        Poll::Pending
    }

    /// Frees the memory of a stalled subscription of a client, or of another node.
    pub(super) fn cut(self: &Arc<Self>, id: ReaderId) {
        match self.readers.connection_of(id) {
            Some(connection) => self.clients.cut(connection),
            None => self.act(|shard, out| shard.release_subscription(id, out)),
        }
    }

    /// Allows a subscription to get this many more messages. The caller must poll the subscription after that.
    pub(crate) fn add_credit(&self, id: ReaderId, credit: u64) {
        self.shard.write().add_credit(id, credit);
    }

    /// Records how many messages the application has consumed, as the client reports it.
    pub(crate) fn note_progress(&self, id: ReaderId, progress: &Progress) {
        self.readers.note_progress(&self.shard.read(), id, progress);
    }

    pub(super) fn survey(&self) -> Survey<'_> {
        Survey { shard: &self.shard, readers: &self.readers, inboxes: &self.inboxes }
    }

    /// Closes a subscription when its reader ends.
    pub(crate) fn close_subscription(self: &Arc<Self>, id: ReaderId) {
        self.act(|shard, out| shard.close_subscription(id, out));
        self.readers.close(id);
    }

    /// Ends all subscriptions because the node stops.
    pub(super) fn end_subscriptions(self: &Arc<Self>) {
        self.act(|shard, out| shard.end_subscriptions(&shutting_down(), out));
    }
}

//! The subscription of one call.

use std::future::Future as _;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use broky_delivery::SubscriptionId;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Open, Progress};
use bytes::Bytes;
use tokio::time::Sleep;

use super::Session;
use crate::worker::Worker;

/// Time that a subscription may wait until this node can serve it.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

/// An open subscription. Dropping it closes the subscription.
pub(crate) struct Subscription {
    worker: Rc<Worker>,
    id: SubscriptionId,
    /// Expires when the subscription has waited too long for its start. `None` once it has begun.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Session {
    /// Opens a subscription. `agent` names the client's program. It becomes the subscriber's name if `open` has none.
    ///
    /// # Errors
    /// The user may not subscribe to a pattern, the request is invalid, or the node stops.
    pub(crate) fn subscribe(&self, open: &Open, agent: &str) -> Result<Subscription, Refusal> {
        self.worker.clients.access.check_patterns(&self.user, &open.patterns)?;
        let id = self.worker.open_subscription(Some(self.connection), open, agent)?;
        Ok(Subscription {
            worker: self.worker.clone(),
            id,
            deadline: Some(Box::pin(tokio::time::sleep(READY_TIMEOUT))),
        })
    }
}

impl Subscription {
    /// The next `Delivery`, encoded and with a gRPC prefix, or the error that ends the subscription. Poll only when the
    /// transport has room: unread messages stay in the shard's feed, and cost no memory of their own.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if let Some(deadline) = &mut self.deadline {
            if self.worker.has_begun(self.id) {
                self.deadline = None;
            } else if deadline.as_mut().poll(cx).is_ready() {
                let reason = "this node does not have all requested messages at present";
                return Poll::Ready(Some(Err(Refusal::new(ErrorCode::NotReady, reason))));
            }
        }
        self.worker.poll_subscription(self.id, cx)
    }

    /// Allows the subscription to get this many more messages. The caller must poll the subscription after that.
    pub(crate) fn add_credit(&self, credit: u64) {
        self.worker.add_credit(self.id, credit);
    }

    /// Records how many messages the application has consumed, as the client reports it.
    pub(crate) fn note_progress(&self, progress: &Progress) {
        self.worker.note_progress(self.id, progress);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.worker.close_subscription(self.id);
    }
}

//! Reads the subscriptions of a worker's groups, all in one task.
//!
//! After a failover, thousands of subscriptions have work at once. With a task for each, one pass over the worker's tasks
//! would take seconds. Leaders would then expel their followers, and each new leader would start its groups again.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use broky_group::SourceId;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Open};
use broky_shard::ReaderId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::Driver;
use crate::worker::slice::TimeSlice;

/// The subscription of a group.
pub(super) struct Source {
    pub(super) reader: ReaderId,
    /// Makes the task poll the subscription. A group has one read open at a time, so a source is in the queue at most once.
    pub(super) waker: Waker,
}

struct Enqueue(SourceId, UnboundedSender<SourceId>);

impl Wake for Enqueue {
    fn wake(self: Arc<Self>) {
        // The send fails only when the worker stops.
        let _ = self.1.send(self.0);
    }
}

impl Driver {
    pub(super) fn open(&self, id: SourceId, open: Open) {
        match self.0.open_subscription(None, open, Vec::new(), "") {
            Ok(reader) => {
                let waker = Arc::new(Enqueue(id, self.0.groups.ready.clone())).into();
                self.0.groups.sources.borrow_mut().insert(id, Source { reader, waker });
            }
            Err(refusal) => {
                self.tell(|coordinator, host, out| coordinator.handle_delivery(host, id, Err(refusal), out))
            }
        }
    }

    /// Polls the sources that are ready. Never returns.
    pub(super) async fn keep_reading(self, mut ready: UnboundedReceiver<SourceId>) {
        let mut slice = TimeSlice::default();
        while let Some(first) = ready.recv().await {
            let others = ready.len();
            self.read(first);
            for id in std::iter::from_fn(|| ready.try_recv().ok()).take(others) {
                slice.yield_if_over().await;
                self.read(id);
            }
            slice.end();
            // Let the tasks of members and other connections run before a group gets its next delivery.
            tokio::task::yield_now().await;
        }
    }

    fn read(&self, id: SourceId) {
        let source = self.0.groups.sources.borrow().get(&id).map(|it| (it.reader, it.waker.clone()));
        let Some((reader, waker)) = source else { return };
        let Poll::Ready(next) = self.0.poll_subscription(reader, &Context::from_waker(&waker)) else { return };
        let next = next.unwrap_or_else(|| Err(Refusal::new(ErrorCode::Unspecified, "the subscription has ended")));
        // The turn follows at once, so that the messages reach the members without a further wake-up.
        self.tell(|coordinator, host, out| {
            coordinator.handle_delivery(host, id, next, out);
            coordinator.handle_timeout(host, out);
        });
    }
}

//! Carries out the [`Action`]s of the owners of records: the coordinator of groups, and the MQTT broker.
//!
//! One task reads all subscriptions of an owner. After a failover, thousands of them have work at once. With a task for each,
//! one pass over the worker's tasks would take seconds. Leaders would then expel their followers, and each new leader would
//! start its groups again.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use atomic_refcell::AtomicRefCell;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Open, PushResponse};
use broky_records::{Action, Route};
use broky_shard::{ReaderId, ValueLimit};
use bytes::Bytes;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::Worker;
use super::slice::TimeSlice;
use crate::threads::{Cell, OwnedTask, give_way, spawn};

/// After such a request, the thread looks for input. Without followers, the owner's next request would follow at once.
const LARGE_REQUEST_BYTES: usize = 256 << 10;

/// The access to one kind of owners at a worker.
pub(super) trait Owner: Clone + Send + Sync + 'static {
    type Ticket: Copy + Ord + Send + Sync + 'static;
    /// The other tasks of the worker get their turns when the subscriptions have delivered this many bytes.
    const READ_BYTES_MAX: usize;

    fn worker(&self) -> &Arc<Worker>;
    fn driver(&self) -> &RecordsDriver<Self::Ticket>;
    fn handle_pushed(&self, ticket: Self::Ticket, outcome: Result<PushResponse, Refusal>);
    fn handle_delivery(&self, ticket: Self::Ticket, frame: Result<Bytes, Refusal>);
    fn count_heap(&self, bytes: usize);
}

/// The subscriptions of one kind of owners.
pub(super) struct RecordsDriver<Ticket> {
    subscriptions: AtomicRefCell<BTreeMap<Ticket, Subscription>>,
    /// The queue of the subscriptions to poll, and its other end until [`RecordsDriver::start`] takes that.
    ready: UnboundedSender<Ticket>,
    unread: Cell<Option<UnboundedReceiver<Ticket>>>,
}

struct Subscription {
    /// An error is the answer to the first read.
    reader: Result<ReaderId, Refusal>,
    /// Puts the subscription into the queue. It has one read open at a time, which bounds the queue.
    waker: Waker,
    /// Whether an [`Action::Read`] waits for its frame.
    is_wanted: bool,
}

struct Enqueue<Ticket>(Ticket, UnboundedSender<Ticket>);

impl<Ticket: Copy + Ord + Send + Sync + 'static> RecordsDriver<Ticket> {
    pub(super) fn new() -> Self {
        let (ready, unread) = mpsc::unbounded_channel();
        Self { subscriptions: AtomicRefCell::default(), ready, unread: Cell::new(Some(unread)) }
    }

    /// Starts the task that reads the subscriptions. `None` when it has been started before.
    pub(super) fn start(&self, owner: impl Owner<Ticket = Ticket>) -> Option<OwnedTask> {
        let ready = self.unread.take()?;
        Some(OwnedTask(spawn(keep_reading(owner, ready))))
    }

    pub(super) fn reader(&self, ticket: Ticket) -> Option<ReaderId> {
        self.subscriptions.borrow().get(&ticket)?.reader.as_ref().ok().copied()
    }

    pub(super) fn carry_out(&self, owner: &impl Owner<Ticket = Ticket>, action: Action<Ticket>) {
        let worker = owner.worker();
        match action {
            Action::Push(ticket, route, request) => push(owner.clone(), ticket, route, request),
            Action::Open(ticket, open) => self.open(worker, ticket, *open),
            Action::Read(ticket) => {
                if let Some(subscription) = self.subscriptions.borrow_mut().get_mut(&ticket) {
                    subscription.is_wanted = true;
                    subscription.waker.wake_by_ref();
                }
            }
            Action::AskCursors(ticket) => {
                if let Some(reader) = self.reader(ticket) {
                    worker.act(|shard, out| shard.ask_cursors(reader, out));
                }
            }
            Action::Close(ticket) => {
                let closed = self.subscriptions.borrow_mut().remove(&ticket);
                if let Some(Subscription { reader: Ok(reader), .. }) = closed {
                    worker.close_subscription(reader);
                }
            }
            Action::CountHeap(bytes) => owner.count_heap(bytes),
        }
    }

    fn open(&self, worker: &Arc<Worker>, ticket: Ticket, open: Open) {
        let reader = worker.open_subscription(None, open, Vec::new(), "");
        let waker = Arc::new(Enqueue(ticket, self.ready.clone())).into();
        self.subscriptions.borrow_mut().insert(ticket, Subscription { reader, waker, is_wanted: false });
    }

    /// The answer to a subscription's open read. `None` while there is none.
    fn poll(&self, worker: &Arc<Worker>, ticket: Ticket) -> Option<Result<Bytes, Refusal>> {
        let (reader, waker) = {
            let subscriptions = self.subscriptions.borrow();
            let subscription = subscriptions.get(&ticket).filter(|subscription| subscription.is_wanted)?;
            (subscription.reader.clone(), subscription.waker.clone())
        };
        let frame = match reader.map(|reader| worker.poll_subscription(reader, &Context::from_waker(&waker))) {
            Ok(Poll::Pending) => return None,
            Ok(Poll::Ready(Some(frame))) => frame,
            Ok(Poll::Ready(None)) => Err(Refusal::new(ErrorCode::Unspecified, "the subscription has ended")),
            Err(refusal) => Err(refusal),
        };
        self.subscriptions.borrow_mut().get_mut(&ticket)?.is_wanted = false;
        Some(frame)
    }
}

impl<Ticket: Copy> Wake for Enqueue<Ticket> {
    fn wake(self: Arc<Self>) {
        // The send fails only when the worker stops.
        let _ = self.1.send(self.0);
    }
}

fn push<O: Owner>(owner: O, ticket: O::Ticket, route: Route, request: Bytes) {
    let is_large = request.len() >= LARGE_REQUEST_BYTES;
    let pushed = match route {
        Route::Leaders(user) => owner.worker().push_checked(user, request),
        Route::InEpoch { epoch, is_limited } => {
            let limit = if is_limited { ValueLimit::Enforced } else { ValueLimit::Ignored };
            owner.worker().push_in_epoch(request, epoch, limit)
        }
    };
    spawn(async move {
        let outcome = match pushed {
            Ok(mut pushed) => Ok(poll_fn(|cx| pushed.poll(cx)).await),
            Err(refusal) => Err(refusal),
        };
        if is_large {
            give_way().await;
        }
        owner.handle_pushed(ticket, outcome);
    });
}

/// Polls the subscriptions that are ready. Never returns.
async fn keep_reading<O: Owner>(owner: O, mut ready: UnboundedReceiver<O::Ticket>) {
    let mut slice = TimeSlice::default();
    let mut bytes = 0;
    while let Some(first) = ready.recv().await {
        let others = ready.len();
        let mut has_frame = read(&owner, first, &mut bytes);
        for ticket in std::iter::from_fn(|| ready.try_recv().ok()).take(others) {
            slice.yield_if_over().await;
            has_frame |= read(&owner, ticket, &mut bytes);
        }
        slice.end();
        // A subscription that searches old blocks queues itself again without a frame.
        if bytes >= O::READ_BYTES_MAX || !has_frame && !ready.is_empty() {
            bytes = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Passes the next frame of a subscription to its owner, and adds its size to `bytes`. Returns whether there was one.
fn read<O: Owner>(owner: &O, ticket: O::Ticket, bytes: &mut usize) -> bool {
    let Some(frame) = owner.driver().poll(owner.worker(), ticket) else { return false };
    *bytes += frame.as_ref().map_or(0, Bytes::len);
    owner.handle_delivery(ticket, frame);
    true
}

//! Carries out the [`Action`]s of the owners of records: the coordinator of groups, and the MQTT broker.
//!
//! One task reads all subscriptions of an owner. After a failover, thousands of them have work at once. With a task for each,
//! one pass over the worker's tasks would take seconds. Leaders would then expel their followers, and each new leader would
//! start its groups again.

use std::future::poll_fn;
use std::sync::Arc;

use broky_host::worker::{OwnerTicket, SourcePoll};
use broky_proto::error::Refusal;
use broky_proto::v1::PushResponse;
use broky_records::{Action, Route};
use bytes::Bytes;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use super::Worker;
use super::slice::TimeSlice;
use crate::threads::{Cell, OwnedTask, give_way, spawn};

/// After such a request, the thread looks for input. Without followers, the owner's next request would follow at once.
const LARGE_REQUEST_BYTES: usize = 256 << 10;

/// The access to one kind of owners at a worker.
pub(super) trait Owner: Clone + Send + Sync + 'static {
    type Ticket: Copy + Send + Sync + 'static;
    /// The other tasks of the worker get their turns when the subscriptions have delivered this many bytes.
    const READ_BYTES_MAX: usize;

    fn tag(ticket: Self::Ticket) -> OwnerTicket;
    fn worker(&self) -> &Arc<Worker>;
    fn polls(&self) -> &Polls<Self::Ticket>;
    fn handle_pushed(&self, ticket: Self::Ticket, outcome: Result<PushResponse, Refusal>);
    fn handle_delivery(&self, ticket: Self::Ticket, frame: Result<Bytes, Refusal>);
    fn count_heap(&self, bytes: usize);
}

/// The queue of one owner's subscriptions that are to be polled. The core lists each at most once, which bounds the queue.
pub(super) struct Polls<Ticket> {
    ready: UnboundedSender<Ticket>,
    /// The other end, until [`Polls::start`] takes it.
    unread: Cell<Option<UnboundedReceiver<Ticket>>>,
}

impl<Ticket: Copy + Send + Sync + 'static> Polls<Ticket> {
    pub(super) fn new() -> Self {
        let (ready, unread) = mpsc::unbounded_channel();
        Self { ready, unread: Cell::new(Some(unread)) }
    }

    /// Starts the task that reads the subscriptions. `None` when it has been started before.
    pub(super) fn start(&self, owner: impl Owner<Ticket = Ticket>) -> Option<OwnedTask> {
        let ready = self.unread.take()?;
        Some(OwnedTask(spawn(keep_reading(owner, ready))))
    }

    pub(super) fn push(&self, ticket: Ticket) {
        // The send fails only when the worker stops.
        let _ = self.ready.send(ticket);
    }
}

pub(super) fn carry_out<O: Owner>(owner: &O, action: Action<O::Ticket>) {
    let worker = owner.worker();
    match action {
        Action::Push(ticket, route, request) => push(owner.clone(), ticket, route, request),
        Action::Open(ticket, mut open) => {
            let name = std::mem::take(&mut open.name);
            if let Some(reader) = worker.drive(|core, node, out| core.open_source(node, O::tag(ticket), *open, out)) {
                worker.readers.open(reader, None, &name);
            }
        }
        Action::Read(ticket) => {
            if worker.shard.core_mut().read_source(O::tag(ticket)) {
                owner.polls().push(ticket);
            }
        }
        Action::AskCursors(ticket) => worker.drive(|core, node, out| core.ask_cursors(node, O::tag(ticket), out)),
        Action::Close(ticket) => {
            if let Some(reader) = worker.drive(|core, node, out| core.close_source(node, O::tag(ticket), out)) {
                worker.readers.close(reader);
            }
        }
        Action::CountHeap(bytes) => owner.count_heap(bytes),
    }
}

fn push<O: Owner>(owner: O, ticket: O::Ticket, route: Route, request: Bytes) {
    let is_large = request.len() >= LARGE_REQUEST_BYTES;
    let pushed = owner.worker().push_for_owner(route, request);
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
    let worker = owner.worker();
    let poll = worker.shard.poll(|core, node| core.poll_source(node, O::tag(ticket)));
    worker.resume_histories();
    let frame = match poll {
        SourcePoll::Ready(frame) => frame,
        SourcePoll::Pending => return false,
        SourcePoll::Yield => {
            owner.polls().push(ticket);
            return false;
        }
    };
    *bytes += frame.as_ref().map_or(0, Bytes::len);
    owner.handle_delivery(ticket, frame);
    true
}

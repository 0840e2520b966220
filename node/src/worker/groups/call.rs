//! The queues of a group member's `Consume` call. They connect the group's coordinator to the worker that serves the
//! member's connection. The coordinator can be another worker, on this node or on another node.
//!
//! Requests and responses have separate queues. So the coordinator handles a member's acknowledgements even while the
//! member reads no messages.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use broky_group::MESSAGE_BYTES_HELD_MAX;
use broky_proto::error::Refusal;
use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};

use crate::memory::account::Account;
use crate::memory::unsent::{Debt, Unsent};

/// When this many requests of a member wait for the coordinator, the node stops reading the call.
const REQUESTS_MAX: usize = 16;
/// Extra room in a member's queue of responses, for a few unusually long responses: 8 MiB.
const LONG_RESPONSES_BYTES: usize = 8 << 20;

/// The coordinator's end of a member's call.
#[derive(Debug)]
pub(crate) struct MemberCall {
    /// Encoded `ConsumeRequest`s. The queue ends when the member leaves.
    pub(crate) requests: mpsc::Receiver<Bytes>,
    pub(crate) responses: ResponseSender,
}

/// The sending end of the responses to a member.
#[derive(Clone, Debug)]
pub(crate) struct ResponseSender {
    queue: mpsc::UnboundedSender<Queued>,
    /// Has one permit for each byte that still fits into the queue.
    room: Arc<Semaphore>,
    bytes_max: usize,
    unsent: Arc<Unsent>,
}

/// The receiving end of the responses to a member.
#[derive(Debug)]
pub(crate) struct ResponseReceiver {
    queue: mpsc::UnboundedReceiver<Queued>,
    room: Arc<Semaphore>,
    unsent: Arc<Unsent>,
    /// The reason for which the queued responses were dropped.
    discarded: Option<Refusal>,
    is_over: bool,
}

#[derive(Debug)]
struct Queued {
    /// A framed `ConsumeResponse`, or the reason why the call ends.
    response: Result<Bytes, Refusal>,
    /// The bytes of queue capacity that this response occupies until the receiver takes it.
    cost: usize,
    _debt: Debt,
}

/// The queue of responses is full, because the member does not read its messages.
#[derive(Debug)]
pub(super) struct Full;

impl MemberCall {
    /// Creates the request queue and the response queue of a call. Returns the coordinator's ends of both, then the
    /// request sender and the response receiver for the client's side. `memory_bytes` is the memory budget of one
    /// worker.
    ///
    /// When the response queue is full, the call ends. The queue holds twice as many message bytes as a group may keep
    /// in memory, so one copy of every unsettled message fits. It fills only when a member stops reading, and the group
    /// keeps redelivering to that member.
    pub(crate) fn new(memory_bytes: usize, account: Arc<Account>) -> (Self, mpsc::Sender<Bytes>, ResponseReceiver) {
        let bytes_max = (memory_bytes / 2).min(2 * MESSAGE_BYTES_HELD_MAX) + LONG_RESPONSES_BYTES;
        let (to_coordinator, requests) = mpsc::channel(REQUESTS_MAX);
        let (queue, queued) = mpsc::unbounded_channel();
        let room = Arc::new(Semaphore::new(bytes_max));
        let unsent = Unsent::new(account);
        let responses = ResponseSender { queue, room: room.clone(), bytes_max, unsent: unsent.clone() };
        let receiver = ResponseReceiver { queue: queued, room, unsent, discarded: None, is_over: false };
        (Self { requests, responses }, to_coordinator, receiver)
    }
}

impl ResponseSender {
    /// Reduces the queue's capacity to `bytes_max`. Use this together with [`send`](Self::send), which waits for room
    /// and so needs no large queue.
    pub(in crate::worker) fn with_room(self, bytes_max: usize) -> Self {
        self.room.forget_permits(self.bytes_max - bytes_max);
        Self { bytes_max, ..self }
    }

    /// Sends a response, or fails when the queue is full.
    pub(super) fn try_send(&self, response: Bytes) -> Result<(), Full> {
        let cost = response.len().min(self.bytes_max);
        self.room.try_acquire_many(permits(cost)).map_err(|_| Full)?.forget();
        self.put(Ok(response), cost);
        Ok(())
    }

    /// Waits until the response fits into the queue, and sends it.
    pub(in crate::worker) async fn send(&self, response: Bytes) {
        let cost = response.len().min(self.bytes_max);
        // This fails when the receiver is gone. Then no client waits for the response.
        if let Ok(room) = self.room.acquire_many(permits(cost)).await {
            room.forget();
            self.put(Ok(response), cost);
        }
    }

    /// Waits until the queue is not full, or the receiver is gone.
    pub(in crate::worker) async fn until_room(&self) {
        drop(self.room.acquire().await);
    }

    /// Ends the call after the responses that are already in the queue.
    pub(crate) fn end(&self, refusal: Refusal) {
        self.put(Err(refusal), 0);
    }

    /// Whether the receiver has taken all responses out of the queue.
    pub(super) fn is_empty(&self) -> bool {
        self.room.available_permits() >= self.bytes_max
    }

    fn put(&self, response: Result<Bytes, Refusal>, cost: usize) {
        let debt = self.unsent.owe(response.as_ref().map_or(0, Bytes::len));
        // The send fails when the client's call has ended.
        let _ = self.queue.send(Queued { response, cost, _debt: debt });
    }
}

impl ResponseReceiver {
    /// The next response, or the reason why the call ends. `None` when the member has left.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        if let Some(refusal) = self.discarded.take() {
            self.is_over = true;
            return Poll::Ready(Some(Err(refusal)));
        }
        let next = ready!(self.queue.poll_recv(cx));
        self.is_over = next.as_ref().is_none_or(|queued| queued.response.is_err());
        Poll::Ready(next.map(|Queued { response, cost, .. }| {
            self.room.add_permits(cost);
            self.unsent.note_written(cost);
            response
        }))
    }

    /// The responses in the queue.
    pub(in crate::worker) fn unsent(&self) -> Arc<Unsent> {
        self.unsent.clone()
    }

    /// Drops all present and later responses. The receiver gets `refusal` instead.
    pub(in crate::worker) fn discard(&mut self, refusal: Refusal) {
        self.queue.close();
        while self.queue.try_recv().is_ok() {}
        self.discarded = Some(refusal);
    }
}

impl Drop for ResponseReceiver {
    fn drop(&mut self) {
        self.room.close();
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

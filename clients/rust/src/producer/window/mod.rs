//! A *window* holds the unsettled messages of one lane, which is a producer's stream to one node. It decides which
//! request is sent next, and settles messages after answers and timeouts. It does no I/O.
//!
//! **Sending.** The window sends its batches in order, and the answers arrive in the same order. When the stream
//! breaks, the window *rewinds*: it resends all unsettled batches with their original sequence numbers, before any new
//! batch.
//!
//! **Retries.** After a retryable rejection, the window stops sending, so that later messages cannot overtake the
//! rejected one. It waits for the outstanding answers, pauses, and rewinds. It resends only the oldest unsettled batch
//! until an answer asks for no retry. Then the others follow. A batch is resent whole; the broker reports
//! already stored messages as duplicates. The exception is a lane that a full backlog slows ([`super::throttle`]).
//!
//! **Invariant:** a message has one outcome, which a resend never changes. The outcome is "rejected" only if every
//! attempt was rejected and none follows. If a message fails and any attempt was unanswered, the outcome is "unknown".
//!
//! **Epochs.** After rejecting a message, a node rejects all later messages of that vbucket until the rejected one is
//! resent. That resend may never arrive, because the message can time out or go to another node. A higher producer
//! epoch also lifts this block, so each rewind raises the epoch. Once a vbucket has stored a message of the new epoch,
//! it stores no delayed message of a lower epoch.
//!
//! Since a new epoch lifts the block, it must begin with each vbucket's oldest unsettled message, or that message could
//! be overtaken. A rewind ensures this. The window may also raise its epoch to take over a vbucket that another lane
//! has settled ([`Window::go_on_from`]). It then first waits for all outstanding answers, because one of them could be
//! a rejection.
//!
//! Source: Kafka's idempotent producer (KIP-98), and its recovery after a loss (KIP-360).

mod fail;
mod send;
mod stream;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::{ProducerEpoch, Token};
use broky_proto::limits::BATCH_MESSAGES_MAX;
use tokio::time::Instant;

pub use self::stream::Next;
use super::answer::FlushSummary;
use super::batch::{Batch, Spare};
use super::error::PushError;
use super::options::ProducerOptions;
use super::silent::Silent;
use super::throttle::Throttle;
use super::ticket::Outcomes;
use crate::encode::Encoder;

/// The number in `Window::awaiting` of an empty request, which only releases the answers to silent ones.
const NO_BATCH: u64 = u64::MAX;

/// Whether the window may send requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// The window has no stream to a node.
    Disconnected,
    /// The window sends requests normally.
    Sending,
    /// The window is retrying, one request at a time. It returns to `Sending` once an answer contains no
    /// retryable rejection, and the lane is not throttled.
    Probing,
    /// The window sends nothing. An answer asked for a retry, and the wait before the retry is not over.
    Holding,
    /// The window sends nothing. Once every request is answered, the stream moves to another node.
    Draining,
}

/// The unsettled messages of one lane (stream to a node).
#[derive(Debug)]
pub struct Window {
    options: ProducerOptions,
    phase: Phase,
    epoch: EpochState,
    /// The batch that takes new messages. It comes after all batches in `queue`.
    open: Option<Batch>,
    /// Whether to send the open batch even while requests are unanswered.
    is_urgent: bool,
    /// Closed batches, from the oldest unsettled one on.
    queue: VecDeque<Batch>,
    /// Number of the first batch in `queue`. Each window numbers its batches from 0.
    front: u64,
    /// Number of the batch to send next.
    next: u64,
    /// The window sends no batch from this number on. These batches wait until another lane has settled earlier
    /// messages of their vbuckets.
    held_from: Option<u64>,
    /// Numbers of the batches sent on this stream and not answered, in the order they were sent.
    awaiting: VecDeque<u64>,
    silent: Silent,
    /// Whether the node rejected messages with `SHUTTING_DOWN`. The retry then goes to another node.
    is_leave_wanted: bool,
    /// The latest rejection that names a real cause, such as `NOT_ENOUGH_REPLICAS`. The node rejects the vbucket's
    /// later messages with `OUT_OF_SEQUENCE`, which explains nothing. If these messages finally fail, the application
    /// gets this error instead.
    cause: Option<PushError>,
    /// The shortest time in which the node of this stream has answered.
    round_trip: Option<Duration>,
    /// The option of the same name, or more on a distant link.
    unanswered_requests_max: usize,
    /// The rewinds since an answer last settled a batch.
    rewinds: u32,
    throttle: Throttle,
    summary: FlushSummary,
    memory: Memory,
}

/// The producer epoch of a window's requests.
#[derive(Debug)]
struct EpochState {
    /// Producer epoch of the latest sent request. Zero before the first request.
    latest: ProducerEpoch,
    /// Whether the next request needs a higher producer epoch. That request waits until all earlier requests are
    /// answered.
    must_raise: bool,
}

/// The memory that settled batches have released.
#[derive(Default, Debug)]
struct Memory {
    /// Bytes of messages that were settled since the last call of [`Window::take_released`].
    released: usize,
    spare: Spare,
}

impl Window {
    pub(crate) fn new(options: ProducerOptions) -> Self {
        Self {
            round_trip: None,
            rewinds: 0,
            unanswered_requests_max: options.unanswered_requests_max,
            options,
            phase: Phase::Disconnected,
            epoch: EpochState { latest: ProducerEpoch(0), must_raise: true },
            open: None,
            is_urgent: false,
            queue: VecDeque::new(),
            front: 0,
            next: 0,
            held_from: None,
            awaiting: VecDeque::new(),
            silent: Silent::default(),
            is_leave_wanted: false,
            cause: None,
            throttle: Throttle::default(),
            summary: FlushSummary::default(),
            memory: Memory::default(),
        }
    }

    /// Returns the total size in bytes of the messages settled since the previous call. The router subtracts this size
    /// from the bytes in flight.
    pub(crate) fn take_released(&mut self) -> usize {
        std::mem::take(&mut self.memory.released)
    }

    /// Appends a message to the open batch. Calls `handle` with two arguments: the batch's table of outcomes, and the
    /// message's index in that table. Returns the result of `handle`, and whether a full batch was closed.
    #[inline]
    pub(crate) fn append<T>(
        &mut self,
        message: &Encoder<'_>,
        now: impl FnOnce() -> Instant,
        handle: impl FnOnce(&Arc<Outcomes>, u32) -> T,
    ) -> (T, bool) {
        let len = message.field_len();
        let mut is_closed = false;
        if self.open.as_ref().is_some_and(|open| open.charge + len > self.options.batch_bytes_max) {
            self.close_open();
            is_closed = true;
        }
        let open = self.open.get_or_insert_with(|| {
            Batch::new(
                message,
                &mut self.memory.spare,
                self.options.batch_bytes_max,
                now() + self.options.delivery_timeout,
            )
        });
        if open.is_small() {
            open.enlarge(&mut self.memory.spare, self.options.batch_bytes_max);
        }
        let index = open.append(message);
        let handle = handle(&open.outcomes, index);
        if open.charge >= self.options.batch_bytes_max || open.messages as usize >= BATCH_MESSAGES_MAX {
            self.close_open();
            is_closed = true;
        }
        (handle, is_closed)
    }

    /// Sends the open batch at the next opportunity, even while requests are unanswered. Returns the number of the
    /// batch after it, for [`Window::is_settled`].
    pub(crate) fn send_open(&mut self) -> u64 {
        self.is_urgent = self.open.is_some();
        self.silent.is_hurried = self.next < self.mark() || self.silent.is_last();
        self.mark()
    }

    /// Closes the open batch, so that later messages go into later batches. Returns the number of the next batch.
    pub(crate) fn split(&mut self) -> u64 {
        self.send_open();
        self.close_open();
        self.end()
    }

    /// Holds back the open batch and all later ones, until the router calls [`Window::release`].
    pub(crate) fn hold_open(&mut self) {
        self.held_from.get_or_insert(self.end());
    }

    /// Allows the window to send the batches that [`Window::hold_open`] held back.
    pub(crate) fn release(&mut self) {
        self.held_from = None;
    }

    /// Prepares for a vbucket that moves here from another lane. That lane used producer epochs up to `epoch`, and
    /// nodes reject lower epochs. If this window's epoch is below `epoch`, the next request gets a new, higher epoch.
    pub(crate) fn go_on_from(&mut self, epoch: ProducerEpoch) {
        self.epoch.must_raise |= self.epoch.latest < epoch;
    }

    /// Producer epoch of the latest sent request.
    pub fn epoch(&self) -> ProducerEpoch {
        self.epoch.latest
    }

    /// Whether the window sends normally: it is connected, and is not retrying or moving to another node.
    pub(crate) fn is_flowing(&self) -> bool {
        self.phase == Phase::Sending
    }

    /// The current *mark*: the number of the first batch that comes after all messages pushed so far. Pass it to
    /// [`Window::is_settled`] to find out whether these messages are settled.
    #[inline]
    pub(crate) fn mark(&self) -> u64 {
        self.end() + u64::from(self.open.is_some())
    }

    /// Whether all batches with numbers below `mark` have their outcomes.
    #[inline]
    pub(crate) fn is_settled(&self, mark: u64) -> bool {
        self.front >= mark
    }

    /// Whether every message has an outcome.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.open.is_none()
    }

    /// Whether requests wait for an answer.
    pub(crate) fn is_awaiting(&self) -> bool {
        !self.awaiting.is_empty()
    }

    /// The number of this window's messages with each outcome.
    pub fn summary(&self) -> FlushSummary {
        self.summary
    }

    /// The tokens of the unsettled messages in the oldest batch. A token is the hash that selects a message's vbucket.
    /// The router uses the tokens to find the leaders of these messages.
    pub(crate) fn oldest_tokens(&self) -> Vec<Token> {
        self.queue.front().map(Batch::unsettled_tokens).unwrap_or_default()
    }

    /// Bytes of unsettled messages.
    pub(crate) fn charge(&self) -> usize {
        self.queue.iter().chain(&self.open).map(|batch| batch.charge).sum()
    }

    /// Asserts the invariants that hold between two calls.
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.next >= self.front && self.next <= self.end(),
            "{} <= {} <= {}",
            self.front,
            self.next,
            self.end()
        );
        assert!(self.queue.front().is_none_or(|batch| !batch.is_done()), "the front is not done");
        let mut batches = self.awaiting.iter().filter(|number| **number != NO_BATCH);
        assert!(batches.clone().is_sorted(), "awaiting ascends: {:?}", self.awaiting);
        assert!(batches.next_back().is_none_or(|last| *last < self.next), "what awaits an answer was sent");
        assert!(self.phase != Phase::Disconnected || self.awaiting.is_empty(), "answers without a stream");
        assert!(self.open.as_ref().is_none_or(|open| open.messages > 0), "an open batch holds something");
    }

    /// Number that the next closed batch gets.
    #[inline]
    fn end(&self) -> u64 {
        self.front + self.queue.len() as u64
    }

    /// Index of a batch in the queue. `None` when the batch has left the queue.
    fn place(&self, number: u64) -> Option<usize> {
        number.checked_sub(self.front).and_then(|at| usize::try_from(at).ok())
    }

    fn close_open(&mut self) {
        self.queue.extend(self.open.take());
        self.is_urgent = false;
    }

    fn skip_settled(&mut self) {
        while self.place(self.next).and_then(|at| self.queue.get(at)).is_some_and(Batch::is_done) {
            self.next += 1;
        }
    }

    fn drop_settled(&mut self) {
        while self.queue.front().is_some_and(Batch::is_done) {
            self.queue.pop_front();
            self.front += 1;
        }
        if self.is_empty() {
            self.throttle.end();
        }
        self.next = self.next.max(self.front);
        self.skip_settled();
    }
}

impl Memory {
    /// If every message of `batch` has an outcome, keeps the batch's buffer for reuse and counts its bytes as released.
    fn release_if_done(&mut self, batch: &mut Batch, batch_bytes_max: usize) {
        self.released += batch.release_if_done(&mut self.spare, batch_bytes_max);
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod model_tests;

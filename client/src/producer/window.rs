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

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::{ProducerEpoch, Token};
use broky_proto::limits::BATCH_MESSAGES_MAX;
use broky_proto::v1::{ErrorCode, PushResponse};
use bytes::Bytes;
use tokio::time::Instant;

use super::answer::{FlushSummary, Violation, apply, check_coverage, give_up, give_up_part};
use super::batch::{Batch, Spare};
use super::error::PushError;
use super::numbering::Numbering;
use super::options::ProducerOptions;
use super::silent::Silent;
use super::throttle::{OnBacklogFull, Throttle};
use super::ticket::Outcomes;
use crate::encode::Encoder;
use crate::transport::CallError;

/// With a longer round trip, a window sends one more unanswered request for each further millisecond. Otherwise a
/// message would wait for the round trip of the previous one.
const NEAR: Duration = Duration::from_millis(2);
const DISTANT_REQUESTS_MAX: usize = 128;
/// After more rewinds without a settled batch, the progress of a request does not count. Or slow retries would never end.
const PATIENT_REWINDS_MAX: u32 = 4;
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

/// The next step of the stream's background task, after an answer of the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    /// Wait for the next answer.
    Continue,
    /// Wait before the retry, then call [`Window::handle_retry`].
    Wait,
    /// The backlog of a group is full. Stay at this node, wait briefly, then call [`Window::handle_retry`].
    Throttled,
    /// Close the stream, wait for the backoff, and connect to another node.
    Leave,
    /// [`Window::handle_drain`] has stopped the sending, and the last answer has arrived. The stream can now move to
    /// another node.
    Drained,
}

/// The unsettled messages of one lane (stream to a node).
#[derive(Debug)]
pub(crate) struct Window {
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
            Batch::new(&mut self.memory.spare, self.options.batch_bytes_max, now() + self.options.delivery_timeout)
        });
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
    pub(crate) fn epoch(&self) -> ProducerEpoch {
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
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.open.is_none()
    }

    /// Whether requests wait for an answer.
    pub(crate) fn is_awaiting(&self) -> bool {
        !self.awaiting.is_empty()
    }

    pub(crate) fn summary(&self) -> FlushSummary {
        self.summary
    }

    /// Whether [`Window::next_request`] returns a request.
    #[inline]
    pub(crate) fn has_request(&self) -> bool {
        self.has_batch() || self.needs_answers()
    }

    /// Whether the node may keep the answer to the latest request.
    pub(crate) fn is_silent(&self) -> bool {
        self.silent.is_last()
    }

    /// Whether the window waits for answers that the node may keep.
    #[inline]
    fn needs_answers(&self) -> bool {
        self.silent.is_last() && (self.silent.is_hurried || self.phase != Phase::Sending || self.epoch.must_raise)
    }

    #[inline]
    fn has_batch(&self) -> bool {
        match self.phase {
            Phase::Disconnected | Phase::Holding | Phase::Draining => false,
            Phase::Probing | Phase::Sending if self.held_from.is_some_and(|held| self.next >= held) => false,
            Phase::Probing if !self.awaiting.is_empty() => false,
            Phase::Probing | Phase::Sending if self.epoch.must_raise && !self.awaiting.is_empty() => false,
            Phase::Probing | Phase::Sending => self.next < self.end() || self.is_open_due(),
        }
    }

    /// Returns the next request to send, with its gRPC prefix. Send the requests in the order in which this method
    /// returns them.
    pub(crate) fn next_request(&mut self, numbering: &mut Numbering) -> Option<Bytes> {
        if !self.has_batch() {
            return self.needs_answers().then(|| {
                self.note_sent(NO_BATCH, false, 0);
                Bytes::from_static(&[0; PREFIX_LEN])
            });
        }
        if self.next == self.end() {
            self.close_open();
        }
        let at = self.place(self.next)?;
        let epoch = self.epoch.for_next_request(numbering);
        let messages_max = self.throttle.messages_max().filter(|_| self.phase == Phase::Probing);
        let batch = self.queue.get_mut(at)?;
        let is_silent = self.phase == Phase::Sending && !batch.was_sent() && self.silent.allows(batch, &self.options);
        if is_silent {
            batch.silence(&mut self.memory.spare, self.options.batch_bytes_max);
        }
        let request = batch.request(epoch, numbering, &self.options, messages_max);
        let messages = batch.messages;
        self.next += 1;
        self.note_sent(self.next - 1, is_silent, messages);
        self.skip_settled();
        Some(request)
    }

    fn note_sent(&mut self, number: u64, is_silent: bool, messages: u32) {
        self.awaiting.push_back(number);
        self.silent.handle_request(is_silent, messages);
        self.silent.is_hurried &= self.next < self.mark();
    }

    /// Handles a new stream: the window starts to send.
    pub(crate) fn handle_connect(&mut self) {
        self.phase = Phase::Sending;
        self.round_trip = None;
    }

    /// Records the time in which the node has answered a request that had no other request before it.
    pub(crate) fn note_round_trip(&mut self, took: Duration) {
        // The first answer of a stream may be slow for other reasons. With more requests in flight, no later answer
        // would correct that.
        let Some(before) = self.round_trip.replace(took) else { return self.set_distance(Duration::ZERO) };
        self.round_trip = Some(before.min(took));
        self.set_distance(before.min(took));
    }

    fn set_distance(&mut self, round_trip: Duration) {
        let distant = usize::try_from(round_trip.saturating_sub(NEAR).as_millis()).unwrap_or(usize::MAX);
        self.unanswered_requests_max = self.options.unanswered_requests_max.max(distant.min(DISTANT_REQUESTS_MAX));
    }

    /// Zero before the first answer.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    /// Records that the oldest request is arriving at the node, or advances in its queue. That restarts the delivery
    /// timeout, unless the request keeps failing.
    pub(crate) fn note_progress(&mut self) {
        if self.is_awaiting() && self.rewinds <= PATIENT_REWINDS_MAX && self.back_pressure().is_none() {
            self.throttle.be_patient();
        }
    }

    /// Handles a broken stream. The nodes may have stored the unanswered batches. The window resends them on the next
    /// stream.
    pub(crate) fn handle_disconnect(&mut self) {
        while let Some(number) = self.awaiting.pop_front() {
            if let Some(batch) = self.place(number).and_then(|at| self.queue.get_mut(at)) {
                batch.is_in_doubt = true;
            }
        }
        self.silent.handle_disconnect();
        self.phase = Phase::Disconnected;
        self.throttle.handle_disconnect();
        self.rewind();
    }

    /// Handles the end of the wait before a retry: the window resends from the oldest unsettled batch on.
    pub(crate) fn handle_retry(&mut self) {
        if self.phase == Phase::Holding {
            // If nothing is left to resend, return to normal sending at once. That happens when the rejected messages
            // have timed out, or when an earlier attempt had already settled them.
            self.phase = if self.is_empty() { Phase::Sending } else { Phase::Probing };
            self.rewind();
        }
    }

    /// Stops sending, so that the lane can move to another node. Returns true if all requests are answered, so that the
    /// lane can move now. Otherwise [`Window::handle_response`] returns [`Next::Drained`] after the last answer.
    ///
    /// Retries take priority. During a retry, this call does nothing and returns false. An answer that asks for a retry
    /// cancels the drain.
    pub(crate) fn handle_drain(&mut self) -> bool {
        if self.phase == Phase::Sending {
            self.phase = Phase::Draining;
        }
        self.phase == Phase::Draining && self.awaiting.is_empty()
    }

    /// Handles the node's next response, which belongs to the oldest unanswered request.
    /// With `repeats`, it also belongs to that many further requests.
    ///
    /// # Errors
    /// When the response's outcomes do not cover the messages of such a request. Then that request stays unanswered.
    pub(crate) fn handle_response(&mut self, response: PushResponse) -> Result<Next, Violation> {
        for _ in 0..response.repeats {
            self.handle_answer(response.clone())?;
        }
        self.handle_answer(response)
    }

    fn handle_answer(&mut self, response: PushResponse) -> Result<Next, Violation> {
        let number = *self.awaiting.front().ok_or(Violation("no request is unanswered"))?;
        let (mut wants_retry, mut is_done) = (false, true);
        // A batch that has already failed, for example by a timeout, has left the queue. Ignore a late answer to it.
        if let Some(batch) = self.place(number).and_then(|at| self.queue.get_mut(at)) {
            check_coverage(&response, batch.part_messages())?;
            let answer = apply(batch, response, &mut self.cause, &mut self.summary);
            (wants_retry, is_done) = (answer.wants_retry, batch.is_done());
            self.rewinds = if is_done { 0 } else { self.rewinds };
            self.throttle.handle_answer(&answer, is_done);
            self.is_leave_wanted |= answer.wants_leave;
            self.memory.release_if_done(batch, self.options.batch_bytes_max);
        }
        self.awaiting.pop_front();
        self.silent.handle_answer();
        self.drop_settled();
        if wants_retry {
            self.phase = Phase::Holding;
        } else if self.phase == Phase::Probing && !is_done {
            // The request had only a part of the batch.
            self.next = number;
        } else if self.phase == Phase::Probing && self.throttle.messages_max().is_none() {
            self.phase = Phase::Sending;
        }
        Ok(match self.phase {
            Phase::Holding if self.awaiting.is_empty() && self.is_leave_wanted => Next::Leave,
            Phase::Holding if self.awaiting.is_empty() && self.back_pressure().is_some() => Next::Throttled,
            Phase::Holding if self.awaiting.is_empty() => Next::Wait,
            Phase::Draining if self.awaiting.is_empty() => Next::Drained,
            Phase::Holding | Phase::Draining | Phase::Disconnected | Phase::Sending | Phase::Probing => Next::Continue,
        })
    }

    /// The rejection that names the group, while a full backlog slows this window.
    pub(crate) fn back_pressure(&self) -> Option<&PushError> {
        self.throttle.rejection()
    }

    /// Applies the application's choice after [`Next::Throttled`].
    pub(crate) fn handle_backlog_full(&mut self, choice: OnBacklogFull) {
        let Some(rejection) = self.back_pressure().cloned() else { return };
        match choice {
            OnBacklogFull::Wait => {}
            OnBacklogFull::WaitForever => self.throttle.be_patient(),
            OnBacklogFull::FailAll => self.give_up_all(&rejection.to_string()),
            OnBacklogFull::FailOne => {
                // Fail only a message that was sent alone. Among several, others may be rejected for following it.
                self.throttle.narrow();
                let is_full = |batch: &Batch| batch.refusal.as_ref().is_some_and(PushError::is_backlog_full);
                let oldest = self.queue.front_mut().filter(|batch| batch.part_messages() == 1 && is_full(batch));
                let Some(batch) = oldest else { return };
                give_up_part(batch, rejection, &mut self.summary);
                self.memory.release_if_done(batch, self.options.batch_bytes_max);
                self.drop_settled();
            }
        }
    }

    /// Fails batches that are past the delivery timeout, with `reason` as the error text. Returns true when one of them
    /// is still unanswered on the current stream. The caller must then close the stream.
    pub(crate) fn handle_timeout(&mut self, now: Instant, reason: &str) -> bool {
        if self.held_from.is_some_and(|held| self.front >= held) {
            // All messages wait for another lane, which measures its own progress.
            self.throttle.be_patient();
        }
        // A throttled window first waits for the answer to its request, or the outcome would be unknown.
        let expects_rejection = self.back_pressure().is_some() && self.is_awaiting();
        if self.throttle.is_patient(now, self.options.delivery_timeout) || expects_rejection {
            return false;
        }
        if self.open.as_ref().is_some_and(|open| open.deadline <= now) {
            self.close_open();
        }
        // A held batch must not fail with an older one. Its vbuckets would seem free to move, and overtake the other lane.
        let held_from = self.held_from.unwrap_or(u64::MAX);
        self.give_up_while(|number, batch| number < held_from && batch.deadline <= now, reason)
    }

    /// Fails all unsettled messages. The broker may still store the messages of unanswered requests.
    pub(crate) fn give_up_all(&mut self, reason: &str) {
        self.close_open();
        self.give_up_while(|_, _| true, reason);
    }

    /// Fails batches from the oldest on, as long as `is_due` returns true. Returns whether one of the failed batches is
    /// still unanswered on the current stream.
    fn give_up_while(&mut self, is_due: impl Fn(u64, &Batch) -> bool, reason: &str) -> bool {
        let mut is_owed = false;
        for (number, batch) in (self.front..).zip(&mut self.queue).take_while(|(number, batch)| is_due(*number, batch))
        {
            if batch.is_done() {
                continue;
            }
            let is_unanswered = self.awaiting.contains(&number);
            is_owed |= is_unanswered;
            if let Some(rejection) = self.throttle.rejection() {
                batch.refusal = Some(rejection.clone());
            }
            give_up(batch, is_unanswered, reason, &mut self.summary);
            self.memory.release_if_done(batch, self.options.batch_bytes_max);
        }
        self.drop_settled();
        is_owed
    }

    /// Handles a permanent error with which the node has ended the stream. Fails the messages of the oldest unanswered
    /// request, because the error concerns that request.
    pub(crate) fn handle_refusal(&mut self, error: &CallError) {
        let Some(at) = self.awaiting.front().and_then(|number| self.place(*number)) else { return };
        if let Some(batch) = self.queue.get_mut(at) {
            // Report `UNAUTHENTICATED` as a rejection: the node authenticates the client before it reads any request,
            // so this attempt stored nothing. After any other error, the node may have stored the batch, so the outcome
            // is unknown.
            let is_unread = error.code() == ErrorCode::Unauthenticated;
            if let CallError::Refused { code, message, .. } = error
                && is_unread
            {
                let reason = message.as_str().into();
                batch.refusal = Some(PushError::Rejected { code: *code, reason, retry: false });
            }
            give_up(batch, !is_unread, &error.to_string(), &mut self.summary);
            self.memory.release_if_done(batch, self.options.batch_bytes_max);
        }
        self.drop_settled();
    }

    /// The tokens of the unsettled messages in the oldest batch. A token is the hash that selects a message's vbucket.
    /// The router uses the tokens to find the leaders of these messages.
    pub(crate) fn oldest_tokens(&self) -> Vec<Token> {
        self.queue.front().map(Batch::unsettled_tokens).unwrap_or_default()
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

    fn is_open_due(&self) -> bool {
        self.open.is_some() && (self.is_urgent || self.silent.prompt_requests() < self.unanswered_requests_max)
    }

    fn close_open(&mut self) {
        self.queue.extend(self.open.take());
        self.is_urgent = false;
    }

    fn rewind(&mut self) {
        self.rewinds = self.rewinds.saturating_add(1);
        self.is_leave_wanted = false;
        self.epoch.must_raise = true;
        self.next = self.front;
        self.skip_settled();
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

impl EpochState {
    /// Returns the epoch for the next request. First raises the epoch if that request needs a higher one.
    fn for_next_request(&mut self, numbering: &mut Numbering) -> ProducerEpoch {
        if std::mem::take(&mut self.must_raise) {
            self.latest = numbering.raise_epoch();
        }
        self.latest
    }
}

impl Memory {
    /// If every message of `batch` has an outcome, keeps the batch's buffer for reuse and counts its bytes as released.
    fn release_if_done(&mut self, batch: &mut Batch, batch_bytes_max: usize) {
        self.released += batch.release_if_done(&mut self.spare, batch_bytes_max);
    }
}

#[cfg(test)]
#[path = "window_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "window_model_tests.rs"]
mod model_tests;

//! Handles the events of a window's stream: its start and end, the node's answers, and retries.

use broky_proto::v1::PushResponse;

use super::{Phase, Window};
use crate::producer::answer::{Violation, apply, check_coverage};

/// The next step of the stream's background task, after an answer of the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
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

impl Window {
    /// Handles a new stream: the window starts to send.
    pub(crate) fn handle_connect(&mut self) {
        self.phase = Phase::Sending;
        self.round_trip = None;
    }

    /// Handles a broken stream. The nodes may have stored the unanswered batches. The window resends them on the next
    /// stream.
    pub fn handle_disconnect(&mut self) {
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
    pub fn handle_retry(&mut self) {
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
    pub fn handle_drain(&mut self) -> bool {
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
    pub fn handle_response(&mut self, response: PushResponse) -> Result<Next, Violation> {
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

    fn rewind(&mut self) {
        self.rewinds = self.rewinds.saturating_add(1);
        self.is_leave_wanted = false;
        self.epoch.must_raise = true;
        self.next = self.front;
        self.skip_settled();
    }
}

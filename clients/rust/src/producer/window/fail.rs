//! Fails the messages that a window no longer retries: after the delivery timeout, at a full backlog, or after a
//! permanent error of the stream.

use broky_proto::v1::ErrorCode;
use tokio::time::Instant;

use super::Window;
use crate::producer::answer::{give_up, give_up_part};
use crate::producer::batch::Batch;
use crate::producer::error::PushError;
use crate::producer::throttle::OnBacklogFull;
use crate::transport::CallError;

/// After more rewinds without a settled batch, the progress of a request does not count. Or slow retries would never end.
const PATIENT_REWINDS_MAX: u32 = 4;

impl Window {
    /// Records that the oldest request is arriving at the node, or advances in its queue. That restarts the delivery
    /// timeout, unless the request keeps failing.
    pub(crate) fn note_progress(&mut self) {
        if self.is_awaiting() && self.rewinds <= PATIENT_REWINDS_MAX && self.back_pressure().is_none() {
            self.throttle.be_patient();
        }
    }

    /// The rejection that names the group, while a full backlog slows this window.
    pub(crate) fn back_pressure(&self) -> Option<&PushError> {
        self.throttle.rejection()
    }

    /// Applies the application's choice after [`super::Next::Throttled`].
    pub fn handle_backlog_full(&mut self, choice: OnBacklogFull) {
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
    pub fn handle_timeout(&mut self, now: Instant, reason: &str) -> bool {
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
}

//! Slows a lane to the speed of a consumer group whose backlog is full. This module does no I/O.
//!
//! A node admits a few messages whenever the group has settled some, and rejects the others with `BACKLOG_FULL`. That
//! can last for hours, and is no failure of the node. So a *throttled* lane differs from one that retries after a fault:
//!
//! - It sends one request at a time, with only the first unsettled messages of its oldest batch. Their number halves
//!   after a rejection and doubles after a success, so the lane resends about as many messages as the node admits.
//! - Each committed message restarts the delivery timeout of all messages that wait behind it.

use std::time::Duration;

use tokio::time::Instant;

use super::answer::Answer;
use super::error::PushError;

/// The number of messages in the first request after the first rejection.
const MESSAGES_FIRST: u32 = 64;
/// After this many requests in a row without a rejection, the lane sends all its batches at once again.
const CALM_REQUESTS: u32 = 32;

/// The reaction of a producer when a node rejects a message because the backlog of a group is full.
///
/// While a message waits, the producer's later messages wait too, even those with other keys. So give traffic that must
/// not wait a producer of its own.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub enum OnBacklogFull {
    /// The producer retries, and so slows to the group's speed. Its messages fail with the rejection only when the node
    /// admits none for the whole delivery timeout.
    #[default]
    Wait,
    /// The producer retries for as long as the node answers.
    WaitForever,
    /// The message fails at once, and so do the messages that wait behind it.
    FailAll,
    /// The message fails at once. The producer continues with the next one, which may be stored.
    FailOne,
}

/// Whether and how strongly a full backlog slows a lane.
#[derive(Default, Debug)]
pub(super) struct Throttle {
    /// The largest number of messages in the next request. `None` while the lane is not throttled.
    messages_max: Option<u32>,
    /// The latest `BACKLOG_FULL`. `None` after a rejection for another cause, or a broken stream.
    rejection: Option<PushError>,
    /// The number of requests since the latest rejection.
    calm_requests: u32,
    /// Whether the next timeout check restarts the delivery timeout.
    is_patience_due: bool,
    /// No message times out before this time.
    patient_until: Option<Instant>,
}

impl Throttle {
    pub(super) fn messages_max(&self) -> Option<u32> {
        self.messages_max
    }

    /// The rejection that names the group, while the lane waits for nothing but that group.
    pub(super) fn rejection(&self) -> Option<&PushError> {
        self.rejection.as_ref()
    }

    /// Handles the answer to a request. `is_batch_done` says whether the request's batch is now settled.
    pub(super) fn handle_answer(&mut self, answer: &Answer, is_batch_done: bool) {
        if let Some(rejection) = &answer.backlog_full {
            self.messages_max = Some(self.messages_max.map_or(MESSAGES_FIRST, |max| (max / 2).max(1)));
            self.rejection = Some(rejection.clone());
        }
        if answer.has_fault {
            self.rejection = None;
        }
        self.is_patience_due |= answer.has_progress && (self.messages_max.is_some() || !answer.wants_retry);
        let Some(messages_max) = &mut self.messages_max else { return };
        if answer.wants_retry {
            self.calm_requests = 0;
            return;
        }
        *messages_max = messages_max.saturating_mul(2).min(1 << 16);
        self.calm_requests += 1;
        if self.calm_requests >= CALM_REQUESTS && is_batch_done {
            self.end();
        }
    }

    pub(super) fn handle_disconnect(&mut self) {
        self.rejection = None;
    }

    /// Makes the next request contain a single message.
    pub(super) fn narrow(&mut self) {
        self.messages_max = self.messages_max.map(|_| 1);
    }

    /// Restarts the delivery timeout of all messages at the next timeout check.
    pub(super) fn be_patient(&mut self) {
        self.is_patience_due = true;
    }

    /// Whether no message may time out now.
    pub(super) fn is_patient(&mut self, now: Instant, delivery_timeout: Duration) -> bool {
        if std::mem::take(&mut self.is_patience_due) {
            self.patient_until = Some(now + delivery_timeout);
        }
        self.patient_until.is_some_and(|until| now < until)
    }

    /// Returns the lane to full speed.
    pub(super) fn end(&mut self) {
        (self.messages_max, self.rejection, self.calm_requests) = (None, None, 0);
    }
}

//! Bounds the requests that have arrived only in part.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use tokio::time::Sleep;

use super::Session;
use crate::memory::account::{Charge, Purpose};
use crate::worker::Worker;

/// Time that a client has to complete a message, or to send another [`PROGRESS_BYTES`] of it.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A client that sends less would hold the node's memory almost for free: 64 KiB.
const PROGRESS_BYTES: usize = 64 << 10;

/// The partly received request of one call. Its bytes count towards a limit that all calls of the node share.
pub(crate) struct Arrival {
    worker: Arc<Worker>,
    /// The buffered bytes.
    charge: Charge,
    /// Expires when a message has been incomplete for too long. `None` while no message is incomplete.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Session {
    /// Starts to account for the bytes that a gateway buffers while it waits for the rest of a request.
    pub(crate) fn arrival(&self) -> Arrival {
        Arrival { worker: self.worker.clone(), charge: Charge::default(), deadline: None }
    }
}

impl Arrival {
    /// Records that a request is complete. The time limit of the next request starts anew.
    pub(crate) fn note_complete(&mut self) {
        self.deadline = None;
    }

    /// Records how many bytes the gateway buffers now.
    ///
    /// # Errors
    /// `Overloaded` when all connections together buffer too much. The gateway must end the call.
    #[inline]
    pub(crate) fn note_buffered(&mut self, now: usize) -> Result<(), Refusal> {
        if now == self.charge.bytes() { Ok(()) } else { self.resize(now) }
    }

    fn resize(&mut self, now: usize) -> Result<(), Refusal> {
        let account = &self.worker.clients.account;
        let before = self.charge.bytes();
        if now / PROGRESS_BYTES > before / PROGRESS_BYTES {
            self.deadline = None;
        }
        match before {
            0 => self.charge = account.force(Purpose::Arriving, now),
            _ => self.charge.resize(now),
        }
        if now > before { account.check(Purpose::Arriving, now) } else { Ok(()) }
    }

    /// Ready when a message has been incomplete for too long. Poll this while the client sends nothing.
    #[inline]
    pub(crate) fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<Refusal> {
        if self.charge.bytes() == 0 {
            self.deadline = None;
            return Poll::Pending;
        }
        self.poll_deadline(cx)
    }

    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Refusal> {
        ready!(self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT))).as_mut().poll(cx));
        let reason = format!(
            "a message was not completed within {} s, and less than {PROGRESS_BYTES} bytes of it arrived",
            MESSAGE_TIMEOUT.as_secs()
        );
        Poll::Ready(Refusal::new(ErrorCode::TimedOut, reason))
    }
}

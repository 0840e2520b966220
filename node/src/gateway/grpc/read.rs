//! Reading the messages of a request body.

use std::future::Future as _;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame::{Deframer, FrameError};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use http::{HeaderValue, Request};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio::time::Sleep;

use super::status::{encoding, framing};
use crate::worker::Worker;

/// Time that a client has to complete a message after its first byte.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the gRPC messages of a request body. The bytes of a partly received message count towards a limit that all
/// calls of the worker share.
pub(crate) struct Messages {
    worker: Rc<Worker>,
    body: Incoming,
    deframer: Deframer,
    /// The error code for a message that is too long.
    too_large: ErrorCode,
    /// The call's `grpc-encoding` header, which names its compression.
    encoding: Option<HeaderValue>,
    /// Number of buffered bytes of a partly received message. The worker's total, `Clients::incomplete`, includes this
    /// number.
    buffered: usize,
    /// Expires when a message has been incomplete for too long. `None` while no message is incomplete.
    deadline: Option<Pin<Box<Sleep>>>,
    is_ended: bool,
}

impl Messages {
    /// Reads the messages of a request, each of at most `message_bytes_max` bytes. A longer message ends the call with
    /// the error code `too_large`.
    pub(crate) fn new(
        worker: Rc<Worker>,
        request: Request<Incoming>,
        message_bytes_max: usize,
        too_large: ErrorCode,
    ) -> Self {
        let deframer = Deframer::new(message_bytes_max);
        let encoding = encoding(request.headers());
        let body = request.into_body();
        Self { worker, body, deframer, too_large, encoding, buffered: 0, deadline: None, is_ended: false }
    }

    /// The next message. `None` after the last message of the client.
    pub(crate) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        loop {
            match self.deframer.next_message() {
                Ok(Some(message)) => {
                    self.deadline = None;
                    self.note_buffered()?;
                    return Poll::Ready(Some(Ok(message)));
                }
                Ok(None) => self.note_buffered()?,
                Err(error) => return Poll::Ready(Some(Err(self.refusal(error)))),
            }
            if self.is_ended {
                let end = self.deframer.finish().err().map(|error| Err(self.refusal(error)));
                return Poll::Ready(end);
            }
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => {
                    if let Ok(data) = frame.into_data() {
                        self.deframer.push(data);
                    }
                }
                // Treat a broken connection like the end of the body, because an error could not reach the client any
                // more.
                Poll::Ready(Some(Err(_)) | None) => self.is_ended = true,
                Poll::Pending => {
                    ready!(self.poll_deadline(cx));
                    let reason = format!("a message was not completed within {} s", MESSAGE_TIMEOUT.as_secs());
                    return Poll::Ready(Some(Err(Refusal::new(ErrorCode::TimedOut, reason))));
                }
            }
        }
    }

    fn refusal(&self, error: FrameError) -> Refusal {
        framing(error, self.too_large, self.encoding.as_ref())
    }

    /// Ready when a message has been incomplete for too long.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.buffered == 0 {
            self.deadline = None;
            return Poll::Pending;
        }
        self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT))).as_mut().poll(cx)
    }

    /// Updates the worker's count of buffered bytes. Rejects the call when all connections together buffer too much.
    fn note_buffered(&mut self) -> Result<(), Refusal> {
        let now = self.deframer.buffered();
        if now == self.buffered {
            return Ok(());
        }
        let grows = now > self.buffered;
        let fits = self.worker.clients.incomplete.resize(self.buffered, now);
        self.buffered = now;
        if grows && !fits {
            return Err(Refusal::new(ErrorCode::Overloaded, "too many messages are arriving at once"));
        }
        Ok(())
    }
}

impl Drop for Messages {
    fn drop(&mut self) {
        self.worker.clients.incomplete.resize(self.buffered, 0);
    }
}

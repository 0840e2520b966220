//! Reading the messages of a request body.

use std::pin::Pin;
use std::task::{Context, Poll};

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame::{Deframer, FrameError};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use futures_util::Stream;
use http::{HeaderValue, Request};
use http_body::Body as _;

use super::status::{encoding, framing};
use crate::worker::{Arrival, Session};

/// A call keeps the buffer of a message for its next one only up to this size. No account counts that buffer.
const REUSED_BYTES_MAX: usize = 192 << 10;

/// Reads the gRPC messages of a request body.
pub(super) struct Messages {
    arrival: Arrival,
    body: Received,
    deframer: Deframer,
    /// The error code for a message that is too long.
    too_large: ErrorCode,
    /// The call's `grpc-encoding` header, which names its compression.
    encoding: Option<HeaderValue>,
    is_ended: bool,
}

impl Messages {
    /// Reads the messages of a request, each of at most `message_bytes_max` bytes. A longer message ends the call with
    /// the error code `too_large`.
    pub(super) fn new(
        session: &Session,
        request: Request<Received>,
        message_bytes_max: usize,
        too_large: ErrorCode,
    ) -> Self {
        let deframer = Deframer::new(message_bytes_max);
        let encoding = encoding(request.headers());
        let body = request.into_body();
        Self { arrival: session.arrival(), body, deframer, too_large, encoding, is_ended: false }
    }

    /// The next message. `None` after the last message of the client.
    #[inline]
    pub(super) fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if self.body.is_quiet(cx) && self.deframer.buffered() == 0 { Poll::Pending } else { self.read(cx) }
    }

    #[inline(never)]
    fn read(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        loop {
            match self.deframer.next_message() {
                Ok(Some(message)) => {
                    if message.len() > REUSED_BYTES_MAX {
                        self.deframer.release();
                    }
                    self.arrival.note_complete();
                    self.arrival.note_buffered(self.deframer.buffered())?;
                    return Poll::Ready(Some(Ok(message)));
                }
                Ok(None) => self.arrival.note_buffered(self.deframer.buffered())?,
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
                Poll::Pending => return self.arrival.poll_timeout(cx).map(|refusal| Some(Err(refusal))),
            }
        }
    }

    fn refusal(&self, error: FrameError) -> Refusal {
        framing(error, self.too_large, self.encoding.as_ref())
    }
}

impl Stream for Messages {
    type Item = Result<Bytes, Refusal>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_message(cx)
    }
}

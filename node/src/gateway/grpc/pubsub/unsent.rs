//! Charges the encoded batches of a subscription to the memory of connections.
//!
//! The deliveries of `Broker` share the blocks of the log, but a batch is a copy. A reader that stalls holds its last batches
//! in the send buffer, and tonic keeps a buffer of the size of the largest one.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use broky_proto::error::Refusal;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use tonic::Status;

use super::{SmallFrames, StandardBody, bound_message, status_of};
use crate::client_memory::Charge;
use crate::worker::Session;

/// A stream always has one such charge. So a reader of small batches continues while stalled readers fill the memory.
const STEP_BYTES: usize = 16 << 10;

/// The response body of a subscription. It ends with `UNAVAILABLE` when a batch does not fit.
pub(super) struct Unsent {
    session: Session,
    body: StandardBody,
    small: SmallFrames,
    held_bytes: Arc<AtomicUsize>,
    largest_bytes: usize,
    charges: Vec<Charge>,
}

/// A frame that counts towards `held_bytes` until the transport drops it.
struct Held {
    frame: Bytes,
    held_bytes: Arc<AtomicUsize>,
}

impl Unsent {
    pub(super) fn new(session: Session, body: StandardBody, small: SmallFrames) -> Self {
        Self { session, body, small, held_bytes: Arc::default(), largest_bytes: 0, charges: Vec::new() }
    }

    fn hold(&mut self, frame: Bytes) -> Result<Bytes, Refusal> {
        self.largest_bytes = self.largest_bytes.max(frame.len());
        let earlier_bytes = self.held_bytes.fetch_add(frame.len(), Relaxed);
        let held = Held { frame, held_bytes: self.held_bytes.clone() };
        let steps = (earlier_bytes + self.largest_bytes).div_ceil(STEP_BYTES);
        self.charges.truncate(steps);
        while self.charges.len() < steps {
            self.charges.push(self.session.charge_reader(STEP_BYTES)?);
        }
        Ok(Bytes::from_owner(held))
    }

    fn end(&mut self, refusal: &Refusal) -> Result<Frame<Bytes>, Status> {
        self.body = StandardBody::empty();
        let mut trailers = HeaderMap::new();
        status_of(refusal).add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

impl Body for Unsent {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(frame) = ready!(Pin::new(&mut this.body).poll_frame(cx)?) else { return Poll::Ready(None) };
        Poll::Ready(Some(match frame.into_data() {
            Ok(data) => this.hold(this.small.fill_up(data)).map(Frame::data).or_else(|refusal| this.end(&refusal)),
            Err(mut frame) => {
                frame.trailers_mut().into_iter().for_each(bound_message);
                Ok(frame)
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.held_bytes.fetch_sub(self.frame.len(), Relaxed);
    }
}

//! The response body of a subscription.
//!
//! The deliveries of `Broker` share the blocks of the log, but a batch is a copy. Each gets a buffer of its own. tonic's encoder
//! would keep the memory of the largest batch for the life of the stream.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use broky_proto::error::Refusal;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use tonic::Status;

use super::{Batches, SmallFrames, bound_message, status_of};
use crate::memory::account::Purpose;
use crate::worker::Session;

/// The response body of a subscription. It ends with `UNAVAILABLE` when a batch does not fit.
pub(super) struct Unsent {
    session: Session,
    /// `None` after the end.
    batches: Option<Batches>,
    small: SmallFrames,
}

impl Unsent {
    pub(super) fn new(session: Session, batches: Batches, small: SmallFrames) -> Self {
        Self { session, batches: Some(batches), small }
    }

    fn admit(&self, batch: Bytes) -> Result<Bytes, Refusal> {
        self.session.account().check(Purpose::Answer, batch.len())?;
        Ok(self.small.fill_up(batch))
    }

    fn end(&mut self, refusal: &Refusal) -> Result<Frame<Bytes>, Status> {
        self.batches = None;
        let mut trailers = HeaderMap::new();
        status_of(refusal).add_header(&mut trailers)?;
        bound_message(&mut trailers);
        Ok(Frame::trailers(trailers))
    }
}

impl Body for Unsent {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(batches) = &mut this.batches else { return Poll::Ready(None) };
        let encoded = ready!(batches.poll_batch(cx)).and_then(|batch| this.admit(batch));
        Poll::Ready(Some(encoded.map(Frame::data).or_else(|refusal| this.end(&refusal))))
    }
}

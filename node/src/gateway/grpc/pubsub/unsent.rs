//! Charges the batches of a subscription to the memory of connections until they are sent.
//!
//! The deliveries of `Broker` share the blocks of the log, but a batch is a copy. Each gets a buffer of its own. tonic's encoder
//! would keep the memory of the largest batch for the life of the stream.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use broky_proto::error::Refusal;
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};
use tonic::Status;

use super::{Batches, SmallFrames, bound_message, status_of};
use crate::memory::clients::Charge;
use crate::worker::Session;

/// One unsent batch of this size needs no charge. So a reader of small batches continues while stalled readers fill the memory.
const FREE_BYTES: usize = 16 << 10;

/// The response body of a subscription. It ends with `UNAVAILABLE` when a batch does not fit.
pub(super) struct Unsent {
    session: Session,
    /// `None` after the end.
    batches: Option<Batches>,
    small: SmallFrames,
    /// Each unsent batch has a clone.
    holders: Arc<()>,
}

/// A batch that the transport has not dropped.
struct Held {
    frame: Bytes,
    _charge: Option<Charge>,
    _holder: Arc<()>,
}

impl Unsent {
    pub(super) fn new(session: Session, batches: Batches, small: SmallFrames) -> Self {
        Self { session, batches: Some(batches), small, holders: Arc::default() }
    }

    fn hold(&self, batch: Bytes) -> Result<Bytes, Refusal> {
        let frame = self.small.fill_up(batch);
        let is_free = frame.len() <= FREE_BYTES && Arc::strong_count(&self.holders) == 1;
        let charge = if is_free { None } else { Some(self.session.charge_reader(frame.len())?) };
        Ok(Bytes::from_owner(Held { frame, _charge: charge, _holder: self.holders.clone() }))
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
        let encoded = ready!(batches.poll_batch(cx)).and_then(|batch| this.hold(batch));
        Poll::Ready(Some(encoded.map(Frame::data).or_else(|refusal| this.end(&refusal))))
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

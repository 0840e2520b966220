//! Reads the body of a request, within the session's bounds for partly received requests.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use broky_proto::error::Refusal;
use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use http::{HeaderMap, header};
use http_body::Body as _;
use hyper::body::Incoming;

use super::answer::Failure;
use crate::worker::Session;

/// Rejects a compressed body, which subscribers could not tell from the original.
pub(super) fn check_encoding(headers: &HeaderMap) -> Result<(), Failure> {
    match headers.get(header::CONTENT_ENCODING).filter(|encoding| *encoding != "identity") {
        Some(encoding) => Err(Failure::malformed(format!("the node does not decode Content-Encoding {encoding:?}"))),
        None => Ok(()),
    }
}

/// Reads a whole body. `too_large` is the error code for a body over the limit.
pub(super) async fn read_body(session: &Session, mut body: Incoming, too_large: ErrorCode) -> Result<Bytes, Refusal> {
    let (mut arrival, mut bytes) = (session.arrival(), Vec::new());
    let check = |length: u64| match length > BATCH_BYTES_MAX as u64 {
        true => Err(Refusal::new(too_large, format!("the body has more than {BATCH_BYTES_MAX} bytes"))),
        false => Ok(()),
    };
    check(body.size_hint().lower())?;
    loop {
        // The head counts as one byte, so that the time limit also applies to a body that never begins.
        arrival.note_buffered(bytes.len() + 1)?;
        let next = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(Ok(frame)),
            Poll::Pending => arrival.poll_timeout(cx).map(Err),
        });
        let Some(frame) = next.await? else { return Ok(bytes.into()) };
        let frame = frame.map_err(|error| Refusal::new(ErrorCode::Malformed, format!("incomplete body: {error}")))?;
        if let Some(data) = frame.data_ref() {
            check((bytes.len() + data.len()) as u64)?;
            bytes.extend_from_slice(data);
        }
    }
}

//! Reads the body of a request, within the session's bounds for partly received requests.

use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, Version, header};
use http_body::Body as _;
use http_body_util::Either;
use tokio::sync::oneshot;

use super::answer::Failure;
use crate::memory::account::Purpose;
use crate::worker::Session;

/// How long the node discards the rest of a body before it rejects the request.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);

/// A body that arrives over HTTP/1 or over HTTP/2.
pub(in crate::gateway) type Incoming = Either<hyper::body::Incoming, Received>;

/// The body of a request. When a route drops it before its end, the rest goes to an [`Unread`].
pub(super) struct RequestBody {
    rest: Option<(Incoming, oneshot::Sender<Incoming>)>,
    /// The header `content-length`, or 0.
    announced_bytes: u64,
}

/// The part of a body that no route has read.
pub(super) struct Unread(oneshot::Receiver<Incoming>);

impl RequestBody {
    pub(super) fn new(headers: &HeaderMap, body: Incoming) -> (Self, Unread) {
        let (sender, receiver) = oneshot::channel();
        let length = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let rest = (!body.is_end_stream()).then_some((body, sender));
        (Self { rest, announced_bytes: length.unwrap_or(0) }, Unread(receiver))
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some((body, sender)) = self.rest.take() {
            // Without a receiver, the request has ended.
            drop(sender.send(body));
        }
    }
}

impl Unread {
    /// Reads to the end of the body, or until the time limit.
    pub(super) async fn discard(mut self) {
        let Ok(mut body) = self.0.try_recv() else { return };
        let discard = async { while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {} };
        // After the time limit, a reset of the stream stops the client.
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, discard).await;
    }
}

/// Applies the rules for a head that hyper leaves to its caller (RFC 9112, sections 3.2 and 6.1).
pub(super) fn check_head(head: &Parts) -> Result<(), Failure> {
    let mut hosts = head.headers.get_all(header::HOST).iter().map(|host| host.as_bytes());
    let is_host = |host: &[u8]| Authority::try_from(host).is_ok() && !host.contains(&b'@');
    if !hosts.next().map_or(head.version != Version::HTTP_11, is_host) || hosts.next().is_some() {
        return Err(Failure::malformed("the request needs one valid header Host"));
    }
    let mut codings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    if codings.next().is_some_and(|it| !it.as_bytes().eq_ignore_ascii_case(b"chunked")) || codings.next().is_some() {
        return Err(Failure::new(ErrorCode::Unimplemented, "the only Transfer-Encoding is chunked"));
    }
    Ok(())
}

/// Rejects a compressed body, which subscribers could not tell from the original.
pub(super) fn check_encoding(headers: &HeaderMap) -> Result<(), Failure> {
    match headers.get_all(header::CONTENT_ENCODING).iter().find(|it| !it.as_bytes().eq_ignore_ascii_case(b"identity")) {
        Some(encoding) => Err(Failure::malformed(format!("the node does not decode Content-Encoding {encoding:?}"))),
        None => Ok(()),
    }
}

/// Reads a whole body, which counts until it is dropped. `too_large` is the error code for a body over the limit.
pub(super) async fn read_body(
    session: &Session,
    mut whole: RequestBody,
    too_large: ErrorCode,
) -> Result<Bytes, Refusal> {
    let Some((body, _)) = &mut whole.rest else { return Ok(Bytes::new()) };
    let (mut arrival, mut bytes) = (session.arrival(), Vec::new());
    let check = |length: u64| match length > BATCH_BYTES_MAX as u64 {
        true => Err(Refusal::new(too_large, format!("the body has more than {BATCH_BYTES_MAX} bytes"))),
        false => Ok(()),
    };
    check(whole.announced_bytes)?;
    loop {
        // The head counts as one byte, so that the time limit also applies to a body that never begins.
        arrival.note_buffered(bytes.len() + 1)?;
        let next = poll_fn(|cx| match Pin::new(&mut *body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(Ok(frame)),
            Poll::Pending => arrival.poll_timeout(cx).map(Err),
        });
        let Some(frame) = next.await? else {
            whole.rest = None;
            return Ok(session.account().force(Purpose::Request, bytes.len()).attach(bytes.into()));
        };
        let frame = frame.map_err(|error| incomplete(&*error))?;
        if let Some(data) = frame.data_ref() {
            check((bytes.len() + data.len()) as u64)?;
            bytes.extend_from_slice(data);
        }
    }
}

/// The refusal for a body that has broken off. When the node has stopped reading for lack of memory, the client must retry.
fn incomplete(error: &(dyn Error + 'static)) -> Refusal {
    let causes = std::iter::successors(Some(error), |cause| (*cause).source());
    let mut failed_reads = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    match failed_reads.find(|cause| cause.kind() == io::ErrorKind::OutOfMemory) {
        Some(cause) => Refusal::new(ErrorCode::Overloaded, cause.to_string()),
        None => Refusal::new(ErrorCode::Malformed, format!("incomplete body: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("error reading a body")]
    struct BodyError(#[source] io::Error);

    #[test]
    fn body_that_the_node_has_stopped_reading_is_not_malformed() {
        let code = |kind: io::ErrorKind| incomplete(&BodyError(kind.into())).code;
        assert_eq!(code(io::ErrorKind::OutOfMemory), ErrorCode::Overloaded);
        assert_eq!(code(io::ErrorKind::UnexpectedEof), ErrorCode::Malformed);
    }
}

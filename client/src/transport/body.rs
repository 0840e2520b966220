//! Request bodies: gRPC messages that already begin with their gRPC prefix (a flag and the length).

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame};

/// A stream of requests. The connection polls this value when the HTTP/2 stream can take another request.
pub(crate) trait Outgoing: Send + 'static {
    /// The next request, with its gRPC prefix. `None` ends the request stream.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;
}

/// The request body of a gRPC call.
pub(crate) enum RequestBody {
    /// One request, with its gRPC prefix.
    Once(Bytes),
    /// A stream of requests, each with its gRPC prefix.
    Stream(Box<dyn Outgoing>),
}

/// A stream of requests as an HTTP body.
pub(super) struct Requests(pub(super) Box<dyn Outgoing>);

impl Body for Requests {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.get_mut().0.poll_next(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

//! Request bodies: gRPC messages that already begin with their gRPC prefix (a flag and the length).

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame};

use super::sending::Sending;

/// A stream of requests. The connection polls this value when the HTTP/2 stream can take another request.
pub(crate) trait Outgoing: Send + 'static {
    /// The next request, with its gRPC prefix. `None` ends the request stream.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>>;

    /// Gets a handle on the task that polls this value, before the first poll.
    fn attach(&mut self, _: Sending) {}
}

/// The request body of a gRPC call.
pub(crate) enum RequestBody {
    /// One request, with its gRPC prefix.
    Once(Bytes),
    /// A stream of requests, each with its gRPC prefix.
    Stream(Box<dyn Outgoing>),
}

/// The requests of a call as an HTTP body. `None` after a single request.
pub(super) struct Requests(Option<RequestBody>);

impl Requests {
    pub(super) fn of(body: RequestBody) -> Self {
        Self(Some(body))
    }
}

impl Body for Requests {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let body = &mut self.get_mut().0;
        let next = match body {
            Some(RequestBody::Stream(requests)) => ready!(requests.poll_next(cx)),
            Some(RequestBody::Once(request)) => {
                let request = std::mem::take(request);
                *body = None;
                Some(request)
            }
            None => None,
        };
        Poll::Ready(next.map(|chunk| Ok(Frame::data(chunk))))
    }
}

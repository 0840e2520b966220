//! The response body of all client calls.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame};

use super::consume::Consume;
use super::early::Awaited;
use super::heartbeats::Heartbeats;
use super::push::PushStream;
use super::standard::StandardBody;
use super::status::{ok_trailers, refusal_trailers};
use super::subscribe::Subscribe;
use super::topology::Topology;
use crate::gateway::http::HttpBody;

/// The response body of a client's call.
///
/// Each streaming variant has a method `poll_next`, which returns gRPC messages with their length prefixes. When that
/// method returns an error or `None`, the body drops the stream and ends the call with trailers.
pub(crate) enum ServerBody {
    /// No body: the headers hold the whole answer, or the call has ended.
    Empty,
    /// One message and trailers.
    Unary(Option<Bytes>, Option<HeaderMap>),
    PushStream(Box<PushStream>),
    Subscribe(Box<Subscribe>),
    Consume(Box<Consume>),
    Topology(Box<Topology>),
    Heartbeats(Box<Heartbeats>),
    /// The body of a call that tonic serves.
    Standard(StandardBody),
    /// The answer to a request of the HTTP API.
    Http(HttpBody),
    Awaited(Awaited),
}

impl Body for ServerBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let body = self.get_mut();
        let next = ready!(match body {
            Self::Empty => return Poll::Ready(None),
            Self::Unary(message, trailers) => {
                let next = message.take().map(Frame::data).or_else(|| trailers.take().map(Frame::trailers));
                return Poll::Ready(next.map(Ok));
            }
            Self::Standard(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Http(body) => return Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Awaited(awaited) => {
                *body = ready!(awaited.poll_body(cx));
                return Pin::new(body).poll_frame(cx);
            }
            Self::PushStream(stream) => stream.poll_next(cx),
            Self::Subscribe(stream) => stream.poll_next(cx),
            Self::Consume(stream) => stream.poll_next(cx),
            Self::Topology(stream) => stream.poll_next(cx),
            Self::Heartbeats(stream) => stream.poll_next(cx),
        });
        let trailers = match next {
            Some(Ok(messages)) => return Poll::Ready(Some(Ok(Frame::data(messages)))),
            Some(Err(refusal)) => refusal_trailers(&refusal),
            None => ok_trailers(),
        };
        *body = Self::Empty;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Unary(message, trailers) => message.is_none() && trailers.is_none(),
            Self::PushStream(_)
            | Self::Subscribe(_)
            | Self::Consume(_)
            | Self::Topology(_)
            | Self::Heartbeats(_)
            | Self::Awaited(_) => false,
            Self::Standard(body) => body.is_end_stream(),
            Self::Http(body) => body.is_end_stream(),
        }
    }
}

//! Ends a call at the deadline that its header `grpc-timeout` sets.
//!
//! The call ends with the status `DEADLINE_EXCEEDED`, and without `broky-code`. Clients read a code as a rejection that
//! has changed nothing, but the node may still commit the pushes that it has read.
//!
//! A call without the header uses no timer and none of the types here.
//!
//! Source: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use broky_net::http2;
use broky_proto::error::Status;
use bytes::Bytes;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::{Body, Frame};
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};

use super::body::ServerBody;
use super::service::is_grpc;
use super::status::{failure_trailers, respond};
use crate::gateway::metered::Metered;

const EXCEEDED: &str = "the deadline of the call (grpc-timeout) has passed; pushes without a response may be stored";
/// A client that does not read cannot get the trailers. The node resets its stream this long after the deadline.
const RESET_AFTER: Duration = Duration::from_secs(5);
/// A longer time-out counts as none, so that no sum of times overflows: ten years.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The time at which a call ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline(Instant);

/// A response body that ends at a deadline.
pub(super) struct LimitedBody<B> {
    /// `None` after the deadline.
    body: Option<B>,
    expiry: Pin<Box<Sleep>>,
}

impl Deadline {
    /// The deadline of a request that has just arrived. `None` without the header, and for requests that are not gRPC.
    ///
    /// A malformed value sets no deadline either, and the call is served.
    pub(super) fn of<B>(request: &Request<B>) -> Option<Self> {
        timeout_of(request).map(|timeout| Self(Instant::now() + timeout))
    }

    /// Sends the response to a call, until the deadline.
    pub(super) async fn respond(
        self,
        responder: SendResponse<Bytes>,
        response: impl Future<Output = Response<Metered<ServerBody>>>,
    ) {
        // The time-out drops the responder, and that resets the stream.
        let _ = timeout_at(self.0 + RESET_AFTER, http2::respond(responder, self.limit(response))).await;
    }

    /// Waits for the head of a response until the deadline, and limits its body.
    pub(super) async fn limit<B>(self, response: impl Future<Output = Response<B>>) -> Response<LimitedBody<B>> {
        let expiry = Box::pin(sleep_until(self.0));
        // `timeout_at` polls the call even after the deadline, and a late push would be stored.
        if Instant::now() < self.0
            && let Ok(response) = timeout_at(self.0, response).await
        {
            return response.map(|body| LimitedBody { body: Some(body), expiry });
        }
        let mut response = respond(ServerBody::Empty).map(|_| LimitedBody { body: None, expiry });
        response.headers_mut().extend(exceeded());
        response
    }
}

impl<B: Body + Unpin> Body for LimitedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let limited = self.get_mut();
        let Some(body) = &mut limited.body else { return Poll::Ready(None) };
        if limited.expiry.as_mut().poll(cx).is_pending() {
            return Pin::new(body).poll_frame(cx);
        }
        limited.body = None;
        Poll::Ready(Some(Ok(Frame::trailers(exceeded()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}

/// The time that a client gives its call.
pub(super) fn timeout_of<B>(request: &Request<B>) -> Option<Duration> {
    let value = request.headers().get("grpc-timeout").filter(|_| is_grpc(request))?;
    parse(value).filter(|timeout| *timeout <= TIMEOUT_MAX)
}

fn exceeded() -> HeaderMap {
    failure_trailers(Status::DeadlineExceeded, EXCEEDED)
}

/// Reads a time-out such as `250m`. The specification allows eight digits, but a longer number has a clear meaning too.
fn parse(value: &HeaderValue) -> Option<Duration> {
    let text = value.to_str().ok()?;
    let (digits, unit) = text.split_at(text.find(|it: char| !it.is_ascii_digit())?);
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count.saturating_mul(3_600))),
        "M" => Some(Duration::from_secs(count.saturating_mul(60))),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeout(text: &str) -> Option<Duration> {
        parse(&HeaderValue::from_bytes(text.as_bytes()).unwrap())
    }

    #[test]
    fn each_unit_has_its_length() {
        for text in ["1H", "60M", "3600S", "3600000m", "3600000000u", "3600000000000n"] {
            assert_eq!(timeout(text), Some(Duration::from_secs(3_600)), "{text}");
        }
    }

    #[test]
    fn other_forms_are_malformed() {
        for text in ["", "S", "5", "5s", "5ms", "-1S", "+1S", "1.5S", "1 S", "1é", "99999999999999999999H"] {
            assert_eq!(timeout(text), None, "{text}");
        }
    }

    #[test]
    fn huge_timeout_sets_no_deadline() {
        let request = Request::post("/").header("content-type", "application/grpc");
        let request = request.header("grpc-timeout", format!("{}H", u64::MAX)).body(()).unwrap();
        assert!(Deadline::of(&request).is_none());
    }
}

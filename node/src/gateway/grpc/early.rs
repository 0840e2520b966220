//! Sends the headers of a waiting call early, when it comes through a proxy that asks for pings.
//!
//! nginx takes a node for frozen when it is silent for 4 s. Pings count only after the headers of a response. gRPC does not repeat
//! a call that has got its headers, so they must not come at once.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use http::{Response, header};

use super::body::ServerBody;
use super::service::Answer;
use super::status::respond;

/// The longest silence of such a call.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A response whose headers are sent already.
pub(crate) struct Awaited(Answer);

pub(super) async fn with_early_headers(mut answer: Answer) -> Response<ServerBody> {
    let in_time = tokio::time::timeout(SILENCE_MAX, &mut answer).await;
    in_time.unwrap_or_else(|_| respond(ServerBody::Awaited(Awaited(answer))))
}

impl Awaited {
    /// The rest of the response. A status in its headers becomes the trailers.
    pub(super) fn poll_body(&mut self, cx: &mut Context<'_>) -> Poll<ServerBody> {
        let (mut head, body) = ready!(self.0.poll_unpin(cx)).into_parts();
        if !head.headers.contains_key("grpc-status") {
            return Poll::Ready(body);
        }
        head.headers.remove(header::CONTENT_TYPE);
        Poll::Ready(ServerBody::Unary(None, Some(head.headers)))
    }
}

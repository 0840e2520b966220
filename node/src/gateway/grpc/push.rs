//! Serves `Push` and `PushStream` calls.

use std::sync::Weak;
use std::task::{Context, Poll};

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::{Bytes, BytesMut};
use http::Request;

use super::body::ServerBody;
use super::heartbeats::{Covered, Waiting};
use super::read::Messages;
use super::small::SmallFrames;
use super::status::{ok_trailers, violation};
use crate::worker::{PushCall, Session};

fn messages(session: &Session, request: Request<Received>) -> Messages {
    Messages::new(session, request, BATCH_BYTES_MAX, ErrorCode::BatchTooLarge)
}

/// Serves a `Push` call, which has one request and one response.
pub(super) async fn push(session: Session, request: Request<Received>) -> Result<ServerBody, Refusal> {
    let response = session.push_one(messages(&session, request)).await?;
    let response = response.ok_or_else(|| violation("the call holds no request"))?;
    Ok(ServerBody::Unary(Some(session.counted(frame::encode(&response))), Some(ok_trailers())))
}

/// The response body of a `PushStream` call. Polling this body also reads the client's requests.
pub(crate) struct PushStream {
    call: PushCall<Messages>,
    small: SmallFrames,
    covered: Weak<Covered>,
    /// `Some` while a request is unanswered, if the heartbeats of the connection cover this call.
    waiting: Option<Waiting>,
}

impl PushStream {
    pub(super) fn new(
        session: &Session,
        request: Request<Received>,
        small: SmallFrames,
        covered: Weak<Covered>,
    ) -> Self {
        Self { call: session.push(messages(session, request)), small, covered, waiting: None }
    }

    /// The next responses, joined into one frame.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        let mut first: Option<Bytes> = None;
        let mut joined: Option<BytesMut> = None;
        let end = self.call.poll(cx, |response| {
            let response = frame::encode(&response);
            match (&first, &mut joined) {
                (None, _) => first = Some(response),
                (Some(one), None) => joined = Some([one.as_ref(), response.as_ref()].concat().as_slice().into()),
                (Some(_), Some(joined)) => joined.extend_from_slice(&response),
            }
        });
        self.waiting = self.covered.upgrade().filter(|_| self.call.has_unanswered()).map(|it| it.pushes.clone());
        match joined.map(BytesMut::freeze).or(first) {
            Some(responses) => Poll::Ready(Some(Ok(self.call.session().counted(self.small.fill_up(responses))))),
            None => end.map(|end| end.err().map(Err)),
        }
    }
}

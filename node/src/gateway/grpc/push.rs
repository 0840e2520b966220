//! Serves `Push` and `PushStream` calls.

use std::sync::Weak;
use std::task::{Context, Poll};

use broky_net::http2::Received;
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::v1::{ErrorCode, PushResponse};
use bytes::{Bytes, BytesMut};
use http::Request;

use super::body::ServerBody;
use super::heartbeats::{Covered, Waiting};
use super::read::Messages;
use super::small::SmallFrames;
use super::status::{ok_trailers, violation};
use crate::threads::SameRun;
use crate::worker::{PushCall, Session};

fn messages(session: &Session, request: Request<Received>) -> Messages {
    Messages::new(session, request, BATCH_BYTES_MAX, ErrorCode::BatchTooLarge)
}

/// Serves a `Push` call, which has one request and one response.
pub(super) async fn push(session: Session, request: Request<Received>) -> Result<ServerBody, Refusal> {
    let response = session.push_one(messages(&session, request)).await?;
    let response = response.ok_or_else(|| violation("the call holds no request"))?;
    Ok(ServerBody::Unary(Some(frame::encode(&response)), Some(ok_trailers())))
}

/// The response body of a `PushStream` call. Polling this body also reads the client's requests.
pub(crate) struct PushStream {
    call: PushCall<Messages>,
    small: SmallFrames,
    covered: Weak<Covered>,
    /// `Some` while a request is unanswered, if the heartbeats of the connection cover this call.
    waiting: Option<Waiting>,
    latest: Latest,
    run: SameRun,
    /// Whether the latest poll of the call has left nothing to return.
    is_pending: bool,
}

/// The latest short response, and its encoding. Most responses of a stream are equal.
#[derive(Default)]
struct Latest(Option<(PushResponse, Bytes)>);

impl Latest {
    fn encode(&mut self, response: PushResponse) -> Bytes {
        if response.outcomes.len() != 1 || !response.positions.is_empty() {
            return frame::encode(&response);
        }
        self.0.take_if(|(latest, _)| *latest != response);
        let (_, encoded) = self.0.get_or_insert_with(|| {
            let encoded = frame::encode(&response);
            (response, encoded)
        });
        encoded.clone()
    }
}

impl PushStream {
    pub(super) fn new(
        session: &Session,
        request: Request<Received>,
        small: SmallFrames,
        covered: Weak<Covered>,
    ) -> Self {
        let mut call = session.push(messages(session, request));
        // Only plain connections are written in the order of their urgency.
        if !small.are_costly() {
            call.flush_at_once();
        }
        Self {
            call,
            small,
            covered,
            waiting: None,
            latest: Latest::default(),
            run: SameRun::default(),
            is_pending: false,
        }
    }

    /// The next responses, joined into one frame.
    #[inline]
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if self.run.check(cx) && self.is_pending { Poll::Pending } else { self.poll_call(cx) }
    }

    #[inline(never)]
    fn poll_call(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        let mut first: Option<Bytes> = None;
        let mut joined: Option<BytesMut> = None;
        let end = self.call.poll(cx, |response| {
            let response = self.latest.encode(response);
            match (&first, &mut joined) {
                (None, _) => first = Some(response),
                (Some(one), None) => joined = Some([one.as_ref(), response.as_ref()].concat().as_slice().into()),
                (Some(_), Some(joined)) => joined.extend_from_slice(&response),
            }
        });
        self.is_pending = end.is_pending();
        if !self.call.has_unanswered() {
            self.waiting = None;
        } else if self.waiting.is_none() {
            self.waiting = self.covered.upgrade().map(|it| it.pushes.clone());
        }
        match joined.map(BytesMut::freeze).or(first) {
            Some(responses) => Poll::Ready(Some(Ok(self.small.fill_up(responses)))),
            None => end.map(|end| end.err().map(Err)),
        }
    }
}

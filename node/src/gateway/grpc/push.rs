//! Serves `Push` and `PushStream` calls.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use crate::access::User;
use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::v1::ErrorCode;
use bytes::{Bytes, BytesMut};
use http::Request;
use hyper::body::Incoming;

use super::body::ServerBody;
use super::pace::PacedMessages;
use super::read::Messages;
use super::small::SmallFrames;
use super::status::{ok_trailers, violation};
use crate::worker::{PushTicket, StopWatch, Worker};

/// When this many requests of a stream wait for their outcome, the node stops reading the stream.
const IN_FLIGHT_MAX: usize = 1024;
/// When this many bytes of a stream wait for their outcome, the node stops reading the stream: 16 MiB.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// After this many bytes from one push stream, other streams get their turn: 1 MiB.
const TURN_BYTES_MAX: usize = 1 << 20;

fn messages(worker: &Rc<Worker>, user: &User, request: Request<Incoming>) -> PacedMessages {
    let messages = Messages::new(worker.clone(), request, BATCH_BYTES_MAX, ErrorCode::BatchTooLarge);
    PacedMessages::new(messages, user)
}

/// Serves a `Push` call, which has one request and one response.
pub(crate) async fn push(worker: Rc<Worker>, user: &User, request: Request<Incoming>) -> Result<ServerBody, Refusal> {
    let mut messages = messages(&worker, user, request);
    let request = std::future::poll_fn(|cx| messages.poll_message(cx)).await.transpose()?;
    let mut ticket = worker.push_as(user, request.ok_or_else(|| violation("the call holds no request"))?)?;
    let response = std::future::poll_fn(|cx| ticket.poll(cx)).await;
    Ok(ServerBody::Unary(Some(frame::encode(&response)), Some(ok_trailers())))
}

/// The response body of a `PushStream` call. Polling this body also reads the client's requests.
pub(crate) struct PushStream {
    worker: Rc<Worker>,
    user: Arc<User>,
    stop: StopWatch,
    messages: PacedMessages,
    small: SmallFrames,
    /// The requests without a response, oldest first. Each has its size in bytes.
    in_flight: VecDeque<(PushTicket, usize)>,
    in_flight_bytes: usize,
    /// The status with which the call will end, once all requests in flight are answered. `None` while the node still
    /// accepts requests on this stream.
    end: Option<Result<(), Refusal>>,
}

impl PushStream {
    pub(crate) fn new(worker: Rc<Worker>, user: Arc<User>, request: Request<Incoming>, small: SmallFrames) -> Self {
        let messages = messages(&worker, &user, request);
        let (in_flight, in_flight_bytes) = (VecDeque::new(), 0);
        let stop = StopWatch::new(worker.clients.stop.clone());
        Self { worker, user, stop, messages, small, in_flight, in_flight_bytes, end: None }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if self.end.is_none()
            && let Poll::Ready(end) = self.poll_read(cx)
        {
            self.end = Some(end);
        }
        if let Some(responses) = self.answered(cx) {
            return Poll::Ready(Some(Ok(self.small.fill_up(responses))));
        }
        match &self.end {
            Some(end) if self.in_flight.is_empty() => Poll::Ready(end.clone().err().map(Err)),
            Some(_) | None => Poll::Pending,
        }
    }

    /// Reads the requests that have arrived, while [`Self::has_room`] allows it. Returns `Ready` after the client's
    /// last request, or after an error.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Refusal>> {
        let mut taken = 0;
        while self.has_room() {
            if taken >= TURN_BYTES_MAX {
                cx.waker().wake_by_ref();
                break;
            }
            self.stop.check(cx)?;
            let Some(request) = ready!(self.messages.poll_message(cx)?) else { return Poll::Ready(Ok(())) };
            let bytes = request.len();
            self.in_flight.push_back((self.worker.push_as(&self.user, request)?, bytes));
            taken += bytes;
            self.in_flight_bytes += bytes;
        }
        Poll::Pending
    }

    /// Whether the stream may read its next request. The requests in flight must be below this stream's limits, and
    /// below the byte limit of the whole worker.
    ///
    /// A stream with no request in flight ignores the worker's limit. A paused stream resumes only when one of its own
    /// requests completes. If it paused without any request, it would never resume.
    fn has_room(&self) -> bool {
        let is_short = self.in_flight.len() < IN_FLIGHT_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX;
        is_short && (self.in_flight.is_empty() || self.worker.pushes.bytes.may_read())
    }

    /// The encoded responses to the oldest requests, up to the first request without an outcome.
    fn answered(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        let mut first: Option<Bytes> = None;
        let mut joined: Option<BytesMut> = None;
        while let Some((ticket, bytes)) = self.in_flight.front_mut() {
            let Poll::Ready(response) = ticket.poll(cx) else { break };
            self.in_flight_bytes -= *bytes;
            self.in_flight.pop_front();
            let response = frame::encode(&response);
            match (&first, &mut joined) {
                (None, _) => first = Some(response),
                (Some(one), None) => joined = Some([one.as_ref(), response.as_ref()].concat().as_slice().into()),
                (Some(_), Some(joined)) => joined.extend_from_slice(&response),
            }
        }
        joined.map(BytesMut::freeze).or(first)
    }
}

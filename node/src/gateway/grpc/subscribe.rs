//! Serves `Subscribe` calls: reads the client's requests and sends the deliveries.

use std::future::Future as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::{ErrorCode, SubscribeRequest, subscribe_request::Request};
use bytes::Bytes;
use hyper::body::Incoming;
use prost::Message as _;
use tokio::time::Sleep;

use super::read::Messages;
use super::small::SmallFrames;
use super::status::{user_agent, violation};
use crate::worker::{Session, Subscription};

/// Time that a client has to send its first request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// After reading this many requests in one poll, a stream yields to the worker's other tasks.
const TURN_REQUESTS_MAX: usize = 64;

enum State {
    /// Waits for the first request.
    Opening(Pin<Box<Sleep>>),
    Open(Subscription),
}

/// The response body of a `Subscribe` call. The transport polls it when it can send more.
pub(crate) struct Subscribe {
    session: Session,
    messages: Messages,
    /// The client's `user-agent`.
    agent: String,
    small: SmallFrames,
    /// Whether the client has closed its side of the stream. The deliveries continue after that.
    is_half_closed: bool,
    state: State,
}

impl Subscribe {
    pub(super) fn new(session: Session, request: http::Request<Incoming>, small: SmallFrames) -> Self {
        let agent = user_agent(request.headers());
        let messages = Messages::new(&session, request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        let state = State::Opening(Box::pin(tokio::time::sleep(OPEN_TIMEOUT)));
        Self { session, messages, agent, small, is_half_closed: false, state }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.read(cx)?;
        match &mut self.state {
            State::Open(subscription) => subscription.poll_next(cx).map_ok(|frame| self.small.fill_up(frame)),
            State::Opening(deadline) => {
                ready!(deadline.as_mut().poll(cx));
                let reason = format!("no subscription was opened within {} s", OPEN_TIMEOUT.as_secs());
                Poll::Ready(Some(Err(Refusal::new(ErrorCode::TimedOut, reason))))
            }
        }
    }

    /// Reads and handles the requests of the client.
    fn read(&mut self, cx: &mut Context<'_>) -> Result<(), Refusal> {
        for _ in 0..TURN_REQUESTS_MAX {
            if self.is_half_closed {
                return Ok(());
            }
            let Poll::Ready(message) = self.messages.poll_message(cx) else { return Ok(()) };
            let Some(message) = message.transpose()? else {
                self.is_half_closed = true;
                return match self.state {
                    State::Opening(_) => Err(violation("the stream ended without opening a subscription")),
                    State::Open(_) => Ok(()),
                };
            };
            let request = SubscribeRequest::decode(message)
                .map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
            self.handle(request)?;
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn handle(&mut self, request: SubscribeRequest) -> Result<(), Refusal> {
        match (&mut self.state, request.request) {
            (State::Opening(_), Some(Request::Open(open))) => {
                self.state = State::Open(self.session.subscribe(&open, &self.agent)?);
                Ok(())
            }
            (State::Open(subscription), Some(Request::Credit(credit))) => {
                subscription.add_credit(credit);
                Ok(())
            }
            (State::Open(subscription), Some(Request::Progress(progress))) => {
                subscription.note_progress(&progress);
                Ok(())
            }
            (State::Opening(_), Some(Request::Credit(_) | Request::Progress(_)) | None) => {
                Err(violation("the first request must be `open`"))
            }
            (State::Open(_), Some(Request::Open(_))) => Err(violation("the subscription is open already")),
            (State::Open(_), None) => Err(violation("a request holds nothing")),
        }
    }
}

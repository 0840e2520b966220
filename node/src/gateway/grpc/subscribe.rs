//! Serves `Subscribe` calls: reads the client's requests and sends the deliveries.

use std::future::Future as _;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use crate::access::User;
use broky_delivery::SubscriptionId;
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
use crate::worker::{ConnectionId, Worker};

/// Time that a client has to send its first request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a subscription may wait until this node can serve it.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// After reading this many requests in one poll, a stream yields to the worker's other tasks.
const TURN_REQUESTS_MAX: usize = 64;

enum State {
    /// Waits for the first request.
    Opening(Pin<Box<Sleep>>),
    /// Waits until the node can serve the subscription.
    Beginning(Pin<Box<Sleep>>, SubscriptionId),
    Open(SubscriptionId),
}

/// The response body of a `Subscribe` call. The transport polls it when it can send more.
pub(crate) struct Subscribe {
    worker: Rc<Worker>,
    connection: ConnectionId,
    user: Arc<User>,
    messages: Messages,
    /// The client's `user-agent`.
    agent: String,
    small: SmallFrames,
    /// Whether the client has closed its side of the stream. The deliveries continue after that.
    is_half_closed: bool,
    state: State,
}

impl Subscribe {
    pub(crate) fn new(
        worker: Rc<Worker>,
        connection: ConnectionId,
        user: Arc<User>,
        request: http::Request<Incoming>,
        small: SmallFrames,
    ) -> Self {
        let agent = user_agent(request.headers());
        let messages = Messages::new(worker.clone(), request, SUBSCRIBE_REQUEST_BYTES_MAX, ErrorCode::LimitExceeded);
        let state = State::Opening(Box::pin(tokio::time::sleep(OPEN_TIMEOUT)));
        Self { worker, connection, user, messages, agent, small, is_half_closed: false, state }
    }

    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        self.read(cx)?;
        let id = match &mut self.state {
            State::Open(id) => *id,
            State::Beginning(deadline, id) => {
                let id = *id;
                if self.worker.has_begun(id) {
                    self.state = State::Open(id);
                } else if deadline.as_mut().poll(cx).is_ready() {
                    let reason = "this node does not have all requested messages at present";
                    return Poll::Ready(Some(Err(Refusal::new(ErrorCode::NotReady, reason))));
                }
                id
            }
            State::Opening(deadline) => {
                ready!(deadline.as_mut().poll(cx));
                let reason = format!("no subscription was opened within {} s", OPEN_TIMEOUT.as_secs());
                return Poll::Ready(Some(Err(Refusal::new(ErrorCode::TimedOut, reason))));
            }
        };
        self.worker.poll_subscription(id, cx).map_ok(|frame| self.small.fill_up(frame))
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
                    State::Beginning(..) | State::Open(_) => Ok(()),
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
                self.worker.clients.access.check_patterns(&self.user, &open.patterns)?;
                let id = self.worker.open_subscription(Some(self.connection), &open, &self.agent)?;
                self.state = State::Beginning(Box::pin(tokio::time::sleep(READY_TIMEOUT)), id);
                Ok(())
            }
            (State::Beginning(_, id) | State::Open(id), Some(Request::Credit(credit))) => {
                self.worker.add_credit(*id, credit);
                Ok(())
            }
            (State::Beginning(_, id) | State::Open(id), Some(Request::Progress(progress))) => {
                self.worker.note_progress(*id, &progress);
                Ok(())
            }
            (State::Opening(_), Some(Request::Credit(_) | Request::Progress(_)) | None) => {
                Err(violation("the first request must be `open`"))
            }
            (State::Open(_) | State::Beginning(..), Some(Request::Open(_))) => {
                Err(violation("the subscription is open already"))
            }
            (State::Open(_) | State::Beginning(..), None) => Err(violation("a request holds nothing")),
        }
    }
}

impl Drop for Subscribe {
    fn drop(&mut self) {
        if let State::Beginning(_, id) | State::Open(id) = self.state {
            self.worker.close_subscription(id);
        }
    }
}

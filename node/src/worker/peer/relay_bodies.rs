//! The streams that another node reads from this one: deliveries for its clients, and older messages for one of its
//! subscriptions.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use broky_delivery::RelayId;
use broky_net::http2::Received;
use broky_proto::frame::{Deframer, PREFIX_LEN};
use broky_proto::relay::TO_OWNER_BYTES_MAX;
use broky_shard::{Frame, ReaderId};
use bytes::Bytes;

use super::outbound::poll_message;
use crate::memory::account::{Purpose, copied_bytes};
use crate::threads::Bulk;
use crate::worker::Worker;

/// After this many requests, a stream sends their answers, and then yields to the other tasks of its worker.
const TURN_REQUESTS_MAX: usize = 128;

/// The response body with the deliveries that another node passes on to its clients.
pub(crate) struct RelayBody {
    worker: Arc<Worker>,
    id: RelayId,
    request: Received,
    deframer: Deframer,
    /// The requests since the stream last yielded.
    requests: usize,
}

impl RelayBody {
    pub(super) fn new(worker: Arc<Worker>, request: Received) -> Self {
        let id = worker.open_relay();
        Self { worker, id, request, deframer: Deframer::new(TO_OWNER_BYTES_MAX), requests: 0 }
    }

    /// The next frame. `None` when the other node has closed the stream or sent an invalid frame.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        while self.requests < TURN_REQUESTS_MAX
            && let Poll::Ready(message) = poll_message(&mut self.request, &mut self.deframer, cx)
        {
            self.requests += 1;
            let Some(message) = message else { return Poll::Ready(None) };
            let taken = message.map_err(|error| error.to_string());
            if let Err(error) = taken.and_then(|message| self.worker.take_from_relay(self.id, message)) {
                tracing::warn!(error, "a peer sent a malformed request");
                return Poll::Ready(None);
            }
        }
        let frame = self.worker.poll_relay(self.id, cx);
        // A frame with messages follows all answers. A relay that is always behind must still have its requests read.
        let is_answered = !matches!(&frame, Poll::Ready(frame) if frame.body.is_empty());
        if is_answered && std::mem::take(&mut self.requests) == TURN_REQUESTS_MAX {
            cx.waker().wake_by_ref();
        }
        frame.map(Some)
    }
}

impl Drop for RelayBody {
    fn drop(&mut self) {
        self.worker.close_relay(self.id);
    }
}

enum State {
    Opening,
    Open(ReaderId),
    Over,
}

/// The response body that sends *history* to another node: messages committed before that node's subscription opened.
pub(crate) struct HistoryBody {
    worker: Arc<Worker>,
    request: Received,
    deframer: Deframer,
    state: State,
    bulk: Bulk,
}

/// An empty gRPC message. [`HistoryBody`] sends it after the last delivery, to show that the response is complete.
const END: [u8; PREFIX_LEN] = [0; PREFIX_LEN];

impl HistoryBody {
    pub(super) fn new(worker: Arc<Worker>, request: Received) -> Self {
        Self {
            worker,
            request,
            deframer: Deframer::new(TO_OWNER_BYTES_MAX),
            state: State::Opening,
            bulk: Bulk::default(),
        }
    }

    /// The next frame, or `None` at the end of the response. A complete response ends with the frame [`END`]. An
    /// aborted response lacks that frame.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame>> {
        loop {
            match self.state {
                State::Over => return Poll::Ready(None),
                State::Opening => {
                    let message = ready!(poll_message(&mut self.request, &mut self.deframer, cx));
                    let Some(Ok(message)) = message else { return Poll::Ready(None) };
                    match self.worker.open_history(message) {
                        Ok(id) => self.state = State::Open(id),
                        Err(refusal) => {
                            tracing::debug!(%refusal, "history cannot be given");
                            return Poll::Ready(None);
                        }
                    }
                }
                State::Open(id) => match ready!(self.bulk.poll(cx, || self.worker.poll_subscription(id, cx))) {
                    Some(Ok(frame)) => {
                        let charge = self.worker.clients.account.force(Purpose::Answer, copied_bytes(&frame));
                        return Poll::Ready(Some(charge.attach(frame).into()));
                    }
                    None => {
                        self.close();
                        return Poll::Ready(Some(Bytes::from_static(&END).into()));
                    }
                    Some(Err(refusal)) => {
                        tracing::debug!(%refusal, "history ends early");
                        self.close();
                        return Poll::Ready(None);
                    }
                },
            }
        }
    }

    fn close(&mut self) {
        if let State::Open(id) = std::mem::replace(&mut self.state, State::Over) {
            self.worker.close_subscription(id);
        }
    }
}

impl Drop for HistoryBody {
    fn drop(&mut self) {
        self.close();
    }
}

//! The pushes of one call.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use broky_proto::error::Refusal;
use broky_proto::id::ProducerId;
use broky_proto::v1::PushResponse;
use bytes::Bytes;
use futures_util::FutureExt as _;

use super::pace::Paced;
use super::silent::Kept;
use super::{Requests, Session};
use crate::memory::account::{Charge, Purpose};
use crate::worker::bulk::Intake;
use crate::worker::requests::PushTicket;
use crate::worker::service::cut_off;
use crate::worker::{CallEnd, Turn, is_costly};

/// When this many requests of a stream wait for their outcome, the node stops reading the stream.
pub(super) const IN_FLIGHT_MAX: usize = 1024;
/// When this many bytes of a stream wait for their outcome, the node stops reading the stream: 16 MiB.
pub(super) const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// After this many bytes from one push stream, other streams get their turn: 1 MiB.
const TURN_BYTES_MAX: usize = 1 << 20;

/// A call that pushes requests. It answers them in order.
pub(crate) struct PushCall<R> {
    session: Session,
    stop: CallEnd,
    requests: Paced<R>,
    /// The requests without a response, oldest first. Each has its size in bytes.
    in_flight: VecDeque<(PushTicket, usize)>,
    in_flight_bytes: usize,
    intake: Intake,
    /// The next request, while it waits for its turn.
    waiting: Option<Box<(Turn, Charge)>>,
    kept: Kept,
    flushes: bool,
    /// Whether the present poll has stopped reading, although requests may wait.
    lacks_room: bool,
    /// The status with which the call will end, once all requests in flight are answered. `None` while the node still
    /// accepts requests on this stream.
    end: Option<Result<(), Refusal>>,
}

impl Session {
    /// Pushes encoded `PushRequest`s. Messages that the user may not push are rejected one by one.
    pub(crate) fn push<R: Requests>(&self, requests: R) -> PushCall<R> {
        PushCall {
            session: self.clone(),
            stop: self.call_end(),
            requests: Paced::new(requests, &self.user),
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            intake: Intake::default(),
            waiting: None,
            kept: Kept::default(),
            flushes: false,
            lacks_room: false,
            end: None,
        }
    }

    /// Lets this node's routers forget the failed messages of a producer that has no request in flight. It may retry them
    /// through another node, and this node would then wait for that retry for ever.
    pub(crate) async fn forget_failures(&self, producer: ProducerId) {
        self.worker.inboxes.forget_failures(producer);
        self.worker.inboxes.until_taken(|_| true).await;
    }
}

impl<R: Requests> PushCall<R> {
    /// Lets the call flush its pushes itself. Its answers can then be ready before the deliveries, so the transport must
    /// write those of a turn first.
    pub(crate) fn flush_at_once(&mut self) {
        self.flushes = true;
    }

    /// Reads the requests that have arrived, as far as the guards allow. Then passes the responses to the oldest
    /// requests to `respond`, up to the first request without an outcome.
    ///
    /// Returns `Ready` with the call's final status when no further response will follow.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut respond: impl FnMut(PushResponse),
    ) -> Poll<Result<(), Refusal>> {
        if self.end.is_none()
            && let Poll::Ready(end) = self.poll_and_flush(cx)
        {
            self.end = Some(end.map_err(|refusal| self.session.dismiss(refusal)));
        }
        self.intake.end_poll(&self.session.worker.pushes.small_traffic);
        while let Some((ticket, bytes)) = self.in_flight.front_mut() {
            let response = match ticket.poll(cx) {
                Poll::Ready(response) => response,
                Poll::Pending if self.stop.is_cut() => {
                    // A later request of this stream must not overtake the retry.
                    self.end.get_or_insert_with(|| Err(self.session.dismiss(cut_off())));
                    ticket.unknown()
                }
                Poll::Pending => break,
            };
            self.in_flight_bytes -= *bytes;
            self.kept.take(response, ticket.is_silent, &mut respond);
            self.in_flight.pop_front();
        }
        match self.end {
            None => self.kept.poll(cx, &mut respond),
            Some(_) => self.kept.release(&mut respond),
        }
        if std::mem::take(&mut self.lacks_room) && self.has_room() {
            cx.waker().wake_by_ref();
        }
        match &self.end {
            Some(end) if self.in_flight.is_empty() => Poll::Ready(end.clone()),
            Some(_) | None => Poll::Pending,
        }
    }

    /// Whether a request waits for its outcome.
    pub(crate) fn has_unanswered(&self) -> bool {
        !self.in_flight.is_empty()
    }

    fn poll_and_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Refusal>> {
        if self.flushes { self.session.worker.clone().flushing(|| self.poll_read(cx)) } else { self.poll_read(cx) }
    }

    /// Reads the requests that have arrived, while [`Self::has_room`] allows it. Returns `Ready` after the client's
    /// last request, or after an error.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Refusal>> {
        let mut taken = 0;
        while self.has_room() {
            ready!(self.intake.poll_ready(cx));
            if taken >= TURN_BYTES_MAX {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            self.stop.check(cx)?;
            let Some(request) = ready!(self.poll_request(cx)?) else { return Poll::Ready(Ok(())) };
            let bytes = request.len();
            let Session { worker, user, gauge, .. } = &self.session;
            let ticket = worker.push_as(user, gauge, (request, None), Some(&mut self.intake))?;
            self.in_flight.push_back((ticket, bytes));
            taken += bytes;
            self.in_flight_bytes += bytes;
        }
        self.lacks_room = true;
        Poll::Pending
    }

    #[inline]
    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Refusal>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let request = ready!(waiting.0.poll_unpin(cx));
                self.waiting = None;
                return Poll::Ready(Ok(Some(request)));
            }
            match ready!(self.requests.poll_request(cx)?) {
                Some(request) if is_costly(&request, 0) => {
                    let charge = self.session.account().force(Purpose::Request, request.len());
                    self.waiting = Some(Box::new((self.session.turn_for(request), charge)));
                }
                request => return Poll::Ready(Ok(request)),
            }
        }
    }

    /// Whether the stream may read its next request. The requests in flight must be below this stream's limits, and
    /// below the byte limit of the whole node.
    ///
    /// A stream with no request in flight ignores the node's limit. A paused stream resumes only when one of its own
    /// requests completes. If it paused without any request, it would never resume.
    fn has_room(&self) -> bool {
        let is_short = self.in_flight.len() < IN_FLIGHT_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX;
        is_short && (self.in_flight.is_empty() || self.session.account().may_read_ahead())
    }
}

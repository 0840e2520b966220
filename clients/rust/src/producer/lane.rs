//! The two handles on a lane: one for its driver task, and one for the request body of its stream.
//!
//! A lane is a producer's stream to one node, with its unsettled messages; see [`super::router`].

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use broky_proto::v1::{ErrorCode, Outcome, PushResponse};
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::answer::{FlushSummary, Violation};
use super::lanes::{Lanes, NOT_REACHED};
use super::router::Slot;
use super::window::Next;
use crate::sync::{store_waker, wake};
use crate::transport::{CallError, Connection, Outgoing, Sending};

/// The producer removes a lane (stream to a node) that is idle for this long, unless it is the only lane.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a push may be unanswered before the client asks other nodes for the cluster map.
const SILENCE_NOTED: Duration = Duration::from_millis(250);

/// The handle through which a driver task uses its lane.
pub(super) struct LaneHandle {
    pub(super) lanes: Arc<Lanes>,
    slot: Slot,
    /// Other tasks request a timeout check from the driver through this notification.
    pub(super) driver: Arc<Notify>,
}

/// Result of a timeout check: the next step of the driver task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Tick {
    /// Every message has an outcome. Check again at this time, or earlier if the driver is notified. With `None`, check
    /// only when the driver is notified.
    Idle(Option<Instant>),
    /// Some messages have no outcome yet. Check again soon.
    Busy,
    /// A request is unanswered, and the node has sent nothing for `SILENCE_NOTED`. Check again soon.
    Silent,
    /// The driver must close the stream, for this reason.
    Leave(String),
    /// The driver must end, because its lane (the messages for one node) was removed.
    Done,
}

impl LaneHandle {
    pub(super) fn new(lanes: &Arc<Lanes>, slot: Slot, driver: Arc<Notify>) -> Self {
        Self { lanes: Arc::clone(lanes), slot, driver }
    }

    /// The address of the node that the driver should connect to. `None` allows any node.
    pub(super) fn target(&self) -> Option<Arc<str>> {
        self.lanes.lock().router.target(self.slot)
    }

    /// Picks another node after the stream to the address `avoid` has failed. The candidates are the leaders for the
    /// unsettled messages in the lane's oldest batch. `turn` selects one candidate, round robin.
    pub(super) fn way_out(&self, avoid: &str, turn: usize) -> Option<Arc<str>> {
        self.lanes.lock().router.way_out(self.slot, avoid, turn)
    }

    /// Begins a stream on this connection. Returns the request body of the stream.
    pub(super) fn handle_connect(&self, connection: &Connection) -> LaneBody {
        let mut state = self.lanes.lock();
        state.streams += 1;
        let stream = state.streams;
        state.router.handle_connect(self.slot, connection.address());
        let leads = state.router.is_at_leader(self.slot);
        let port = state.port(self.slot);
        port.patience.handle_connect(connection.address(), leads);
        port.stream = stream;
        port.parked = None;
        port.life = Some(Arc::clone(connection.life()));
        port.heard = Instant::now();
        LaneBody { lanes: Arc::clone(&self.lanes), slot: self.slot, stream }
    }

    /// Records that the stream has ended. The producer resends the unanswered requests on the next stream.
    pub(super) fn handle_disconnect(&self, reason: String) {
        let waker = {
            let mut state = self.lanes.lock();
            state.router.act(self.slot, |window| window.handle_disconnect());
            let port = state.port(self.slot);
            port.stream = 0;
            port.life = None;
            port.last_error = reason;
            port.parked.take()
        };
        // Wake the request body. The body then notices that its stream has ended, and ends too.
        wake(waker);
        self.lanes.notify_progress();
    }

    /// Records why the producer cannot connect. Messages that reach the delivery timeout fail with this reason.
    pub(super) fn handle_error(&self, reason: String) {
        self.lanes.lock().port(self.slot).last_error = reason;
    }

    pub(super) fn handle_refusal(&self, error: &CallError) {
        self.lanes.lock().router.act(self.slot, |window| window.handle_refusal(error));
    }

    /// Stops sending on this stream, so that the stream can move to another node. Returns whether every request is
    /// answered.
    pub(super) fn handle_drain(&self) -> bool {
        let (is_drained, waker) = {
            let mut state = self.lanes.lock();
            (state.router.act(self.slot, |window| window.handle_drain()), state.unpark(self.slot))
        };
        wake(waker);
        is_drained
    }

    pub(super) fn handle_response(&self, response: PushResponse) -> Result<Next, Violation> {
        let (next, waker, others, is_over) = {
            let mut state = self.lanes.lock();
            let port = state.port(self.slot);
            let before = std::mem::replace(&mut port.heard, Instant::now());
            let took = std::mem::take(&mut port.is_timed).then(|| port.heard - before);
            port.patience.handle_answer(port.heard - before, took.is_some());
            if port.last_error == NOT_REACHED {
                "no progress within the delivery timeout".clone_into(&mut port.last_error);
            }
            // Remember why the node asks for a retry, as the error text for messages that time out later. Skip
            // `OUT_OF_SEQUENCE`: it only says that an earlier message of the vbucket was rejected, and not why.
            let is_cause = |outcome: &&Outcome| outcome.retry && outcome.code() != ErrorCode::OutOfSequence;
            if let Some(refused) = response.outcomes.iter().find(is_cause) {
                port.last_error = format!("{}: {}", refused.code().name(), refused.reason);
            }
            let next = state.router.act(self.slot, |window| {
                took.into_iter().for_each(|took| window.note_round_trip(took));
                window.handle_response(response)
            })?;
            if next == Next::Throttled {
                let choice = state.on_backlog_full;
                state.router.act(self.slot, |window| window.handle_backlog_full(choice));
            }
            let others = if state.router.settle_changeover() { state.unpark_all() } else { Vec::new() };
            (next, state.unpark(self.slot), others, state.router.is_over(self.slot))
        };
        wake(waker);
        others.into_iter().for_each(|waker| waker.wake());
        if is_over {
            self.driver.notify_one();
        }
        self.lanes.notify_progress();
        Ok(next)
    }

    /// The number of this lane's messages with each outcome.
    pub(super) fn summary(&self) -> FlushSummary {
        self.lanes.lock().router.window(self.slot).summary()
    }

    /// Call this when the wait before a retry is over. Returns whether there is a message to resend.
    pub(super) fn handle_retry(&self) -> bool {
        let (waker, is_empty) = {
            let mut state = self.lanes.lock();
            state.router.act(self.slot, |window| window.handle_retry());
            (state.unpark(self.slot), state.router.window(self.slot).is_empty())
        };
        wake(waker);
        !is_empty
    }

    /// Checks the timeouts. Do not use this handle after [`Tick::Done`]: the lane is removed, and another lane may
    /// reuse its slot.
    pub(super) fn handle_tick(&self, now: Instant) -> Tick {
        let (tick, wakers) = {
            let mut state = self.lanes.lock();
            let state = &mut *state;
            let reason = std::mem::take(&mut state.port(self.slot).last_error);
            let life = state.port(self.slot).life.clone();
            if life.as_ref().is_some_and(|life| life.has_progress(self.lanes.silence_timeout)) {
                state.router.act(self.slot, |window| window.note_progress());
            }
            let round_trip = state.router.window(self.slot).round_trip();
            let is_owed = state.router.act(self.slot, |window| window.handle_timeout(now, &reason));
            state.router.handle_timeout(now);
            state.router.settle_changeover();
            let leads = state.router.is_at_leader(self.slot);
            let patience = state.port(self.slot).patience.limit(leads, self.lanes.silence_timeout);
            let is_alive = life.is_some_and(|life| life.is_working(patience) || life.has_progress(patience));
            let is_over = state.router.is_over(self.slot);
            let is_spare = state.router.is_spare(self.slot);
            let window = state.router.window(self.slot);
            let (is_awaiting, is_empty) = (window.is_awaiting(), window.is_empty());
            let port = state.port(self.slot);
            port.last_error = reason;
            let tick = if is_owed {
                Tick::Leave("no answer within the delivery timeout".to_owned())
            } else if is_awaiting && now.duration_since(port.heard) > patience && !is_alive {
                port.patience.handle_timeout();
                Tick::Leave(format!("no answer within {patience:?}"))
            } else if is_awaiting && now.duration_since(port.heard) > SILENCE_NOTED + round_trip {
                Tick::Silent
            } else if !is_empty {
                Tick::Busy
            } else {
                let until = port.handle_idle(now);
                if is_over || is_spare && until <= now { Tick::Done } else { Tick::Idle(is_spare.then_some(until)) }
            };
            let mut wakers = state.unpark_all();
            if tick == Tick::Done {
                wakers.extend(state.remove(self.slot));
            }
            (tick, wakers)
        };
        wakers.into_iter().for_each(|waker| waker.wake());
        self.lanes.notify_progress();
        tick
    }
}

impl super::lanes::Port {
    /// Records that every message is settled, so that the driver can stop checking timeouts. Returns the earliest time
    /// at which the producer may remove the lane. That time is [`IDLE_TIMEOUT`] after the driver first found the lane
    /// idle.
    fn handle_idle(&mut self, now: Instant) -> Instant {
        if std::mem::take(&mut self.is_ticking) || self.idle_since.is_none() {
            self.idle_since = Some(now);
        }
        self.idle_since.unwrap_or(now) + IDLE_TIMEOUT
    }
}

/// The request body of one stream. When the transport can send, the body takes the next request from the lane.
pub(super) struct LaneBody {
    lanes: Arc<Lanes>,
    slot: Slot,
    stream: u64,
}

impl Outgoing for LaneBody {
    fn attach(&mut self, sending: Sending) {
        self.lanes.lock().port(self.slot).sending = sending;
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut state = self.lanes.lock();
        if state.port(self.slot).stream != self.stream {
            return Poll::Ready(None);
        }
        let was_awaiting = state.router.window(self.slot).is_awaiting();
        if let Some(request) = state.router.next_request(self.slot) {
            if !was_awaiting {
                let is_timed = !state.router.window(self.slot).is_silent();
                let port = state.port(self.slot);
                port.heard = Instant::now();
                port.is_timed = is_timed;
            }
            return Poll::Ready(Some(request));
        }
        if state.router.is_over(self.slot) {
            return Poll::Ready(None);
        }
        store_waker(&mut state.port(self.slot).parked, cx);
        Poll::Pending
    }
}

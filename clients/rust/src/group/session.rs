//! Shares a [`Membership`] between the member, each [`GroupMessage`], the background task and the stream's request body,
//! and wakes their tasks.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use broky_proto::frame::encode;
use broky_proto::v1::{ConsumeRequest, Join, consume_request::Request};
use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::definition::GroupDefinition;
use super::error::GroupError;
use super::membership::{Decision, Delivery, Membership, Next};
use super::response::Response;
use super::{GroupEvent, GroupMessage};
use crate::subscription::Gap;
use crate::sync::{lock, store_waker, wake};
use crate::transport::Outgoing;

/// The state of one membership in a consumer group.
pub(crate) struct Session {
    state: Mutex<State>,
    phase: watch::Sender<Phase>,
    /// Notified when the member begins to use reservations.
    reserving: Notify,
    /// Notified when the member may need a new stream.
    doubt: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Phase {
    Active,
    /// The application has left the group. The member still sends its remaining settlements.
    Leaving,
    /// The background task has ended.
    Ended,
}

#[derive(Default)]
struct State {
    membership: Membership,
    /// The serial number of the current stream. Each reconnect increments it. The request body ([`Requests`]) of an
    /// earlier stream sees the change, and stops sending.
    stream: u64,
    join: Option<Bytes>,
    failure: Option<GroupError>,
    /// Waker of the task that sends the request body. Only set while there is nothing to send.
    body: Option<Waker>,
    /// Whether a settlement has just woken the task that sends the request body.
    is_woken_to_settle: bool,
    /// Waker of the application's task. Only set while the application waits for a message.
    reader: Option<Waker>,
}

impl Session {
    pub(super) fn new(join: &Join) -> Self {
        Self {
            state: Mutex::new(State { membership: Membership::new(join), ..State::default() }),
            phase: watch::Sender::new(Phase::Active),
            reserving: Notify::new(),
            doubt: Notify::new(),
        }
    }

    pub(super) fn with_definition<T>(&self, read: impl FnOnce(&GroupDefinition) -> T) -> T {
        read(self.lock().membership.definition())
    }

    /// Begins a stream, and returns its request body. The first request is `join`, as [`Membership::begin`] extends it.
    pub(super) fn begin(self: &Arc<Self>, join: &Join) -> Requests {
        let (body, stream) = {
            let mut state = self.lock();
            state.stream += 1;
            let join = Request::Join(state.membership.begin(join, Instant::now()));
            state.join = Some(encode(&ConsumeRequest { request: Some(join) }));
            (state.body.take(), state.stream)
        };
        wake(body);
        Requests { session: Arc::clone(self), stream }
    }

    /// Handles a response of the current stream.
    ///
    /// # Errors
    /// When the membership cannot continue.
    pub(super) fn handle_response(&self, bytes: &Bytes) -> Result<(), GroupError> {
        let response = Response::decode(bytes)?;
        let (taken, body, reader) = {
            let mut state = self.lock();
            (state.membership.take(response, Instant::now()), state.body.take(), state.reader.take())
        };
        wake(body);
        wake(reader);
        taken
    }

    /// The next message or gap. `None` when the membership has ended.
    pub(super) fn poll_next(self: &Arc<Self>, cx: &Context<'_>) -> Poll<Option<Result<GroupEvent, GroupError>>> {
        let mut state = self.lock();
        let waiting = state.membership.waiting();
        let next = state.membership.take_next(Instant::now);
        // A gap needs its confirmation, and skipped messages need their report.
        let has_skipped = state.membership.waiting() + usize::from(matches!(next, Some(Next::Message(_)))) < waiting;
        let body = state.body.take_if(|_| has_skipped || matches!(next, Some(Next::Gap(_))));
        let poll = match next {
            Some(Next::Gap(gap)) => Poll::Ready(Some(Ok(GroupEvent::Gap(gap)))),
            Some(Next::Message(message)) => {
                Poll::Ready(Some(Ok(GroupEvent::Message(GroupMessage::new(self, message)))))
            }
            None if state.membership.is_over() => Poll::Ready(state.failure.take().map(Err)),
            None => {
                store_waker(&mut state.reader, cx);
                Poll::Pending
            }
        };
        drop(state);
        wake(body);
        poll
    }

    /// Takes all waiting gaps. The next request confirms them.
    pub(super) fn take_gaps(&self) -> Vec<Gap> {
        self.change(Membership::take_gaps)
    }

    pub(super) fn settle(&self, delivery: Delivery, decision: Decision, error: Option<Box<str>>) {
        self.change(|membership| {
            membership.settle(delivery, decision, Instant::now());
            error.into_iter().for_each(|error| membership.explain(delivery, error.into()));
        });
    }

    pub(super) fn use_reservations(&self) {
        self.lock().membership.use_reservations(Instant::now());
        self.reserving.notify_one();
    }

    pub(super) fn begin_work(&self, delivery: Delivery) -> bool {
        let may_begin = self.lock().membership.begin_work(delivery, Instant::now());
        if !may_begin {
            self.doubt.notify_one();
        }
        may_begin
    }

    pub(super) fn handle_break(&self) {
        self.lock().membership.handle_break();
    }

    /// Lets a member with reservations notice the pauses of its process.
    pub(super) async fn watch_pauses(&self) -> Infallible {
        loop {
            let interval = self.lock().membership.tick(Instant::now());
            self.doubt.notify_one();
            match interval {
                Some(interval) => tokio::time::sleep(interval).await,
                None => self.reserving.notified().await,
            }
        }
    }

    /// Waits until the member needs a new stream, although the current one is open.
    pub(super) async fn doubted(&self) {
        while !self.lock().membership.is_in_doubt() {
            self.doubt.notified().await;
        }
    }

    pub(super) fn drain(&self) {
        self.change(Membership::drain);
    }

    pub(super) fn set_credit(&self, credit: u64) {
        self.change(|membership| membership.set_credit(credit));
    }

    pub(super) fn extend(&self, delivery: Delivery) {
        self.change(|membership| membership.extend(delivery));
    }

    /// Leaves the group. The member first sends the settlements made so far. Later settlements have no effect.
    pub(crate) fn leave(&self) {
        self.lock().membership.prepare_leave();
        self.end(None);
        self.phase.send_modify(|phase| *phase = Phase::Leaving.max(*phase));
    }

    /// Leaves the group without a nack for any message.
    pub(super) fn release(&self) {
        self.lock().membership.prepare_release();
        self.leave();
    }

    /// Records that the background task has ended. `failure` is the error that ended the membership, if there is one.
    pub(super) fn finish(&self, failure: Option<GroupError>) {
        self.end(failure);
        self.phase.send_replace(Phase::Ended);
    }

    /// Waits until the application leaves the group, or the membership ends.
    pub(super) async fn left(&self) {
        // `wait_for` fails only when the sender is dropped, and `self` owns the sender.
        let _ = self.phase.subscribe().wait_for(|phase| *phase != Phase::Active).await;
    }

    /// Waits until the membership has ended.
    pub(crate) async fn finished(&self) {
        let _ = self.phase.subscribe().wait_for(|phase| *phase == Phase::Ended).await;
    }

    pub(super) fn is_leaving(&self) -> bool {
        *self.phase.borrow() != Phase::Active
    }

    fn end(&self, failure: Option<GroupError>) {
        let (body, reader, messages) = {
            let mut state = self.lock();
            if !state.membership.is_over() {
                state.failure = failure;
            }
            (state.body.take(), state.reader.take(), state.membership.end())
        };
        drop(messages);
        wake(body);
        wake(reader);
    }

    /// Applies `change` to the state. Then wakes the task that sends settlements to the coordinator.
    fn change<T>(&self, change: impl FnOnce(&mut Membership) -> T) -> T {
        let (result, body) = {
            let mut state = self.lock();
            state.is_woken_to_settle |= state.body.is_some();
            (change(&mut state.membership), state.body.take())
        };
        wake(body);
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// The request body of one stream. The body ends once the member has left the group and sent its settlements.
pub(super) struct Requests {
    session: Arc<Session>,
    stream: u64,
}

impl Outgoing for Requests {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut state = self.session.lock();
        if state.stream != self.stream || state.membership.has_left() {
            return Poll::Ready(None);
        }
        if let Some(join) = state.join.take() {
            return Poll::Ready(Some(join));
        }
        if std::mem::take(&mut state.is_woken_to_settle) {
            // Let the application run before the settlements are sent. It may settle more messages, which then share
            // this request. And if it pushes a message next, that push does not wait behind this request.
            ready!(pin!(tokio::task::yield_now()).poll(cx));
        }
        if let Some(request) = state.membership.next_request() {
            return Poll::Ready(Some(encode(&ConsumeRequest { request: Some(request) })));
        }
        if state.membership.is_over() {
            return Poll::Ready(None);
        }
        if state.membership.is_drained() {
            drop(state);
            self.session.leave();
            return self.poll_next(cx);
        }
        store_waker(&mut state.body, cx);
        Poll::Pending
    }
}

//! The shared state of a consumer group member. The member, each [`GroupMessage`], the background task and the stream's
//! request body all use it.
//!
//! Settlements wait in the [`Ledger`] until the transport can send. So one request contains many of them. Received
//! messages wait in this state until the application takes them. The credit limits their number.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use broky_proto::frame::encode;
use broky_proto::id::{ClusterId, Epoch, Lineage, VBucketId};
use broky_proto::v1::{self, ConsumeRequest, Join, Settle, consume_request::Request};
use bytes::Bytes;
use tokio::sync::watch;

use super::definition::GroupDefinition;
use super::error::GroupError;
use super::ledger::{Decision, Delivery, Ledger};
use super::recent::Unstored;
use super::response::{Response, invalid};
use super::{GroupEvent, GroupMessage};
use crate::subscription::{Gap, Received};
use crate::sync::{lock, store_waker, wake};
use crate::transport::Outgoing;

/// A safety limit against a node that ignores the member's credit. When a member holds more unsettled messages than
/// this, the client ends the membership with an error.
const HELD_MAX: usize = 65_536;

/// The state of one membership in a consumer group.
pub(crate) struct Session {
    state: Mutex<State>,
    phase: watch::Sender<Phase>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Phase {
    Active,
    /// The application has left the group. The member still sends its remaining settlements.
    Leaving,
    /// The background task has ended.
    Ended,
}

/// The state of the final request, which tells the coordinator that the member leaves (`Settle.leave`).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum LastRequest {
    #[default]
    NotDue,
    Due,
    Sent,
}

#[derive(Default)]
struct State {
    ledger: Ledger,
    /// The latest definition that a coordinator has reported. Before that, the one that the application has stated.
    definition: GroupDefinition,
    /// The serial number of the current stream. Each reconnect increments it. The request body ([`Requests`]) of an
    /// earlier stream sees the change, and stops sending.
    stream: u64,
    join: Option<Bytes>,
    /// The coordinator's epoch. `None` until the coordinator has confirmed the current stream.
    epoch: Option<Epoch>,
    cluster: Option<ClusterId>,
    /// The lineage of the vbucket that stores the group's progress. A different lineage at a rejoin means that the
    /// progress is lost. `None` until a coordinator has reported a lineage.
    lineage: Option<Lineage>,
    unstored: Unstored,
    messages: VecDeque<Delivered>,
    /// Gaps that wait until the application takes them: at most one for each vbucket.
    gaps: BTreeMap<VBucketId, Gap>,
    /// Gaps that the application has received and that the next request confirms to the coordinator: the latest one of
    /// each vbucket. If that request is lost, the coordinator reports the gaps again.
    taken_gaps: BTreeMap<VBucketId, Gap>,
    failure: Option<GroupError>,
    /// Whether the member has left the group or has failed. The application then gets no more messages.
    is_over: bool,
    last_request: LastRequest,
    /// Waker of the task that sends the request body. Only set while there is nothing to send.
    body: Option<Waker>,
    /// Whether a settlement has just woken the task that sends the request body.
    is_woken_to_settle: bool,
    /// Waker of the application's task. Only set while the application waits for a message.
    reader: Option<Waker>,
}

/// A message that the coordinator has delivered to this member.
pub(super) struct Delivered {
    pub(super) delivery: Delivery,
    pub(super) attempt: u32,
    /// The epoch of the coordinator that sent the message.
    pub(super) coordinator: Epoch,
    pub(super) message: Received,
}

impl Session {
    pub(super) fn new(join: &Join) -> Self {
        let (ledger, definition) = (Ledger::new(join.credit), GroupDefinition::stated(join));
        Self {
            state: Mutex::new(State { ledger, definition, ..State::default() }),
            phase: watch::Sender::new(Phase::Active),
        }
    }

    pub(super) fn with_definition<T>(&self, read: impl FnOnce(&GroupDefinition) -> T) -> T {
        read(&self.lock().definition)
    }

    /// Begins a stream, and returns its request body. The first request is `join`, as [`State::complete`] extends it.
    pub(super) fn begin(self: &Arc<Self>, join: &Join) -> Requests {
        let (body, stream) = {
            let mut state = self.lock();
            state.stream += 1;
            state.epoch = None;
            let join = Request::Join(state.complete(join.clone()));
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
            state.unstored.handle_response(Instant::now(), response.joined.is_some());
            (state.take(response), state.body.take(), state.reader.take())
        };
        wake(body);
        wake(reader);
        taken
    }

    /// The next message or gap. `None` when the membership has ended.
    pub(super) fn poll_next(self: &Arc<Self>, cx: &Context<'_>) -> Poll<Option<Result<GroupEvent, GroupError>>> {
        let mut state = self.lock();
        if let Some((_, gap)) = state.gaps.pop_first() {
            state.taken_gaps.insert(gap.vbucket, gap);
            let body = state.body.take();
            drop(state);
            wake(body);
            return Poll::Ready(Some(Ok(GroupEvent::Gap(gap))));
        }
        if let Some(mut waiting) = state.messages.pop_front() {
            waiting.attempt = state.ledger.attempt(waiting.delivery).unwrap_or(waiting.attempt);
            return Poll::Ready(Some(Ok(GroupEvent::Message(GroupMessage::new(self, waiting)))));
        }
        if state.is_over {
            return Poll::Ready(state.failure.take().map(Err));
        }
        store_waker(&mut state.reader, cx);
        Poll::Pending
    }

    /// Takes all waiting gaps. The next request confirms them.
    pub(super) fn take_gaps(&self) -> Vec<Gap> {
        let mut gaps = Vec::new();
        self.change(|state| {
            gaps.extend(state.gaps.values());
            state.taken_gaps.append(&mut state.gaps);
        });
        gaps
    }

    pub(super) fn settle(&self, delivery: Delivery, decision: Decision) {
        self.change(|state| {
            let lacks_key = decision == Decision::DeadLetter && state.definition.dead_letter_key().is_none();
            let decision = if lacks_key { Decision::Nack(Duration::ZERO) } else { decision };
            state.ledger.settle(delivery, decision, Instant::now());
        });
    }

    pub(super) fn extend(&self, delivery: Delivery) {
        self.change(|state| state.ledger.extend(delivery));
    }

    /// Leaves the group. The member first sends the settlements made so far. Later settlements have no effect.
    pub(crate) fn leave(&self) {
        self.lock().prepare_leave();
        self.end(None);
        self.phase.send_modify(|phase| *phase = Phase::Leaving.max(*phase));
    }

    /// Leaves the group without a nack for any message.
    pub(super) fn release(&self) {
        {
            let mut state = self.lock();
            state.prepare_leave();
            state.ledger.forget_all();
        }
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
            if !state.is_over {
                state.failure = failure;
            }
            state.is_over = true;
            state.gaps.clear();
            (state.body.take(), state.reader.take(), std::mem::take(&mut state.messages))
        };
        drop(messages);
        wake(body);
        wake(reader);
    }

    /// Applies `change` to the state. Then wakes the task that sends settlements to the coordinator.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let body = {
            let mut state = self.lock();
            change(&mut state);
            state.is_woken_to_settle |= state.body.is_some();
            state.body.take()
        };
        wake(body);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    /// Adds the member's messages and credit to a join request. A member that has joined before sends the group's latest
    /// definition instead of its own, because an update may have changed the group.
    fn complete(&mut self, join: Join) -> Join {
        let (held, credit) = self.ledger.rejoin(self.unstored.since(), Instant::now());
        if self.cluster.is_none() {
            return Join { held, credit, ..join };
        }
        let options = self.definition.rejoin_options();
        let GroupDefinition { patterns, key_partitions, seeks, .. } = self.definition.clone();
        Join { held, credit, patterns, key_partitions, options, seeks, is_rejoin: true, ..join }
    }

    fn take(&mut self, response: Response) -> Result<(), GroupError> {
        if let Some((epoch, cluster)) = response.joined {
            self.epoch = Some(epoch);
            if let Some(loss) = self.loss(cluster, response.lineage) {
                // The group has lost its progress and started anew. Discard the member's settlements, which belong to
                // the old group, and leave. The application gets the error, and can join again.
                self.ledger = Ledger::new(0);
                self.taken_gaps.clear();
                self.prepare_leave();
                return Err(loss);
            }
            (self.cluster, self.lineage) = (Some(cluster), response.lineage.or(self.lineage));
        }
        if let Some(definition) = response.definition {
            self.handle_definition(definition);
        }
        let Some(coordinator) = self.epoch else {
            return Err(invalid("a response before the confirmation"));
        };
        if self.is_over || self.last_request != LastRequest::NotDue {
            return Ok(());
        }
        for gap in response.gaps {
            let known = self.gaps.entry(gap.vbucket).or_insert(gap);
            *known = Gap { from: known.from.min(gap.from), to: known.to.max(gap.to), ..gap };
        }
        let now = Instant::now();
        for arrived in response.messages {
            if let Some(delivery) = self.ledger.handle_message(arrived.id, arrived.token, arrived.attempt, now) {
                let (attempt, message) = (arrived.attempt, arrived.message);
                self.messages.push_back(Delivered { delivery, attempt, coordinator, message });
            }
        }
        if self.ledger.held() > HELD_MAX {
            return Err(invalid("more messages than the credit allows"));
        }
        Ok(())
    }

    fn handle_definition(&mut self, definition: GroupDefinition) {
        if definition.seeks != self.definition.seeks {
            self.messages.drain(..).for_each(|waiting| self.ledger.forget(waiting.delivery));
            self.ledger.handle_seek();
        }
        if definition.dead_letter_key().is_none() && self.definition.dead_letter_key().is_some() {
            self.ledger.withdraw_dead_letters();
        }
        self.definition = definition;
    }

    /// Returns an error if the group has lost its stored progress since the member's previous join. After such a loss,
    /// the cluster has a new id, or the vbucket that stores the progress has a new lineage.
    fn loss(&self, cluster: ClusterId, lineage: Option<Lineage>) -> Option<GroupError> {
        if self.cluster.is_some_and(|known| known != cluster) {
            return Some(GroupError::ClusterLost);
        }
        (self.lineage? != lineage?).then_some(GroupError::PositionLost)
    }

    /// Makes the next request tell the coordinator that the member leaves. That request nacks the unsettled messages
    /// that the application has taken. Messages still in the queue get no nack, so they use up none of their
    /// `max_attempts`.
    fn prepare_leave(&mut self) {
        if !self.is_over && self.last_request == LastRequest::NotDue {
            self.messages.iter().for_each(|waiting| self.ledger.forget(waiting.delivery));
            self.last_request = LastRequest::Due;
        }
    }

    fn next_request(&mut self) -> Option<Request> {
        // Send nothing until the coordinator has reported its epoch, because it ignores settlements without that epoch.
        let epoch = self.epoch?;
        let leave = self.last_request == LastRequest::Due;
        if leave {
            self.ledger.nack_all();
            self.last_request = LastRequest::Sent;
        }
        let settlements = self.ledger.take_settlements();
        if leave || !settlements.is_empty() || !self.taken_gaps.is_empty() {
            let gaps = std::mem::take(&mut self.taken_gaps).into_values().map(confirmation).collect();
            return Some(Request::Settle(Settle { epoch: epoch.0, settlements, gaps, leave }));
        }
        let credit = if self.is_over { 0 } else { self.ledger.take_credit() };
        (credit > 0).then_some(Request::Credit(credit))
    }
}

fn confirmation(gap: Gap) -> v1::Gap {
    v1::Gap { vbucket: gap.vbucket.0.into(), from: gap.from.0, to: gap.to.0, ..v1::Gap::default() }
}

/// The request body of one stream. The body ends once the member has left the group and sent its settlements.
pub(super) struct Requests {
    session: Arc<Session>,
    stream: u64,
}

impl Outgoing for Requests {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let mut state = self.session.lock();
        if state.stream != self.stream || state.last_request == LastRequest::Sent {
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
        if let Some(request) = state.next_request() {
            return Poll::Ready(Some(encode(&ConsumeRequest { request: Some(request) })));
        }
        if state.is_over {
            return Poll::Ready(None);
        }
        store_waker(&mut state.body, cx);
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn redeliveries_to_an_idle_application_take_bounded_memory() {
        let session = Session::new(&Join { credit: 1, ..Join::default() });
        session.lock().epoch = Some(Epoch(1));
        for attempt in 1..100 {
            let (messages, attempts) = (vec![v1::Message::default()], vec![attempt]);
            let response = v1::ConsumeResponse { messages, attempts, ..v1::ConsumeResponse::default() };
            session.handle_response(&response.encode_to_vec().into()).unwrap();
        }
        assert_eq!(session.lock().messages.len(), 1);
    }
}

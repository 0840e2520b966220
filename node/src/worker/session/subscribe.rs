//! The subscription of one call.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_delivery::InterestKey;
use broky_group::Ends;
use broky_proto::error::Refusal;
use broky_proto::limits::SUBSCRIBE_REQUEST_BYTES_MAX;
use broky_proto::v1::start::Start;
use broky_proto::v1::subscribe_request::Request;
use broky_proto::v1::{Cursor, ErrorCode, Open, SubscribeRequest};
use broky_proto::wire::Shape;
use broky_shard::ReaderId;
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Sleep;

use super::end::Expiry;
use super::{Leave, Requests, Session};
use crate::memory::account::{Charge, Purpose};
use crate::threads::{Bulk, SameRun, give_way, spawn};
use crate::worker::responders::common_prefix;
use crate::worker::resumes::ABSENCE_MAX;
use crate::worker::{StreamProgress, StreamTicket, Subscriber, Worker};

/// The memory of a subscription at each shard, and of each pattern or key_partition there, as measured.
const PART_BYTES: usize = 1 << 10;
const FILTER_BYTES: usize = 256;
/// The memory of the gap that each repeat of a cursor can cause.
const REPEAT_BYTES: usize = 64;
/// Time that a client has to send its first request.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// After reading this many requests in one poll, a stream yields to the worker's other tasks.
const TURN_REQUESTS_MAX: usize = 64;
/// Time that a subscription may wait until this node can serve it.
pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(10);
/// At a cut-off node, a new subscription ends after so long without a frame. Heartbeats must be further apart.
const CUT_OFF_QUIET: Duration = Duration::from_millis(500);

/// An open subscription. Dropping it closes the subscription.
struct Subscription {
    worker: Arc<Worker>,
    id: ReaderId,
    _charge: Charge,
    /// The text with which all its keys begin.
    prefix: Box<[u8]>,
    /// Whether the node has ended it with an error after which clients return.
    may_return: bool,
    /// Expires when the subscription has waited too long for its start. `None` once it has begun.
    deadline: Option<Pin<Box<Sleep>>>,
    /// Paces the values or the replay with which it begins. Later frames must keep up with the producers.
    first_frames: Option<Bulk>,
}

/// A call that subscribes. It reads the client's requests whenever it is polled for a delivery.
pub(crate) struct SubscribeCall<R> {
    session: Session,
    expiry: Expiry,
    requests: R,
    agent: String,
    /// Whether the client has closed its side of the stream. The deliveries continue after that.
    is_half_closed: bool,
    omits_idle_heartbeats: bool,
    /// Whether the node was set aside at the latest poll. `None` when the client could not resume at another node.
    was_aside: Option<bool>,
    leave: Leave,
    run: SameRun,
    /// Takes the subscription when the call ends. See [`SubscribeCall::await_resume`].
    keeper: Option<oneshot::Sender<Subscription>>,
    state: State,
}

enum State {
    /// Waits for the first request.
    Opening(Pin<Box<Sleep>>),
    /// Waits for the urgent work, and if necessary until the leaders have said where the acknowledged messages end.
    /// Reads no further request meanwhile.
    Asking(Pin<Box<dyn Future<Output = Result<State, Refusal>> + Send + Sync>>),
    Open(Subscription),
    /// The only frame of a short list, until the transport takes it.
    Listed(Option<Bytes>),
}

impl Session {
    /// Serves a subscriber. `requests` are encoded `SubscribeRequest`s, and the first one must open the subscription.
    /// `agent` names the client's program. It becomes the subscriber's name if that request has none.
    pub(crate) fn subscribe<R: Requests>(&self, requests: R, agent: String) -> SubscribeCall<R> {
        let state = State::Opening(Box::pin(tokio::time::sleep(OPEN_TIMEOUT)));
        SubscribeCall {
            session: self.clone(),
            expiry: self.expiry(),
            requests,
            agent,
            is_half_closed: false,
            omits_idle_heartbeats: false,
            was_aside: None,
            leave: self.leave(CUT_OFF_QUIET),
            run: SameRun::default(),
            keeper: None,
            state,
        }
    }

    /// Records the progress of event streams at any nodes. Their tickets are the permission.
    pub(crate) async fn report_progress(&self, reports: Vec<StreamProgress>) -> Result<(), Refusal> {
        let me = self.worker.shard.read().config().me.node;
        StreamProgress::route(reports, me, &self.worker.inboxes, &self.worker.errands).await
    }

    /// Checks the first request. Returns the next state of its call. The request takes `request_bytes` until it is served.
    fn open(&self, open: Open, request_bytes: usize, agent: &str) -> Result<State, Refusal> {
        self.worker.clients.access.check_patterns(&self.user, &open.patterns)?;
        let filters = open.patterns.iter().chain(&open.key_partitions).map(|it| FILTER_BYTES + 4 * it.len());
        let shards = usize::from(self.worker.shard.read().config().shards);
        let start = open.start.as_ref().and_then(|start| start.start.as_ref());
        let repeats = match start {
            Some(Start::Resume(resume)) => resume.cursors.len().saturating_sub(self.vbuckets().len()),
            None | Some(Start::Live(_) | Start::Earliest(_) | Start::Latest(_)) => 0,
        };
        let bytes = shards * (PART_BYTES + filters.sum::<usize>()) + repeats * REPEAT_BYTES;
        let account = self.account();
        let charge = account.take(Purpose::Reader, bytes)?;
        let is_packed = matches!(start, Some(Start::Resume(resume)) if resume.packed.is_some());
        let request_bytes = request_bytes + if is_packed { self.vbuckets().len() * size_of::<Cursor>() } else { 0 };
        // The other shards compile the patterns only after the reservation has ended, so it is twice as large.
        let request_charge = (
            account.take(Purpose::Reader, request_bytes)?,
            account.take(Purpose::Decoding, 2 * (bytes + request_bytes))?,
        );
        let current = open.current_vbuckets(self.worker.shard.read().config().vbuckets);
        let session = self.clone();
        let agent = agent.to_owned();
        let opening = async move {
            let _request_charge = request_charge;
            session.worker.openings.pace(&session.worker.inboxes).await;
            let Some(vbuckets) = current else { return session.open_after(open, Vec::new(), &agent, charge) };
            InterestKey::of(&open)?;
            if vbuckets.iter().any(|id| session.is_cut_from(*id)) {
                return Err(session.refuse_read());
            }
            if let Some(selection) = open.selection(vbuckets.len())
                && let Some(frame) = session.worker.short_list(&vbuckets, selection).await?
            {
                return Ok(State::Listed(Some(frame)));
            }
            let ends = session.worker.ends(&vbuckets).await?;
            session.open_after(open, ends, &agent, charge)
        };
        Ok(State::Asking(Box::pin(opening.fuse())))
    }

    fn open_after(&self, open: Open, ends: Ends, agent: &str, charge: Charge) -> Result<State, Refusal> {
        let prefix = common_prefix(&open.patterns);
        let start = open.start.as_ref().and_then(|start| start.start.as_ref());
        let first_frames = matches!(start, Some(Start::Earliest(_) | Start::Latest(_))).then(Bulk::default);
        let id = self.worker.open_subscription(Some(self.connection), open, ends, agent)?;
        Ok(State::Open(Subscription {
            worker: self.worker.clone(),
            id,
            _charge: charge,
            prefix,
            may_return: false,
            first_frames,
            deadline: Some(Box::pin(tokio::time::sleep(READY_TIMEOUT))),
        }))
    }
}

impl<R: Requests> SubscribeCall<R> {
    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    /// Call this before the first poll, when the connection has heartbeats of its own.
    pub(crate) fn omit_idle_heartbeats(&mut self) {
        self.omits_idle_heartbeats = true;
    }

    /// Ends the call when this node is set aside, so that the client resumes at another one. A client that returns may stay.
    pub(crate) fn leave_when_aside(&mut self) {
        self.was_aside = Some(self.session.worker.clients.service.is_aside());
    }

    /// Lets the client use [`Session::report_progress`]. `None` until the subscription is open.
    pub(crate) fn issue_ticket(&self) -> Option<StreamTicket> {
        let State::Open(subscription) = &self.state else { return None };
        let worker = &subscription.worker;
        StreamTicket::issue(subscription.id, worker.shard.read().config(), &worker.readers)
    }

    /// Keeps the open subscription, and its lag, until the subscriber's [next call](crate::worker::resumes).
    pub(crate) fn await_resume(&mut self, subscriber: Subscriber) {
        let State::Open(Subscription { worker, id, .. }) = &self.state else { unreachable!("the call is not open") };
        let begun_ns = worker.cluster_time.now_ns();
        worker.readers.await_resume(*id);
        worker.errands.announce_call(subscriber, begun_ns);
        let (awaited, replaced) = worker.resumes.insert(subscriber, begun_ns, *id);
        let (keeper, ended) = oneshot::channel::<Subscription>();
        self.keeper = Some(keeper);
        spawn(async move {
            tokio::select! {
                biased;
                _ = replaced => {}
                _ = async { ended.await.ok()?.count_while_absent(subscriber).await } => {}
            }
            drop(awaited);
        });
    }

    fn check_aside(&mut self) -> Result<(), Refusal> {
        let Some(was_aside) = &mut self.was_aside else { return Ok(()) };
        let is_aside = self.session.worker.clients.service.is_aside();
        if !std::mem::replace(was_aside, is_aside) && is_aside {
            return Err(Refusal::new(ErrorCode::NotReady, "this node is set aside, because it keeps stalling"));
        }
        Ok(())
    }

    /// The next `Delivery`, encoded and with a gRPC prefix, or the error that ends the call. Poll only when the
    /// transport has room: unread messages stay in the shard's feed, and cost no memory of their own.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if let Err(refusal) = self.expiry.check(cx).and_then(|()| self.check_aside()) {
            if let State::Open(subscription) = &mut self.state {
                subscription.may_return = true;
            }
            return Poll::Ready(Some(Err(refusal)));
        }
        if !matches!(self.state, State::Open(_)) || !self.run.check(cx) {
            self.read(cx)?;
        }
        match &mut self.state {
            State::Open(subscription) => {
                let mut next = subscription.poll_next(cx);
                if next.is_ready() {
                    self.leave.note_frame();
                } else if !subscription.has_more_here()
                    && let Err(refusal) = self.leave.check(&self.session, cx)
                {
                    next = Poll::Ready(Some(Err(refusal)));
                }
                next.map_err(|refusal| {
                    subscription.may_return = refusal.code.is_retryable();
                    refusal
                })
            }
            State::Asking(opening) => {
                let opened = ready!(opening.as_mut().poll(cx))?;
                self.enter(opened);
                self.poll_next(cx)
            }
            State::Listed(frame) => Poll::Ready(frame.take().map(Ok)),
            State::Opening(deadline) => {
                ready!(deadline.as_mut().poll(cx));
                let reason = format!("no subscription was opened within {} s", OPEN_TIMEOUT.as_secs());
                Poll::Ready(Some(Err(Refusal::new(ErrorCode::TimedOut, reason))))
            }
        }
    }

    fn enter(&mut self, state: State) {
        if let State::Open(subscription) = &state
            && self.omits_idle_heartbeats
        {
            subscription.worker.shard.write().omit_idle_heartbeats(subscription.id);
        }
        self.state = state;
    }

    /// Reads and handles the requests of the client.
    fn read(&mut self, cx: &mut Context<'_>) -> Result<(), Refusal> {
        for _ in 0..TURN_REQUESTS_MAX {
            if self.is_half_closed || matches!(self.state, State::Asking(_) | State::Listed(_)) {
                return Ok(());
            }
            let Poll::Ready(message) = self.requests.poll_next_unpin(cx) else { return Ok(()) };
            let Some(message) = message.transpose()? else {
                self.is_half_closed = true;
                return match self.state {
                    State::Opening(_) => Err(violation("the stream ended without opening a subscription")),
                    State::Asking(_) | State::Open(_) | State::Listed(_) => Ok(()),
                };
            };
            if message.len() > SUBSCRIBE_REQUEST_BYTES_MAX {
                let reason = format!("a request has more than {SUBSCRIBE_REQUEST_BYTES_MAX} bytes");
                return Err(Refusal::new(ErrorCode::LimitExceeded, reason));
            }
            let bytes = Shape::SUBSCRIBE.weigh(&message)?;
            // Decode a copy, because a slice in the subscription would keep the whole request.
            let request = SubscribeRequest::decode(&message[..])
                .map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
            self.handle(request, bytes)?;
        }
        cx.waker().wake_by_ref();
        Ok(())
    }

    fn handle(&mut self, request: SubscribeRequest, bytes: usize) -> Result<(), Refusal> {
        match (&mut self.state, request.request) {
            (State::Opening(_), Some(Request::Open(open))) => {
                if open.stale || !open.until.is_empty() {
                    self.leave.note_finite();
                }
                self.enter(self.session.open(open, bytes, &self.agent)?);
                Ok(())
            }
            (State::Open(subscription), Some(Request::Credit(credit))) => {
                subscription.worker.add_credit(subscription.id, credit);
                Ok(())
            }
            (State::Open(subscription), Some(Request::Progress(progress))) => {
                subscription.worker.note_progress(subscription.id, &progress);
                Ok(())
            }
            (State::Open(subscription), Some(Request::Cursors(_))) => {
                subscription.worker.act(|shard, out| shard.ask_cursors(subscription.id, out));
                Ok(())
            }
            (State::Opening(_), Some(Request::Credit(_) | Request::Progress(_) | Request::Cursors(_)) | None) => {
                Err(violation("the first request must be `open`"))
            }
            (State::Open(_), Some(Request::Open(_))) => Err(violation("the subscription is open already")),
            (State::Open(_), None) => Err(violation("a request holds nothing")),
            (State::Asking(_) | State::Listed(_), _) => unreachable!("a call without a subscription reads one request"),
        }
    }
}

impl<R> Drop for SubscribeCall<R> {
    fn drop(&mut self) {
        if let Some(keeper) = self.keeper.take()
            && let State::Open(subscription) = std::mem::replace(&mut self.state, State::Asking(Box::pin(pending())))
        {
            // The send fails when the subscriber has resumed. That closes the subscription.
            drop(keeper.send(subscription));
        }
    }
}

/// Ends a subscription after [`READY_TIMEOUT`].
pub(super) fn not_begun() -> Refusal {
    Refusal::new(ErrorCode::NotReady, "this node does not have all requested messages at present")
}

fn violation(reason: &'static str) -> Refusal {
    Refusal::new(ErrorCode::ProtocolViolation, reason)
}

impl Subscription {
    /// Discards the frames of an absent subscriber for a while. Unread frames would pin memory, and evicted ones would leave the lag.
    async fn count_while_absent(mut self, subscriber: Subscriber) -> Option<()> {
        let worker = self.worker.clone();
        let _permit = worker.resumes.admit_absent(subscriber)?;
        worker.readers.note_absent(&worker.shard.read(), self.id);
        let discard = async {
            while poll_fn(|cx| self.poll_next(cx)).await.is_some_and(|frame| frame.is_ok()) {
                give_way().await;
            }
        };
        tokio::time::timeout(ABSENCE_MAX, discard).await.ok()
    }

    /// Whether the node is cut off, and the pending subscription waits only for its turn or for its client.
    fn has_more_here(&self) -> bool {
        let worker = &self.worker;
        worker.clients.service.is_cut_off()
            && (!worker.readers.is_waiting(self.id)
                || self.deadline.is_none() && worker.shard.read().may_have_more(self.id))
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Refusal>>> {
        if let Some(deadline) = &mut self.deadline {
            if self.worker.has_begun(self.id) {
                self.deadline = None;
            } else if deadline.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Some(Err(not_begun())));
            }
        }
        let poll = || self.worker.poll_subscription(self.id, cx);
        let Some(bulk) = &mut self.first_frames else { return poll() };
        let next = bulk.poll(cx, poll);
        if self.deadline.is_none() && self.worker.readers.is_waiting(self.id) {
            self.first_frames = None;
        }
        next
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.worker.departed.note(std::mem::take(&mut self.prefix), self.may_return);
        self.worker.close_subscription(self.id);
    }
}

//! Pushes that wait for their outcome.
//!
//! The worker that receives a request divides it among the node's shards. At each shard, the [`Router`] divides the
//! messages among their leaders: this shard, or the same shard of another node. When a former leader rejects messages,
//! the router resends them to the new leader.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use atomic_refcell::{AtomicRef, AtomicRefCell};
use broky_proto::error::{CUT_OFF_REASON, Refusal};
use broky_proto::id::{Epoch, Offset, ProducerId, Sequence, UserId, VBucketId};
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_proto::v1::{ErrorCode, PushResponse, Restored};
use broky_proto::wire::{Push, scan_push};
use broky_shard::{
    Collector, Handed, Handling, Part, PartOutcome, Routed, Router, Target, Ticket, ValueLimit, Waits, Whole,
};
use bytes::Bytes;
use slab::Slab;
use tokio::sync::Notify;

use super::bulk::{Intake, SmallTraffic};
use super::request_bytes::RequestBytes;
use super::{Gauge, Held, ToWorker, Worker, WorkerConfig, now_unix_ns, take_each};
use crate::access::User;
use crate::facts::shortages::Cause;
use crate::helpers::latency::Timer;
use crate::memory::process::Reservation;
use crate::threads::Cell;

/// A request with messages that have no outcome yet.
struct Request {
    collector: Collector,
    waker: Option<Waker>,
    /// Whether the client has closed the stream. The outcome is then dropped.
    is_abandoned: bool,
    /// The size with which this request counts towards the limit in [`Pushes::bytes`] while it waits for other shards
    /// or nodes. 0 when the request no longer counts.
    counted_bytes: usize,
    /// When the request arrived. `None` when the latency histogram does not sample this request.
    begun: Option<Instant>,
}

/// The router of this worker's shard, and the requests of this worker's clients that wait for their outcome.
pub(crate) struct Pushes {
    message_bytes_max: usize,
    router: AtomicRefCell<Router>,
    /// Empty lists for the router's actions. Carrying out an action can cause further ones.
    #[expect(clippy::vec_box, reason = "only the boxes move")]
    spare_routed: AtomicRefCell<Vec<Box<Routed>>>,
    /// Wakes the task that resends messages to new leaders.
    rerouting: Notify,
    requests: Arc<AtomicRefCell<Slab<Request>>>,
    /// Tracks and limits the total size of the requests that wait for an outcome from other shards or nodes.
    pub(crate) bytes: RequestBytes,
    pub(super) small_traffic: SmallTraffic,
    /// Before this time, [bulk](super::bulk) does not wait for room.
    pub(super) waits_for_room_from: Cell<Instant>,
    pub(super) timer: Timer,
}

impl Pushes {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        let shard = &config.shard;
        Self {
            message_bytes_max: config.message_bytes_max,
            router: AtomicRefCell::new(Router::new(shard.me, shard.vbuckets)),
            spare_routed: AtomicRefCell::default(),
            rerouting: Notify::new(),
            requests: Arc::default(),
            bytes: config.in_transit.waiting.clone(),
            small_traffic: config.in_transit.small_traffic.clone(),
            waits_for_room_from: Cell::new(Instant::now()),
            timer: Timer::default(),
        }
    }

    /// The number of requests that wait for their outcome.
    pub(super) fn waiting(&self) -> usize {
        self.requests.borrow().len()
    }

    pub(super) fn wake_all(&self) {
        self.requests.borrow_mut().iter_mut().filter_map(|(_, request)| request.waker.take()).for_each(Waker::wake);
    }

    pub(super) fn router(&self) -> AtomicRef<'_, Router> {
        self.router.borrow()
    }

    /// Registers a request, and adds its size to [`Pushes::bytes`]. The request's outcome, or [`Pushes::release`],
    /// subtracts the size again.
    fn begin(&self, push: &Push, bytes: usize) -> usize {
        let collector = Collector::new(push);
        let begun = if push.is_read { None } else { self.timer.begin() };
        // If all its messages are already rejected, the request is complete. Do not count its bytes, because no outcome
        // will arrive to subtract them again.
        let bytes = if collector.is_complete() || bytes == 0 { 0 } else { bytes + size_of_val(&push.entries[..]) };
        self.bytes.resize(0, bytes);
        let request = Request { collector, waker: None, is_abandoned: false, counted_bytes: bytes, begun };
        self.requests.borrow_mut().insert(request)
    }

    fn ticket(&self, key: usize, is_silent: bool) -> PushTicket {
        let requests = self.requests.clone();
        PushTicket { requests, key, is_done: false, proof: Proof::Unneeded, is_silent, _rejections: Held::default() }
    }

    /// Stops counting a request in [`Pushes::bytes`]. Call this when this worker's shard has copied the messages, and
    /// no other shard or node needs the request.
    pub(super) fn release(&self, key: usize) {
        if let Some(request) = self.requests.borrow_mut().get_mut(key) {
            self.bytes.resize(std::mem::take(&mut request.counted_bytes), 0);
        }
    }

    /// Adds an outcome to a request. Wakes the client's stream when the request is complete.
    fn handle_outcome(&self, key: usize, outcome: PartOutcome) {
        let mut requests = self.requests.borrow_mut();
        let Some(request) = requests.get_mut(key) else { return };
        if !request.collector.take(outcome) {
            return;
        }
        self.timer.end(request.begun);
        self.bytes.resize(std::mem::take(&mut request.counted_bytes), 0);
        if request.is_abandoned {
            requests.remove(key);
        } else if let Some(waker) = request.waker.take() {
            waker.wake();
        }
    }
}

impl Worker {
    /// Takes an encoded `PushRequest` and passes its messages to the shards and nodes that lead their vbuckets.
    ///
    /// # Errors
    /// When the request as a whole is invalid. Nothing was stored then.
    pub(crate) fn push(self: &Arc<Self>, request: Bytes) -> Result<PushTicket, Refusal> {
        let push = scan(&request, self.pushes.message_bytes_max)?;
        Ok(self.push_scanned(request, push))
    }

    /// Does the same as [`Worker::push`] for a user. Rejects the messages that the user may not push.
    ///
    /// Only a stream has an `intake`, and so bulk. Single calls must keep the order of their arrival.
    pub(crate) fn push_as(
        self: &Arc<Self>,
        user: &User,
        gauge: &Gauge,
        (request, other_form): (Bytes, Option<(ProducerId, Sequence)>),
        intake: Option<&mut Intake>,
    ) -> Result<PushTicket, Refusal> {
        let mut push = scan(&request, self.pushes.message_bytes_max)?;
        push.other_form = other_form;
        gauge.note_pushed(
            user.full_name(),
            || request.len(),
            &push.entries,
            |entry| {
                let message = entry.message.of(&request);
                (entry.key.of(message), message.len())
            },
        );
        let forbidden = user.reject_forbidden(&request, &mut push);
        self.clients.access.note_denied(user, forbidden, "push");
        self.check_reach(&push)?;
        if push.has_retained {
            push.user = user.id;
        }
        if push.has_terms {
            check_terms(user, &request, &mut push);
        }
        // An empty message takes two bytes, and its rejection or position takes many more.
        self.check_room(ANSWER_BYTES * if push.want_positions { push.messages() } else { push.rejected.len() })?;
        let is_dense = request.len() < DENSE_BYTES * push.messages();
        let reservation =
            if is_dense { Reservation::new(ROUTED_BYTES * push.messages())? } else { Reservation::default() };
        let rejections = Held::new(&self.clients.incomplete, ANSWER_BYTES * push.rejected.len(), reservation);
        let mut ticket = self.push_admitted(request, push, intake);
        ticket._rejections = rejections;
        Ok(ticket)
    }

    #[inline]
    fn push_admitted(self: &Arc<Self>, request: Bytes, mut push: Push, intake: Option<&mut Intake>) -> PushTicket {
        let Some(intake) = intake else {
            self.pushes.small_traffic.note_if_small(&request, &push);
            let proof = Proof::demand(&mut push);
            let mut ticket = self.push_scanned(request, push);
            ticket.proof = proof;
            return ticket;
        };
        let bulk = intake.sort(&self.pushes.small_traffic, &request, &push);
        let Some(guard) = bulk.filter(|_| self.pushes.bytes.may_wait(request.len())) else {
            return self.push_scanned(request, push);
        };
        let key = self.pushes.begin(&push, request.len());
        let is_silent = push.is_silent;
        self.hand_out_bulk(key, request, push, guard);
        self.pushes.ticket(key, is_silent)
    }

    /// Pushes messages whose sizes and permissions the caller has checked. The user's limit for retained values applies.
    pub(super) fn push_checked(self: &Arc<Self>, user: UserId, request: Bytes) -> Result<PushTicket, Refusal> {
        let push = Push { user, ..scan(&request, MESSAGE_BYTES_HARD_MAX)? };
        self.pushes.small_traffic.note_if_small(&request, &push);
        Ok(self.push_scanned(request, push))
    }

    /// Passes a request of [`broky_proto::read`] to the leaders, and waits for their answers.
    pub(super) async fn read(self: &Arc<Self>, (request, read): (Bytes, Push)) -> Result<PartOutcome, Refusal> {
        self.pushes.small_traffic.note_if_small(&request, &read);
        let mut ticket = self.push_scanned(request, read);
        let collector = tokio::time::timeout(READ_TIMEOUT, poll_fn(|cx| ticket.poll_collector(cx))).await;
        let reason = "no leader answers the read, so this node may be cut off; `stale` allows an old answer";
        collector.map(Collector::into_part).map_err(|_| Refusal::new(ErrorCode::NotReady, reason))
    }

    /// Asks the leaders of these vbuckets where the acknowledged messages end.
    pub(super) async fn ends(self: &Arc<Self>, vbuckets: &[VBucketId]) -> Result<Vec<(VBucketId, Offset)>, Refusal> {
        let request = broky_proto::read::ends(self.shard.read().config().vbuckets, vbuckets);
        self.read(request).await?.into_ends()
    }

    pub(super) fn forget_failures(&self, producer: ProducerId) {
        for inbox in &self.inboxes {
            // The send fails only when the node stops.
            let _ = inbox.send(ToWorker::ForgetFailures(producer));
        }
    }

    fn push_scanned(self: &Arc<Self>, request: Bytes, push: Push) -> PushTicket {
        let pushes = &self.pushes;
        let handling = if pushes.bytes.may_wait(request.len()) { Handling::Route } else { Handling::Refuse };
        let is_silent = push.is_silent;
        let key = pushes.begin(&push, if handling == Handling::Route { request.len() } else { 0 });
        if self.hand_out(request, push, (Waits::Request(key), handling)) {
            pushes.release(key);
        }
        pushes.ticket(key, is_silent)
    }

    /// Stores messages that the node itself creates, such as group records. This worker's shard must lead their
    /// vbuckets in `epoch`. Otherwise the shard rejects the messages, and they are not forwarded to the new leader.
    pub(super) fn push_in_epoch(
        self: &Arc<Self>,
        request: Bytes,
        epoch: Epoch,
        value_limit: ValueLimit,
    ) -> Result<PushTicket, Refusal> {
        let mut push = scan(&request, MESSAGE_BYTES_HARD_MAX)?;
        push.epochs = vec![epoch; push.entries.len()];
        let key = self.pushes.begin(&push, request.len());
        let ticket = Ticket { home: self.id(), waits: Waits::Request(key) };
        let now = self.push_time(&push);
        self.act_quickly(|shard, out| shard.push_with(value_limit, now, &request, &push, ticket, out));
        self.pushes.release(key);
        Ok(self.pushes.ticket(key, false))
    }

    /// Runs an operation on the router, and carries out the actions that it requests. Returns whether the router has
    /// passed a whole request to the shard, and so keeps no part of it.
    pub(super) fn route(self: &Arc<Self>, decide: impl FnOnce(&mut Router, &mut Routed)) -> bool {
        let mut routed = self.pushes.spare_routed.borrow_mut().pop().unwrap_or_default();
        decide(&mut self.pushes.router.borrow_mut(), &mut routed);
        let (home, is_whole) = (self.id(), routed.whole.is_some());
        take_each(&mut routed.outcomes, |reply| match reply.ticket.home == home {
            true => self.reply(reply.ticket.waits, reply.outcome),
            false => self.act_quickly(|_, out| out.replies.push(reply)),
        });
        if let Some(Whole { ticket, bytes, push }) = &routed.whole {
            self.store(bytes, push, *ticket);
            routed.whole = None;
        }
        take_each(&mut routed.parts, |Part { id, to, request, push }| match to {
            Target::Local => self.store(&request, &push, Ticket { home, waits: Waits::Part(id) }),
            Target::Node(member) => self.forward(member, id, &request, &push),
        });
        // After a failover, the lists can be long.
        if routed.parts.capacity() + routed.outcomes.capacity() <= SPARE_ACTIONS_MAX {
            self.pushes.spare_routed.borrow_mut().push(routed);
        }
        if self.pushes.router.borrow().next_timeout().is_some() {
            self.pushes.rerouting.notify_one();
        }
        is_whole
    }

    /// Resends messages once the new leader of their vbucket is known. When a message's deadline passes first, the
    /// router gives up, and reports the failure in the request's outcome.
    pub(super) async fn keep_rerouting(self: Arc<Self>) {
        loop {
            let next = self.pushes.router.borrow().next_timeout();
            match next {
                None => self.pushes.rerouting.notified().await,
                Some(at) => {
                    tokio::time::sleep(at.since(self.peers.now()).max(REROUTE_MIN)).await;
                    self.route(|router, out| router.handle_timeout(self.peers.now(), out));
                }
            }
        }
    }

    /// Passes a scanned request to the shards of this node that own its messages. Returns whether this worker's shard has
    /// copied all messages, so that nothing holds the request's bytes any more.
    pub(super) fn hand_out(self: &Arc<Self>, request: Bytes, push: Push, how: (Waits, Handling)) -> bool {
        if self.shard.read().owns_all(&push) {
            let (waits, handling) = how;
            return self.take_handed(Handed { ticket: Ticket { home: self.id(), waits }, handling, request, push });
        }
        let messages = push.entries.len();
        let Some(own) = self.pass_on(|shard, out| shard.hand_out(request, push, how, out)) else { return false };
        let has_all = own.push.entries.len() == messages;
        self.take_handed(own) && has_all
    }

    /// Takes the messages of a request that belong to this worker's shard. Returns whether the shard has copied them all.
    pub(super) fn take_handed(self: &Arc<Self>, Handed { ticket, handling, request, push }: Handed) -> bool {
        match handling {
            Handling::Route => {
                self.route(|router, out| router.push(|| self.peers.task_time(), ticket, request, push, out))
            }
            Handling::Refuse => {
                self.hub.shortages.note(Cause::Overload);
                self.route(|router, out| router.refuse(ticket, push, "too many pushes wait for their outcome", out))
            }
            Handling::Store => {
                self.store(&request, &push, ticket);
                true
            }
        }
    }

    fn store(self: &Arc<Self>, request: &Bytes, push: &Push, ticket: Ticket) {
        let now = self.push_time(push);
        self.act_quickly(|shard, out| shard.push(now, request, push, ticket, out));
    }

    /// Handles the outcome of messages that this worker has passed to a shard.
    pub(super) fn reply(self: &Arc<Self>, waits: Waits, outcome: PartOutcome) {
        match waits {
            Waits::Request(key) => self.pushes.handle_outcome(key, outcome),
            Waits::Part(id) => {
                self.route(|router, out| router.handle_outcome(self.peers.task_time(), id, outcome, out));
            }
            Waits::Forwarded(key) => self.forwards.handle_outcome(key, outcome),
        }
    }
}

/// The memory of the rejection or the position of one message.
const ANSWER_BYTES: usize = 96;

/// The memory of a message while it is routed, stored and answered, besides its bytes.
const ROUTED_BYTES: usize = 256;
/// With shorter messages on average, a request takes far more memory than its traffic shows.
const DENSE_BYTES: usize = 16;

/// The most room for actions that a spare list of the router keeps.
const SPARE_ACTIONS_MAX: usize = 256;

/// The shortest pause between two attempts to resend messages.
const REROUTE_MIN: Duration = Duration::from_millis(1);

/// A read outlasts a failover. It ends before a client's own limit of 5 s, so that the client learns the reason.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// A handle with which the caller waits for the outcome of one push. If the handle is dropped early, the outcome is
/// discarded.
pub(crate) struct PushTicket {
    requests: Arc<AtomicRefCell<Slab<Request>>>,
    key: usize,
    is_done: bool,
    /// Whether the client does not wait for the answer.
    pub(super) is_silent: bool,
    pub(super) proof: Proof,
    _rejections: Held,
}

/// How a single call learns that its duplicates are really stored.
#[derive(Clone, Copy)]
pub(super) enum Proof {
    Unneeded,
    /// The response has positions, even if the client has not asked for them.
    ByPositions {
        are_wanted: bool,
        producer: ProducerId,
    },
}

impl Proof {
    fn demand(push: &mut Push) -> Self {
        if push.producer.0 == 0 || !push.needs_proof() || push.sequence.is_retry_key() {
            return Self::Unneeded;
        }
        Self::ByPositions { are_wanted: std::mem::replace(&mut push.want_positions, true), producer: push.producer }
    }
}

impl PushTicket {
    /// Returns the outcome when it is complete. After that, every call returns `Pending`.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<PushResponse> {
        self.poll_collector(cx).map(Collector::into_response)
    }

    /// The response of a node that is cut off. The messages can still be stored.
    pub(super) fn unknown(&self) -> PushResponse {
        let requests = self.requests.borrow();
        let Some(request) = requests.get(self.key) else { unreachable!("a pending ticket has its request") };
        request.collector.unknown(ErrorCode::NotReady, CUT_OFF_REASON)
    }

    fn poll_collector(&mut self, cx: &mut Context<'_>) -> Poll<Collector> {
        let mut requests = self.requests.borrow_mut();
        let Some(request) = requests.get_mut(self.key).filter(|_| !self.is_done) else { return Poll::Pending };
        if !request.collector.is_complete() {
            request.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        self.is_done = true;
        Poll::Ready(requests.remove(self.key).collector)
    }
}

impl Drop for PushTicket {
    fn drop(&mut self) {
        if self.is_done {
            return;
        }
        let mut requests = self.requests.borrow_mut();
        let Some(request) = requests.get_mut(self.key) else { return };
        if request.collector.is_complete() {
            requests.remove(self.key);
        } else {
            request.is_abandoned = true;
        }
    }
}

fn scan(request: &[u8], message_bytes_max: usize) -> Result<Push, Refusal> {
    scan_push(request, message_bytes_max).map_err(|(code, text)| Refusal::new(code, text))
}

/// Rejects the messages whose terms exceed the user's permissions or a limit.
#[cold]
fn check_terms(user: &User, request: &[u8], push: &mut Push) {
    let unix_ns = now_unix_ns();
    push.check_terms(request, |message, fields, terms| {
        let is_value = |it: &Restored| it.is_value && it.group.is_empty() && fields.retain;
        match terms.restored(message).filter(|it| !is_value(it) && !user.may_join(&it.group)) {
            Some(_) => {
                Err(Refusal::new(ErrorCode::Denied, format!("{} may not restore the jobs of this group", user.name)))
            }
            None => terms.check_delay(fields, unix_ns),
        }
    });
}

//! Admits the requests of a worker's clients, passes them to its core, and lets their calls wait for the outcomes.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use broky_host::worker::{RequestId, Steps, scan_for_owner};
use broky_proto::error::Refusal;
use broky_proto::id::{Offset, ProducerId, Sequence, VBucketId};
use broky_proto::read;
use broky_proto::v1::{ErrorCode, PushResponse, Restored};
use broky_proto::wire::{Push, scan_push};
use broky_records::Route;
use broky_shard::{Collector, PartOutcome};
use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use super::bulk::{Intake, Pacer, SmallTraffic};
use super::session::note_push;
use super::{Gauge, Worker, WorkerConfig, now_unix_ns};
use crate::access::User;
use crate::helpers::latency::Timer;
use crate::memory::account::{COVERED_BYTES, Charge, Purpose};
use crate::threads::spawn;

/// The task that waits for the outcome of a request.
pub(super) struct Caller {
    waker: Option<Waker>,
    /// When the request arrived. `None` when the latency histogram does not sample this request.
    begun: Option<Instant>,
}

/// The limits and the measurements of a worker's requests.
pub(crate) struct Pushes {
    message_bytes_max: usize,
    /// Wakes the task that resends messages to new leaders.
    pub(super) rerouting: Notify,
    pub(super) small_traffic: SmallTraffic,
    pacer: Pacer,
    pub(super) timer: Timer,
    /// The request for the ends of all vbuckets. Each list of values needs it, and a copy is far cheaper than a new one.
    all_ends: OnceLock<(Bytes, Push)>,
}

impl Caller {
    pub(super) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Pushes {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        Self {
            message_bytes_max: config.message_bytes_max,
            rerouting: Notify::new(),
            small_traffic: config.in_transit.small_traffic.clone(),
            pacer: Pacer::new(config.in_transit.small_traffic.clone()),
            timer: Timer::default(),
            all_ends: OnceLock::new(),
        }
    }

    fn caller(&self, push: &Push) -> Caller {
        let is_measured = !push.is_read && !push.entries.is_empty();
        let begun = if is_measured { self.timer.begin() } else { None };
        Caller { waker: None, begun }
    }

    /// Wakes the caller of a complete request.
    pub(super) fn answer(&self, mut caller: Caller) {
        self.timer.end(caller.begun);
        caller.wake();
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
        if let Some(harness) = &self.clients.harness {
            note_push(harness, &request, &push);
        }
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
        self.clients.service.check_reach(&self.peers, &push)?;
        if push.has_retained {
            push.user = user.id;
        }
        if push.has_terms {
            check_terms(user, &request, &mut push);
        }
        // An empty message takes two bytes, and its rejection or position takes many more.
        let answers = if push.want_positions { push.messages() } else { push.rejected.len() };
        let account = &self.clients.account;
        account.check(Purpose::Request, ANSWER_BYTES * answers)?;
        let is_dense = request.len() < DENSE_BYTES * push.messages();
        let routed_bytes = if is_dense { ROUTED_BYTES * push.messages() } else { 0 };
        let rejected_bytes = ANSWER_BYTES * push.rejected.len();
        let mut charges = None;
        if routed_bytes + rejected_bytes > COVERED_BYTES {
            let routed = account.take(Purpose::Decoding, routed_bytes)?;
            charges = Some(Box::new([routed, account.force(Purpose::Request, rejected_bytes)]));
        }
        let mut ticket = self.push_admitted(request, push, intake);
        ticket._charges = charges;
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
        let Some(guard) = intake.sort(&self.pushes.small_traffic, &request, &push) else {
            return self.push_scanned(request, push);
        };
        let is_silent = push.is_silent;
        let caller = self.pushes.caller(&push);
        let (id, steps) = self.pass_on(|core, node, out| core.begin_steps(node, request, push, caller, out));
        if let Some(steps) = steps {
            // In a task of its own, each message gets an outcome even when the call ends.
            spawn(self.clone().push_bulk(steps, guard));
        }
        PushTicket::new(self, id, is_silent)
    }

    async fn push_bulk(self: Arc<Self>, steps: Steps, _guard: oneshot::Sender<()>) {
        let push_step =
            |steps: &mut Steps, step| self.pass_on(|core, node, out| core.push_step(node, steps, step, out));
        self.pushes.pacer.run(&self.shard, &self.inboxes, steps, push_step).await;
    }

    /// Pushes the messages of an owner of records, which has checked their sizes and permissions.
    pub(super) fn push_for_owner(self: &Arc<Self>, route: Route, request: Bytes) -> Result<PushTicket, Refusal> {
        let push = scan_for_owner(&request, route)?;
        if matches!(route, Route::Leaders(_)) {
            self.pushes.small_traffic.note_if_small(&request, &push);
        }
        let caller = self.pushes.caller(&push);
        let id = self.pass_on(|core, node, out| core.push_for_owner(node, route, request, push, caller, out));
        Ok(PushTicket::new(self, id, false))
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
        self.read(self.request_for_ends(vbuckets)).await?.into_ends()
    }

    pub(super) fn request_for_ends(&self, vbuckets: &[VBucketId]) -> (Bytes, Push) {
        let count = self.shard.read().config().vbuckets;
        let build = || read::ends(count, vbuckets);
        let is_all = count.iter().eq(vbuckets.iter().copied());
        if is_all { self.pushes.all_ends.get_or_init(build).clone() } else { build() }
    }

    fn push_scanned(self: &Arc<Self>, request: Bytes, push: Push) -> PushTicket {
        let is_silent = push.is_silent;
        let caller = self.pushes.caller(&push);
        let id = self.pass_on(|core, node, out| core.push(node, request, push, caller, out));
        PushTicket::new(self, id, is_silent)
    }
}

/// The memory of the rejection or the position of one message.
const ANSWER_BYTES: usize = 96;

/// The memory of a message while it is routed, stored and answered, besides its bytes.
const ROUTED_BYTES: usize = 256;
/// With shorter messages on average, a request takes far more memory than its traffic shows.
const DENSE_BYTES: usize = 16;

/// A read outlasts a failover. It ends before a client's own limit of 5 s, so that the client learns the reason.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// A handle with which the caller waits for the outcome of one push. If the handle is dropped early, the outcome is
/// discarded.
pub(crate) struct PushTicket {
    worker: Arc<Worker>,
    id: RequestId,
    is_done: bool,
    /// Whether the client does not wait for the answer.
    pub(super) is_silent: bool,
    pub(super) proof: Proof,
    /// `None` for a usual request, whose bytes show its cost.
    _charges: Option<Box<[Charge; 2]>>,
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
    fn new(worker: &Arc<Worker>, id: RequestId, is_silent: bool) -> Self {
        let worker = worker.clone();
        Self { worker, id, is_done: false, is_silent, proof: Proof::Unneeded, _charges: None }
    }

    /// Returns the outcome when it is complete. After that, every call returns `Pending`.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<PushResponse> {
        self.poll_collector(cx).map(Collector::into_response)
    }

    /// The response of a node that is cut off. The messages can still be stored.
    pub(super) fn unknown(&self) -> PushResponse {
        self.worker.shard.core().requests.outcomes(self.id).cut_off()
    }

    fn poll_collector(&mut self, cx: &mut Context<'_>) -> Poll<Collector> {
        if self.is_done {
            return Poll::Pending;
        }
        match self.worker.shard.core_mut().requests.take(self.id) {
            Ok(collector) => {
                self.is_done = true;
                Poll::Ready(collector)
            }
            Err(caller) => {
                caller.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for PushTicket {
    fn drop(&mut self) {
        if !self.is_done {
            self.worker.shard.core_mut().requests.abandon(self.id);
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

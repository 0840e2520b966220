//! Routes pushed messages to their leaders, and resends them after a leader change.
//!
//! Any node accepts any push. Its router sends each message to the leader of the message's vbucket, as named by the
//! newest cluster map. After a leader change, the old leader rejects messages, or its link breaks before it answers.
//! The router resends these messages to the new leader until their deadline.
//!
//! **Invariant:** the messages of one vbucket reach its leaders in the order in which they arrived here. Leaders rely
//! on this to keep each producer's order ([`broky_replication::ProducerOrder`]). Three rules ensure it:
//!
//! - While a leader has not answered all messages of a vbucket, the vbucket is *pinned* to this leader and its epoch.
//!   New messages go there too, even if a newer map names another leader.
//! - While messages of a vbucket wait to be resent, later ones wait behind them.
//! - A leader rejects messages that were sent for another leader epoch. Otherwise a node that loses and regains the
//!   lead could reject an earlier message and store a later one.
//!
//! When a message fails with a retryable error, the router rejects its producer's later messages for that vbucket until
//! the retry arrives ([`super::order`]).
//!
//! If a message has no producer id, a leader cannot recognise a duplicate of it. If such a message may have been
//! stored, the router does not resend it, and reports the outcome `unknown`. A [read](Push::is_read) changes nothing,
//! so the router always resends it.
//!
//! A lone node leads every vbucket. Its router passes each request on undivided ([`Whole`]), and does not track or
//! resend it. No leader change can affect such a request, even when a second node joins. That node must copy a vbucket
//! before it can lead, and by then the request is answered.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::error::Cause;
use broky_proto::forward;
use broky_proto::id::{Epoch, Member, ProducerId, VBucketCount, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::ErrorCode;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Entry, Fields, Push, Terms};
use broky_replication::Append;
use broky_ring::map::ClusterMap;
use bytes::Bytes;

use super::order::ProducerOrders;
use super::targets::Groups;
use crate::ids::{PartId, Ticket};
use crate::outcome::reason::Reason;
use crate::outcome::{Exception, ExceptionKind, PartOutcome, Reply, exception};

/// How long the router keeps resending a message that has a producer id. An attempt that is unanswered at the deadline
/// may take another second. The sum must stay below 3 s, the time after which a client switches to another node.
const DEADLINE: Duration = Duration::from_millis(1_500);
/// How long the router keeps resending a message that has no producer id. Clients do not retry such a message, so this
/// deadline must outlast a failover.
const DEADLINE_ALONE: Duration = Duration::from_secs(5);
/// Delay before the router resends messages that were rejected with `NotLeader`. A newer cluster map ends the delay
/// early.
const PAUSE: Duration = Duration::from_millis(20);

/// The destination of messages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Target {
    /// The router's own shard.
    Local,
    /// Another node's process.
    Node(Member),
}

/// A request that goes undivided to the shard of a lone node. Its outcomes bypass the router.
#[derive(Debug)]
pub struct Whole {
    /// The ticket of the request, as passed to [`Router::push`].
    pub ticket: Ticket,
    /// The request's bytes.
    pub bytes: Bytes,
    /// The scanned request.
    pub push: Push,
}

/// The messages of one request that go to one shard or node.
#[derive(Clone, Debug)]
pub struct Part {
    /// Identifies the part when its outcome is reported.
    pub id: PartId,
    /// The shard or node that has to store the messages.
    pub to: Target,
    /// The request's bytes.
    pub request: Bytes,
    /// The scanned request, with the part's messages only.
    pub push: Arc<Push>,
}

impl Part {
    /// Copies the messages into a frame for another node. No limit counts that copy, so make it only when the link can send it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        forward::encode(self.id.0, &self.request, &self.push)
    }
}

/// Actions that a router requests, because it does no I/O itself. Its caller carries them out after each call.
#[derive(Debug, Default)]
pub struct Routed {
    /// A request that the caller has to pass undivided to the router's shard. Only the router of a lone node sets this.
    pub whole: Option<Whole>,
    /// Parts to hand to their targets, in this order.
    pub parts: Vec<Part>,
    /// Outcomes to report to the requests.
    pub outcomes: Vec<Reply>,
}

#[derive(Clone, Copy, Default, Debug)]
struct Traffic {
    /// The leader and epoch to which the vbucket's unanswered messages were sent. Later messages go to the same leader,
    /// so that they stay in order.
    pinned: Option<(Target, Epoch)>,
    unanswered: u32,
    /// Number of this vbucket's messages that wait to be sent or resent.
    waiting: u32,
}

/// Messages of one request. They wait to be sent, or for their leader's answer.
#[derive(Clone, Debug)]
struct Batch {
    ticket: Ticket,
    /// The number of the request, in order of arrival.
    arrival: u64,
    bytes: Bytes,
    push: Arc<Push>,
    deadline: Timestamp,
    /// Whether a former leader has already rejected these messages.
    was_misdirected: bool,
    /// Whether a leader may already have stored these messages. True if the router sent them, and the link broke before
    /// the answer.
    is_in_doubt: bool,
}

/// Routes the messages that this node's clients push to the vbuckets of one shard.
#[derive(Debug)]
pub struct Router {
    me: Member,
    vbuckets: VBucketCount,
    /// Whether this node leads every vbucket, and there is no other node that could take over a lead.
    is_alone: bool,
    /// Per vbucket: its leader, and the leader's epoch.
    leaders: VBucketMap<Option<(Target, Epoch)>>,
    traffic: VBucketMap<Traffic>,
    unanswered: BTreeMap<PartId, (Target, Batch)>,
    waiting: VecDeque<Batch>,
    orders: ProducerOrders,
    arrivals: u64,
    resend_at: Timestamp,
    next: u64,
}

impl Router {
    /// Creates a router for one shard. It knows no leader before the first [`Router::handle_map`].
    #[must_use]
    pub fn new(me: Member, vbuckets: VBucketCount) -> Self {
        Self {
            me,
            vbuckets,
            is_alone: false,
            leaders: VBucketMap::new(vbuckets, |_| None),
            traffic: VBucketMap::new(vbuckets, |_| Traffic::default()),
            unanswered: BTreeMap::new(),
            waiting: VecDeque::new(),
            orders: ProducerOrders::default(),
            arrivals: 0,
            resend_at: Timestamp::default(),
            next: 0,
        }
    }

    /// Applies a newer map, and sends waiting messages to their new leaders.
    pub fn handle_map(&mut self, now: Timestamp, map: &ClusterMap, out: &mut Routed) {
        for ((_, vbucket), leader) in map.vbuckets().zip(self.leaders.values_mut()) {
            let target = |leader| if leader == self.me { Target::Local } else { Target::Node(leader) };
            *leader = vbucket.leader.map(|leader| (target(leader), vbucket.epoch));
        }
        let is_own = |leader: &Option<(Target, Epoch)>| matches!(leader, Some((Target::Local, _)));
        self.is_alone = map.nodes().count() <= 1 && self.leaders.values().all(is_own);
        self.resend_at = now;
        self.handle_timeout(now, out);
    }

    /// Routes a scanned request. The router labels the request's outcomes with `ticket`.
    ///
    /// `now` is a closure so that a lone node need not read the clock. The router needs the time only for the resend
    /// deadline, and never resends a [`Whole`] request.
    pub fn push(
        &mut self,
        now: impl FnOnce() -> Timestamp,
        ticket: Ticket,
        bytes: Bytes,
        push: Push,
        out: &mut Routed,
    ) {
        if self.is_alone && self.is_clear(push.producer) {
            out.whole = Some(Whole { ticket, bytes, push });
            return;
        }
        self.arrivals += 1;
        let deadline = now().plus(if push.producer == ProducerId(0) { DEADLINE_ALONE } else { DEADLINE });
        let (arrival, push) = (self.arrivals, Arc::new(push));
        let batch = Batch { ticket, arrival, bytes, push, deadline, was_misdirected: false, is_in_doubt: false };
        let batch = self.refuse_after_failures(batch, out);
        self.dispatch(batch, out, |router, vbucket| {
            let traffic = router.traffic.at(vbucket);
            match traffic.pinned {
                _ if traffic.waiting > 0 => None,
                Some(pinned) => Some(pinned),
                None => *router.leaders.at(vbucket),
            }
        });
    }

    /// Rejects a whole request as `Overloaded`. Until the producer retries the request, the router also rejects the
    /// producer's later messages for the same vbuckets.
    pub fn refuse(&mut self, ticket: Ticket, push: Push, reason: &str, out: &mut Routed) {
        let kind = ExceptionKind::Rejected { code: ErrorCode::Overloaded, reason: reason.to_owned().into() };
        let exceptions: Vec<Exception> =
            push.entries.iter().map(|entry| Exception { index: entry.index, kind: kind.clone() }).collect();
        self.arrivals += 1;
        let (arrival, push) = (self.arrivals, Arc::new(push));
        let (deadline, is_in_doubt) = (Timestamp::default(), false);
        let batch = Batch { ticket, arrival, bytes: Bytes::new(), push, deadline, was_misdirected: false, is_in_doubt };
        self.note_failures(&batch, &exceptions);
        let outcome = PartOutcome { messages: len(&batch), exceptions, positions: Vec::new() };
        out.outcomes.push(Reply { ticket, outcome });
    }

    /// Handles the answer of a shard or node. If that target rejected messages because it does not lead their vbucket,
    /// the router resends them.
    pub fn handle_outcome(&mut self, now: Timestamp, id: PartId, outcome: PartOutcome, out: &mut Routed) {
        let Some((_, batch)) = self.unanswered.remove(&id) else { return };
        self.answered(&batch);
        let (misdirected, mut rest): (Vec<Exception>, Vec<Exception>) =
            outcome.exceptions.into_iter().partition(|exception| is_misdirected(&exception.kind));
        rest.iter_mut().for_each(|exception| name_failed_condition(&batch, exception));
        if batch.is_in_doubt {
            // An earlier attempt may have stored the rejected messages, so their outcome is `unknown`.
            rest.iter_mut().for_each(doubt);
        }
        let mut entries = Vec::new();
        if !misdirected.is_empty() {
            let mut again = misdirected.iter().map(|exception| exception.index).peekable();
            let is_again = |entry: &&Entry| again.next_if(|index| *index == entry.index).is_some();
            entries.extend(batch.push.entries.iter().filter(is_again).copied());
        }
        let messages = len(&batch) - u32::try_from(entries.len()).unwrap_or_default();
        if messages > 0 {
            self.note_committed(&batch, &misdirected, &rest);
            self.note_failures(&batch, &rest);
            let outcome = PartOutcome { messages, exceptions: rest, positions: outcome.positions };
            out.outcomes.push(Reply { ticket: batch.ticket, outcome });
        }
        if entries.is_empty() {
            return;
        }
        self.resend_at = self.resend_at.max(now.plus(PAUSE));
        // The former leader may have held the messages beyond their deadline, because its links were full. A producer
        // then resends them itself, straight to the new leader.
        let is_renewed = !batch.was_misdirected && batch.push.producer == ProducerId(0);
        let deadline = if is_renewed { batch.deadline.max(now.plus(DEADLINE)) } else { batch.deadline };
        self.wait(Batch { deadline, was_misdirected: true, ..with_entries(&batch, entries, Vec::new()) });
        self.handle_timeout(now, out);
    }

    /// Handles a broken link to another process. `unsent` lists the parts that certainly never left this node. The
    /// other process may have stored any other part.
    pub fn handle_link_down(&mut self, now: Timestamp, member: Member, unsent: &[PartId], out: &mut Routed) {
        for id in self.unanswered_at(member) {
            let Some((_, mut batch)) = self.unanswered.remove(&id) else { continue };
            self.answered(&batch);
            let is_sent = !unsent.contains(&id) && !batch.push.is_read;
            if is_sent && batch.push.producer == ProducerId(0) {
                out.outcomes.push(end(&batch, true, "the link to the vbucket's leader broke"));
                continue;
            }
            batch.is_in_doubt |= is_sent;
            self.wait(batch);
        }
        self.resend_at = self.resend_at.max(now.plus(PAUSE));
        self.handle_timeout(now, out);
    }

    /// Sends waiting messages to their leaders, and fails those that reached their deadline.
    pub fn handle_timeout(&mut self, now: Timestamp, out: &mut Routed) {
        if self.waiting.is_empty() {
            return;
        }
        let may_send = now >= self.resend_at;
        // Two flags per vbucket keep its messages in order:
        // - `held`: a message has to keep waiting, so all later messages wait too.
        // - `begun`: this call has sent a message, so later messages may follow without waiting for its answer.
        let mut held = VBucketMap::new(self.vbuckets, |_| false);
        let mut begun = VBucketMap::new(self.vbuckets, |_| false);
        for batch in std::mem::take(&mut self.waiting) {
            self.update_traffic(&batch, |traffic| traffic.waiting -= 1);
            if now >= batch.deadline {
                let timed_out = end(&batch, batch.is_in_doubt, "no leader took the message in time");
                self.note_failures(&batch, &timed_out.outcome.exceptions);
                out.outcomes.push(timed_out);
                continue;
            }
            // Repeat the order check. While this batch waited, earlier messages of its producer may have been rejected.
            // Then this batch's messages for the same vbuckets must be rejected too, or they would overtake the
            // retries.
            let batch = self.refuse_after_failures(batch, out);
            self.dispatch(batch, out, |router, vbucket| {
                // Wait until earlier messages of the vbucket are answered: the router may have to resend them first.
                let is_free = router.traffic.at(vbucket).unanswered == 0 || *begun.at(vbucket);
                let target = router.leaders.at(vbucket).filter(|_| may_send && is_free && !held.at(vbucket));
                let marks = if target.is_some() { &mut begun } else { &mut held };
                *marks.at_mut(vbucket) = true;
                target
            });
        }
        if may_send && !self.waiting.is_empty() {
            self.resend_at = now.plus(PAUSE);
        }
    }

    /// Stops waiting for the retries of a producer. This keeps its order only if it sends one request at a time.
    pub fn forget_failures(&mut self, producer: ProducerId) {
        self.orders.remove(producer);
    }

    /// The parts that were sent to another node's process and have no outcome yet.
    #[must_use]
    pub fn unanswered_at(&self, member: Member) -> Vec<PartId> {
        self.unanswered.iter().filter(|(_, (to, _))| *to == Target::Node(member)).map(|(id, _)| *id).collect()
    }

    /// Whether the oldest unanswered part at a process is overdue, and has only messages that other nodes lead by now. The
    /// caller should then close the link. Its queue would only be rejected, and until then it blocks these vbuckets.
    #[must_use]
    pub fn is_stuck_at(&self, now: Timestamp, member: Member) -> bool {
        let there = Target::Node(member);
        let has_moved =
            |entry: &Entry| self.leaders.at(self.vbuckets.vbucket_of(entry.token)).is_some_and(|(to, _)| to != there);
        let oldest = self.unanswered.values().find(|(to, _)| *to == there);
        oldest.is_some_and(|(_, batch)| now >= batch.deadline && batch.push.entries.iter().all(has_moved))
    }

    /// When to call [`Router::handle_timeout`]; `None` while no message waits.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Timestamp> {
        (!self.waiting.is_empty()).then_some(self.resend_at)
    }

    /// Whether a lone node may pass this producer's request directly to its shard. False while the request could
    /// overtake earlier messages of these kinds:
    /// - Messages that the router still tracks, for example from before the cluster shrank to one node.
    /// - Rejected messages that the producer will retry.
    fn is_clear(&mut self, producer: ProducerId) -> bool {
        self.waiting.is_empty() && self.unanswered.is_empty() && self.orders.of(producer).is_none()
    }

    /// Rejects a message of `batch` if the producer still has to retry an earlier message of the same vbucket. Returns
    /// the rest of the batch.
    fn refuse_after_failures(&mut self, batch: Batch, out: &mut Routed) -> Batch {
        let vbuckets = self.vbuckets;
        let Some(producer) = self.orders.of(batch.push.producer) else { return batch };
        let mut exceptions = Vec::new();
        for entry in &batch.push.entries {
            let message = batch.push.message_of(entry.index);
            if message.is_some_and(|message| !producer.admit(vbuckets.vbucket_of(entry.token), message, batch.arrival))
            {
                exceptions.extend(exception(entry.index, Append::OutOfSequence));
            }
        }
        if exceptions.is_empty() {
            return batch;
        }
        let mut refused = exceptions.iter().map(|exception: &Exception| exception.index).peekable();
        let is_admitted = |entry: &&Entry| refused.next_if_eq(&entry.index).is_none();
        let entries = batch.push.entries.iter().filter(is_admitted).copied().collect();
        if batch.is_in_doubt {
            exceptions.iter_mut().for_each(doubt);
        }
        // Record the rejected messages: the producer has to retry them before the router admits its later messages.
        self.note_failures(&batch, &exceptions);
        let messages = u32::try_from(exceptions.len()).unwrap_or(u32::MAX);
        let outcome = PartOutcome { messages, exceptions, positions: Vec::new() };
        out.outcomes.push(Reply { ticket: batch.ticket, outcome });
        with_entries(&batch, entries, Vec::new())
    }

    /// Records the messages of a batch that failed (rejected or `unknown`) with a retryable code. Until the producer
    /// retries them, the router rejects later messages of the producer.
    fn note_failures(&mut self, batch: &Batch, exceptions: &[Exception]) {
        let mut entries = batch.push.entries.iter();
        for Exception { index, kind } in exceptions {
            let is_retryable = match kind {
                ExceptionKind::Duplicate | ExceptionKind::Found(_) => false,
                ExceptionKind::Rejected { code, .. } | ExceptionKind::Unknown { code, .. } => code.is_retryable(),
            };
            let Some(entry) = entries.find(|entry| entry.index == *index).filter(|_| is_retryable) else { continue };
            if let Some(message) = batch.push.message_of(*index).filter(|it| !it.sequence.is_retry_key()) {
                self.orders.note_failure(self.vbuckets.vbucket_of(entry.token), message, batch.arrival);
            }
        }
    }

    /// Records the committed messages of a batch. When the retry of a failed message is committed, the router stops
    /// rejecting the producer's later messages.
    fn note_committed(&mut self, batch: &Batch, misdirected: &[Exception], rest: &[Exception]) {
        let Some(producer) = self.orders.of(batch.push.producer) else { return };
        let has_failed = |exception: &&Exception| !matches!(exception.kind, ExceptionKind::Duplicate);
        let mut left_out: Vec<u32> =
            misdirected.iter().chain(rest.iter().filter(has_failed)).map(|one| one.index).collect();
        left_out.sort_unstable();
        for entry in batch.push.entries.iter().filter(|entry| left_out.binary_search(&entry.index).is_err()) {
            if let Some(message) = batch.push.message_of(entry.index) {
                producer.pass(self.vbuckets.vbucket_of(entry.token), message, batch.arrival);
            }
        }
    }

    /// Sends each message of a batch to the target that `target_of` returns for its vbucket. A message without a target
    /// waits.
    fn dispatch(
        &mut self,
        mut batch: Batch,
        out: &mut Routed,
        mut target_of: impl FnMut(&Self, VBucketId) -> Option<(Target, Epoch)>,
    ) {
        let mut groups = Groups::new(&batch.push.entries);
        for entry in &batch.push.entries {
            let vbucket = self.vbuckets.vbucket_of(entry.token);
            let target = target_of(self, vbucket);
            if let Some(to) = target {
                let traffic = self.traffic.at_mut(vbucket);
                traffic.pinned = Some(to);
                traffic.unanswered += 1;
            }
            groups.add(entry, target);
        }
        match groups {
            Groups::One { to, epochs, .. } => {
                let push = Arc::make_mut(&mut batch.push);
                (push.epochs, push.rejected) = (epochs, Vec::new());
                self.send(to, batch, out);
            }
            Groups::Many(groups) => {
                for (to, entries, epochs) in groups {
                    self.send(to, with_entries(&batch, entries, epochs), out);
                }
            }
        }
    }

    #[inline]
    fn send(&mut self, target: Option<Target>, part: Batch, out: &mut Routed) {
        let Some(to) = target else {
            if !part.push.entries.is_empty() {
                self.wait(part);
            }
            return;
        };
        self.next += 1;
        let id = PartId(self.next);
        out.parts.push(Part { id, to, request: part.bytes.clone(), push: part.push.clone() });
        self.unanswered.insert(id, (to, part));
    }

    /// Calls `change` once for each message of a batch, with the `Traffic` counters of the message's vbucket.
    fn update_traffic(&mut self, batch: &Batch, change: impl Fn(&mut Traffic)) {
        for entry in &batch.push.entries {
            change(self.traffic.at_mut(self.vbuckets.vbucket_of(entry.token)));
        }
    }

    fn answered(&mut self, batch: &Batch) {
        self.update_traffic(batch, |traffic| {
            traffic.unanswered -= 1;
            if traffic.unanswered == 0 {
                traffic.pinned = None;
            }
        });
    }

    fn wait(&mut self, batch: Batch) {
        self.update_traffic(&batch, |traffic| traffic.waiting += 1);
        // Insert by order of arrival: a rejected batch must be resent before later batches that already wait.
        let at = self.waiting.partition_point(|other| other.arrival <= batch.arrival);
        self.waiting.insert(at, batch);
    }
}

fn len(batch: &Batch) -> u32 {
    u32::try_from(batch.push.entries.len()).unwrap_or(u32::MAX)
}

/// Copies a batch, but keeps only the messages in `entries`. `epochs` has the leader epoch of each message, or is empty
/// if the router has not chosen their leader yet.
fn with_entries(batch: &Batch, entries: Vec<Entry>, epochs: Vec<Epoch>) -> Batch {
    let push = batch.push.with_entries(entries, epochs);
    Batch { push: Arc::new(push), bytes: batch.bytes.clone(), ..*batch }
}

/// Whether a message was rejected because its target does not lead the vbucket or is shutting down. Such a message is
/// certainly not stored.
fn is_misdirected(kind: &ExceptionKind) -> bool {
    matches!(kind, ExceptionKind::Rejected { code: ErrorCode::NotLeader | ErrorCode::ShuttingDown, .. })
}

/// Adds the cause that a leader of 0.7.0 omits. A leader rejects a conditional message as `SequenceTooLow` only through
/// `Store::reject_unmet`, so the code and the message prove the cause.
fn name_failed_condition(batch: &Batch, exception: &mut Exception) {
    let ExceptionKind::Rejected { code: ErrorCode::SequenceTooLow, reason } = &mut exception.kind else { return };
    if reason.cause().is_some() {
        return;
    }
    let entries = &batch.push.entries;
    let at = entries.partition_point(|entry| entry.index < exception.index);
    let Some(entry) = entries.get(at).filter(|entry| entry.index == exception.index) else { return };
    let message = entry.message.of(&batch.bytes);
    if Fields::scan(message).is_ok_and(|fields| Terms::of(message, &fields).has_condition()) {
        *reason = Reason::CONDITION_FAILED;
    }
}

/// Changes a rejection to `unknown`: an earlier attempt may have stored the message. A failed condition rules that out.
fn doubt(exception: &mut Exception) {
    if let ExceptionKind::Rejected { code, reason } = &mut exception.kind
        && reason.cause() != Some(Cause::ConditionFailed)
    {
        let (code, reason) = (*code, reason.clone());
        exception.kind = ExceptionKind::Unknown { code, reason };
    }
}

/// The final outcome of messages that the router does not resend: `unknown` if a leader may have stored them, otherwise
/// rejected.
fn end(batch: &Batch, is_in_doubt: bool, reason: &'static str) -> Reply {
    let (code, reason) = (ErrorCode::NotLeader, reason.into());
    let kind = match is_in_doubt {
        true => ExceptionKind::Unknown { code, reason },
        false => ExceptionKind::Rejected { code, reason },
    };
    let exceptions = batch.push.entries.iter().map(|entry| Exception { index: entry.index, kind: kind.clone() });
    let outcome = PartOutcome { messages: len(batch), exceptions: exceptions.collect(), positions: Vec::new() };
    Reply { ticket: batch.ticket, outcome }
}

//! Serves the calls on jobs. [`super::orders`] has the rules for those that enqueue and cancel.
//!
//! **Invariant:** a caller learns of a lease or a change only after its commit. So the next coordinator honours each
//! receipt, and a deposed coordinator hands out nothing. Such a batch of records does not wait for the usual interval.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::time::Timestamp;
use broky_proto::v1::{
    ConsumeResponse, ErrorCode, Job, JobState, JobsResponse, MessagePlace, Receipt, ReceiptResult, SettleKind,
};
use prost::Message as _;

use super::member::{check_takers, nack_of};
use super::notices::{Notices, sequence_of};
use super::orders::{Cancellations, RECALL_WAIT};
use super::trail::Trail;
use crate::coordinator::driver::{Action, CallId, Context, Step, Ticket};
use crate::coordinator::reading::cursors_of;
use crate::coordinator::requests::{
    Caller, JobsAsked, Receipts, Scan, Task, Visit, check_group_access, definition, of_options,
};
use crate::coordinator::storage::Batch;
use crate::group::Group;
use crate::jobs::Nack;
use crate::members::{ANONYMOUS, Lease, MemberId, PAGE_BYTES, Poll, PollId, Taken};
use crate::outbox::Outbox;
use crate::throttle::COMMIT_TIMEOUT;

/// The most takers that wait at one group, and the most passes over its jobs.
const TAKERS_MAX: usize = 16_384;
const SCANS_MAX: usize = 256;
/// A pass over this many jobs appears to callers as one step. A list visits them in one turn. A retry or a deletion takes
/// several turns, while the deliveries and the other passes wait. Concurrent passes share this number.
const VISITS_MAX: usize = 8_192;
/// The lookups that wait for one commit are encoded in one step. Their large responses may have this size together.
const SHOWN_BYTES_MAX: usize = 16 << 20;
const SMALL_RESPONSE_BYTES_MAX: usize = 1 << 10;
/// A list with a larger part of its response keeps its turn.
const WAITING_LIST_BYTES_MAX: usize = 16 << 10;
/// For so long, a new coordinator puts off the repeated polls whose jobs it has not read yet. That outlasts its wait for members.
const UNREAD_ANSWER_WAIT: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(crate) struct JobCalls {
    /// The takers that wait for a job.
    takers: BTreeMap<CallId, Waiting>,
    wait_ends: BTreeSet<(Timestamp, CallId)>,
    /// Each pass with its response so far, and the size of that response.
    scans: VecDeque<(CallId, Scan, JobsResponse, usize)>,
    /// The visits of `scans` for which the deliveries have waited so far.
    visits: usize,
    /// The deletions that wait for the answers to their recalls, each with the end of its wait.
    recalling: Vec<(CallId, Scan, JobsResponse, Timestamp)>,
    cancellations: Cancellations,
    pub(crate) trail: Trail,
    /// In the order of their batches.
    uncommitted: VecDeque<Uncommitted>,
    notices: Notices,
    /// When a repeated poll has first met an unread job.
    unread_answer_at: Option<Timestamp>,
}

struct Waiting {
    until: Timestamp,
    poll: Poll,
    /// See [`Caller::confirms_gaps`].
    confirms_gaps: bool,
}

struct Uncommitted {
    call: CallId,
    batch: Batch,
    until: Timestamp,
    response: JobsResponse,
    taken: Option<Taken>,
    /// The size of the response, if the call only reads jobs.
    shown_bytes: Option<usize>,
}

impl JobCalls {
    pub(crate) fn begin(
        &mut self,
        cx: &mut Context<'_>,
        group: &mut Group,
        call: CallId,
        asked: JobsAsked,
    ) -> Result<(), Refusal> {
        if !matches!(asked.task, Task::Order(_)) || asked.stated.has_any() {
            check_group_access(cx, asked.rights.as_ref(), group)?;
        }
        group.options().check_same(&asked.stated).map_err(|error| of_options(&cx.site.name, &error))?;
        match asked.task {
            Task::Take { .. } if self.takers.len() >= TAKERS_MAX => {
                return Err(cx.refusal(ErrorCode::Overloaded, format!("{TAKERS_MAX} callers wait for a job already")));
            }
            Task::Scan(_) if self.scans.len() + self.recalling.len() >= SCANS_MAX => {
                return Err(cx.refusal(ErrorCode::Overloaded, format!("{SCANS_MAX} callers search the jobs already")));
            }
            Task::Take { caller, max, wait } => self.take(cx, group, call, &caller, (max, wait))?,
            Task::Settle { caller, receipts, leaves } => {
                let now = cx.now();
                let is_member = caller.id != ANONYMOUS && check_takers(cx, group).is_ok();
                let id = if is_member { group.hear_taker(now, caller.id, &caller.name) } else { ANONYMOUS };
                cx.observe(Step::TakerHeard(id), group);
                let settler = (id, caller.is_sure);
                let results =
                    receipts.iter().map(|(lease, it)| settle(cx, group, settler, *lease, it).into()).collect();
                group.renew_answer(now, id, caller.sequence);
                self.notices.handle_settlement(group);
                if leaves && id != ANONYMOUS {
                    self.end_polls(cx, group, id);
                    group.dismiss(id);
                    cx.observe(Step::Left(id, Some(&[])), group);
                }
                self.commit(cx, group, call, JobsResponse { results, ..JobsResponse::default() });
            }
            Task::Order(order) => {
                let parts = (&mut *group, &mut self.trail, &mut self.cancellations);
                if let Some(outcomes) = order.apply(cx, parts, call, asked.rights.as_ref())? {
                    self.commit(cx, group, call, JobsResponse { outcomes, ..JobsResponse::default() });
                }
            }
            Task::Get(name) => {
                let jobs = group.named_job(&name).into_iter().collect();
                self.show_committed(cx, group, call, JobsResponse { jobs, ..JobsResponse::default() })?;
            }
            Task::Count => {
                let jobs = Some(JobsResponse { counts: Some(group.counts()), ..JobsResponse::default() });
                respond(
                    cx,
                    call,
                    &ConsumeResponse { jobs, definition: Some(definition(group)), ..ConsumeResponse::default() },
                );
            }
            Task::Trail(from) => {
                let page = self.trail.page(cx.now(), group, from);
                self.show_committed(cx, group, call, page)?;
            }
            Task::Scan(scan) => {
                if scan.wants_positions {
                    self.trail.keep(cx.now(), group);
                }
                let positions = if scan.wants_positions { cursors_of(group) } else { Vec::new() };
                self.scans.push_back((call, scan, JobsResponse { positions, ..JobsResponse::default() }, 0));
            }
        }
        Ok(())
    }

    /// Adds a poll, or repeats an answer that has not arrived.
    fn take(
        &mut self,
        cx: &mut Context<'_>,
        group: &mut Group,
        call: CallId,
        caller: &Caller,
        (max, wait): (u32, Duration),
    ) -> Result<(), Refusal> {
        check_takers(cx, group)?;
        let member = group.hear_taker(cx.now(), caller.id, &caller.name);
        cx.observe(Step::TakerHeard(member), group);
        let sequence = if member == ANONYMOUS { 0 } else { caller.sequence };
        let poll = Poll { id: PollId(call.0.serial), member, sequence, max };
        if sequence > 0 {
            let latest = sequence_of(group, member).unwrap_or(0);
            if sequence < latest {
                let reason =
                    format!("this member has used the sequence {latest}; each process needs an identity of its own");
                return Err(cx.refusal(ErrorCode::Malformed, reason));
            }
            if group.has_unread_answer(member, sequence)
                && cx.now().since(*self.unread_answer_at.get_or_insert(cx.now())) < UNREAD_ANSWER_WAIT
            {
                return Err(cx.refusal(ErrorCode::NotReady, "the jobs of this take are not read yet; ask again"));
            }
            self.end_polls(cx, group, member);
            self.notices.handle_poll(group, poll);
        }
        cx.out.push(Action::Listen(call));
        let leases = group.renew_answer(cx.now(), member, sequence);
        if leases.is_empty() {
            group.poll(poll);
            let until = cx.now().plus(wait);
            self.takers.insert(call, Waiting { until, poll, confirms_gaps: caller.confirms_gaps });
            self.wait_ends.insert((until, call));
        } else {
            group.await_batch();
            self.answer(cx, group, Batch::next_of(group), Taken { poll, leases });
        }
        Ok(())
    }

    /// Ends the waiting polls of one taker without jobs. A gateway would repeat a refused poll, and so end its successor.
    fn end_polls(&mut self, cx: &mut Context<'_>, group: &mut Group, id: MemberId) {
        let members = group.membership();
        let polls: Vec<_> = members.find(id).into_iter().flat_map(|key| members[key].polls()).collect();
        for poll in polls {
            let call = call_of(cx, poll);
            self.remove_taker(call);
            group.cancel_poll(poll);
            finish(cx, call, JobsResponse::default());
        }
    }

    /// Answers a poll when `batch` is committed.
    fn answer(&mut self, cx: &Context<'_>, group: &Group, batch: Batch, taken: Taken) {
        let receipts = Receipts::of(cx.host.shard().cluster(), &cx.site.name);
        let job = |lease: &Lease| {
            let job = group.describe(group.progress().find_unsettled(lease.vbucket, lease.offset)?);
            Some(Job { receipt: receipts.write(*lease), member: String::new(), ..job })
        };
        let response = JobsResponse { jobs: taken.leases.iter().filter_map(job).collect(), ..JobsResponse::default() };
        let call = call_of(cx, taken.poll);
        let until = cx.now().plus(COMMIT_TIMEOUT);
        self.uncommitted.push_back(Uncommitted { call, batch, until, response, taken: Some(taken), shown_bytes: None });
    }

    /// Handles a caller that has gone. Its jobs return without an attempt.
    pub(crate) fn handle_call_end(&mut self, cx: &mut Context<'_>, group: &mut Group, call: CallId) {
        if let Some(waiting) = self.remove_taker(call) {
            group.cancel_poll(waiting.poll);
            cx.out.push(Action::End(call, None));
        } else if let Some(at) = self.uncommitted.iter().position(|it| it.call == call) {
            self.uncommitted.remove(at).into_iter().for_each(|gone| gone.abandon(cx, group, None));
        }
    }

    /// Finishes the cancellations and deletions whose recalls are answered. Call this before the group's flush, which would
    /// deliver the returned jobs again.
    pub(crate) fn follow_recalls(&mut self, cx: &Context<'_>, group: &mut Group) {
        for (call, result) in self.cancellations.finish(cx.now(), group) {
            self.commit(cx, group, call, JobsResponse { outcomes: vec![result], ..JobsResponse::default() });
        }
        for (_, scan, response, _) in &mut self.recalling {
            delete_returned(group, scan, response);
        }
        for (_, scan, response, _) in &mut self.scans {
            delete_returned(group, scan, response);
        }
        let is_over = |(_, scan, _, until): &mut (CallId, Scan, JobsResponse, Timestamp)| {
            scan.recalled.is_empty() || *until <= cx.now()
        };
        for (call, _, response, _) in self.recalling.extract_if(.., is_over).collect::<Vec<_>>() {
            self.commit(cx, group, call, response);
        }
    }

    /// Continues one pass over the jobs. Call this before the group's flush.
    pub(crate) fn scan(&mut self, cx: &mut Context<'_>, group: &mut Group, has_unread: bool) {
        let Some((call, mut scan, mut response, mut bytes)) = self.scans.pop_front() else { return };
        if !visit(group, &mut scan, &mut response, &mut bytes) {
            let is_one_step =
                changes_many(&scan) && self.visits.saturating_add(group.jobs().step_visits()) < VISITS_MAX;
            if is_one_step || is_large(&response, bytes) {
                self.scans.push_front((call, scan, response, bytes));
            } else {
                self.scans.push_back((call, scan, response, bytes));
            }
        } else if let Visit::List { .. } = scan.visit {
            let free_bytes = group.free_bytes() as u64;
            let restore_bytes = group.restore_bytes() as u64;
            let enqueued_end = group.progress().enqueued_end().0;
            let jobs = Some(JobsResponse { free_bytes, restore_bytes, has_unread, enqueued_end, ..response });
            show(
                cx,
                call,
                &ConsumeResponse { jobs, definition: Some(definition(group)), ..ConsumeResponse::default() },
            );
        } else if scan.recalled.is_empty() {
            self.commit(cx, group, call, response);
        } else {
            self.recalling.push((call, scan, response, cx.now().plus(RECALL_WAIT)));
        }
        self.defer_deliveries(group);
    }

    /// Lets the deliveries wait for the passes that change jobs. Otherwise a deletion of a failing job would start its successors
    /// before it reaches them, and a retry would ignore the priorities of its later jobs.
    fn defer_deliveries(&mut self, group: &mut Group) {
        self.visits = self.visits.saturating_add(group.jobs().step_visits());
        if self.visits < VISITS_MAX && self.scans.iter().any(|(_, scan, ..)| changes_many(scan)) {
            group.defer_deliveries();
        } else {
            self.visits = 0;
        }
    }

    /// Handles a flush, whose state is in `batch`. Sends the responses that are due, and returns the time of the next turn.
    pub(crate) fn turn(
        &mut self,
        cx: &mut Context<'_>,
        group: &mut Group,
        batch: Batch,
        out: &mut Outbox,
    ) -> Option<Timestamp> {
        let now = cx.now();
        self.notices.collect(group, out);
        for taken in out.taken.drain(..) {
            self.remove_taker(call_of(cx, taken.poll));
            self.answer(cx, group, batch, taken);
        }
        while let Some(done) = self.uncommitted.pop_front_if(|it| it.batch.is_committed(group)) {
            if done.shown_bytes.is_some() {
                show(cx, done.call, &ConsumeResponse { jobs: Some(done.response), ..ConsumeResponse::default() });
            } else if let Some(taken) = done.taken {
                self.finish_take(cx, group, done.call, done.response, Some(taken.poll));
            } else {
                finish(cx, done.call, done.response);
            }
        }
        // An empty response says that no job waits.
        while !group.has_steps_left()
            && !group.is_throttled()
            && let Some(&(_, call)) = self.wait_ends.first().filter(|(end, _)| *end <= now || self.notices.has_unsent())
        {
            let Some(waiting) = self.remove_taker(call) else { unreachable!("{call:?} has the end of a wait") };
            group.cancel_poll(waiting.poll);
            self.finish_take(cx, group, call, JobsResponse::default(), waiting.confirms_gaps.then_some(waiting.poll));
        }
        while let Some(late) = self.uncommitted.pop_front_if(|it| it.until <= now) {
            let reason = format!("the change is not committed after {COMMIT_TIMEOUT:?}, and may still take effect");
            late.abandon(cx, group, Some(cx.refusal(ErrorCode::NotEnoughReplicas, reason)));
        }
        let times = [
            self.wait_ends.first().map(|(end, _)| *end).filter(|_| !group.is_throttled()),
            self.uncommitted.front().map(|it| it.until),
            self.scans.front().map(|_| now),
            self.recalling.first().map(|(.., until)| *until),
            self.cancellations.next_timeout(),
        ];
        times.into_iter().flatten().min()
    }

    /// Ends the waits of the takers, because their users may not have the rights for new patterns.
    pub(crate) fn dismiss_takers(&mut self, cx: &mut Context<'_>, group: &mut Group) {
        self.wait_ends.clear();
        for (call, waiting) in std::mem::take(&mut self.takers) {
            group.cancel_poll(waiting.poll);
            cx.out.push(Action::End(call, Some(cx.refusal(ErrorCode::NotReady, "the group has changed; ask again"))));
        }
    }

    pub(crate) fn end(&mut self, cx: &mut Context<'_>, refusal: &Refusal) {
        let Self { takers, scans, uncommitted, recalling, cancellations, .. } = std::mem::take(self);
        let calls =
            takers.into_keys().chain(scans.iter().map(|(call, ..)| *call)).chain(uncommitted.iter().map(|it| it.call));
        let calls = calls.chain(recalling.iter().map(|(call, ..)| *call)).chain(cancellations.calls());
        cx.out.extend(calls.map(|call| Action::End(call, Some(refusal.clone()))));
    }

    fn commit(&mut self, cx: &Context<'_>, group: &mut Group, call: CallId, response: JobsResponse) {
        self.uncommitted.push_back(Uncommitted::of_next_batch(cx, group, call, response));
    }

    /// Like [`Self::commit`], for a call that only reads jobs.
    fn show_committed(
        &mut self,
        cx: &Context<'_>,
        group: &mut Group,
        call: CallId,
        response: JobsResponse,
    ) -> Result<(), Refusal> {
        let bytes = response.encoded_len();
        let waiting_bytes = || self.uncommitted.iter().filter_map(|it| it.shown_bytes).sum::<usize>();
        if bytes > SMALL_RESPONSE_BYTES_MAX && waiting_bytes() >= SHOWN_BYTES_MAX {
            return Err(cx.refusal(ErrorCode::Overloaded, "too many callers read large jobs at once"));
        }
        let waiting = Uncommitted::of_next_batch(cx, group, call, response);
        self.uncommitted.push_back(Uncommitted { shown_bytes: Some(bytes), ..waiting });
        Ok(())
    }

    /// `counted` is the poll, if a taker raises its sequence after this response.
    fn finish_take(
        &mut self,
        cx: &mut Context<'_>,
        group: &mut Group,
        call: CallId,
        mut response: JobsResponse,
        counted: Option<Poll>,
    ) {
        response.gaps = self.notices.send(group, counted.filter(|poll| poll.sequence > 0));
        // A taker needs the ack deadline to extend its jobs in time.
        let definition = (!response.jobs.is_empty()).then(|| definition(group));
        respond(cx, call, &ConsumeResponse { jobs: Some(response), definition, ..ConsumeResponse::default() });
    }

    fn remove_taker(&mut self, call: CallId) -> Option<Waiting> {
        let waiting = self.takers.remove(&call)?;
        self.wait_ends.remove(&(waiting.until, call));
        Some(waiting)
    }
}

impl Uncommitted {
    fn of_next_batch(cx: &Context<'_>, group: &mut Group, call: CallId, response: JobsResponse) -> Self {
        group.await_batch();
        let until = cx.now().plus(COMMIT_TIMEOUT);
        Self { call, batch: Batch::next_of(group), until, response, taken: None, shown_bytes: None }
    }

    fn abandon(self, cx: &mut Context<'_>, group: &mut Group, refusal: Option<Refusal>) {
        // The retry of a numbered poll gets the same leases, and may have them already.
        let unnumbered = self.taken.filter(|taken| taken.poll.sequence == 0);
        for lease in unnumbered.into_iter().flat_map(|taken| taken.leases) {
            group.nack_lease(cx.now(), lease, Nack::Postpone(Duration::ZERO), "");
        }
        cx.out.push(Action::End(self.call, refusal));
    }
}

fn call_of(cx: &Context<'_>, poll: Poll) -> CallId {
    CallId(Ticket { serial: poll.id.0, ..cx.site.last_id })
}

fn finish(cx: &mut Context<'_>, call: CallId, response: JobsResponse) {
    respond(cx, call, &ConsumeResponse { jobs: Some(response), ..ConsumeResponse::default() });
}

fn respond(cx: &mut Context<'_>, call: CallId, response: &ConsumeResponse) {
    cx.out.extend([Action::Respond(call, frame::encode(response)), Action::End(call, None)]);
}

fn show(cx: &mut Context<'_>, call: CallId, response: &ConsumeResponse) {
    cx.out.extend([Action::Show(call, frame::encode(response)), Action::End(call, None)]);
}

fn settle(
    cx: &mut Context<'_>,
    group: &mut Group,
    (taker, is_sure): (MemberId, bool),
    lease: Lease,
    receipt: &Receipt,
) -> ReceiptResult {
    let now = cx.now();
    let is_applied = match nack_of(receipt.kind(), receipt.delay_ms) {
        Some(nack) => group.nack_lease(now, lease, nack, &receipt.error),
        None if receipt.kind() == SettleKind::Extend => group.extend_lease(now, taker, lease),
        None => group.ack_lease(lease, is_sure),
    };
    cx.observe(Step::Receipt(taker, receipt.kind(), lease), group);
    if is_applied { ReceiptResult::Ok } else { ReceiptResult::Stale }
}

/// Deletes the recalled jobs that their members have returned, and forgets those that the members have begun.
fn delete_returned(group: &mut Group, scan: &mut Scan, response: &mut JobsResponse) {
    scan.recalled.retain(|&(vbucket, offset)| {
        let is_open = group.is_recalled(vbucket, offset);
        let is_waiting = group
            .progress()
            .find_unsettled(vbucket, offset)
            .is_some_and(|key| group.jobs()[key].state.shown() == JobState::Waiting);
        response.count += u64::from(is_waiting && group.delete_job(vbucket, offset));
        is_open
    });
}

/// Whether a list must finish before the other passes continue. Each of them would otherwise keep thousands of decoded jobs.
fn is_large(response: &JobsResponse, bytes: usize) -> bool {
    !response.jobs.is_empty() && response.jobs.len() * size_of::<Job>() + bytes > WAITING_LIST_BYTES_MAX
}

fn changes_many(scan: &Scan) -> bool {
    !scan.is_single && matches!(scan.visit, Visit::Retry | Visit::Delete)
}

/// Visits the next jobs. Returns whether the response is complete.
fn visit(group: &mut Group, scan: &mut Scan, response: &mut JobsResponse, bytes: &mut usize) -> bool {
    let visits_max = match scan.visit {
        Visit::List { .. } | Visit::Retry | Visit::Delete if scan.is_single => 1,
        Visit::List { .. } => VISITS_MAX,
        Visit::Retry | Visit::Delete => group.jobs().step_visits(),
    };
    let keys: Vec<_> = group.jobs_from(scan.next, &scan.since).take(visits_max).collect();
    for key in keys.iter().copied() {
        let message = &group.jobs()[key];
        let vbucket = message.vbucket;
        let offset = message.offset;
        let is_named = std::mem::replace(&mut scan.next, (vbucket, offset.plus(1))) == (vbucket, offset);
        let state = message.state.shown();
        // Only a backup knows the entries that keep a window.
        let is_hidden = state == JobState::Done && !(scan.wants_positions && matches!(scan.visit, Visit::List { .. }));
        if scan.is_single && !is_named || is_hidden {
            continue;
        }
        // A member holds jobs long before it begins them.
        if scan.visit == Visit::Delete
            && message.holder().is_some()
            && matches!(scan.state, JobState::Unspecified | JobState::Waiting)
        {
            scan.recalled.extend(group.recall_job(key).then_some((vbucket, offset)));
            continue;
        }
        if ![JobState::Unspecified, state].contains(&scan.state) {
            continue;
        }
        *bytes += message.page_bytes();
        match scan.visit {
            Visit::List { max } if response.jobs.len() >= max || !response.jobs.is_empty() && *bytes > PAGE_BYTES => {
                response.next = Some(MessagePlace { vbucket: vbucket.0.into(), offset: offset.0 });
                return true;
            }
            Visit::List { .. } => response.jobs.push(group.describe(key)),
            Visit::Retry => response.count += u64::from(group.retry_job(vbucket, offset)),
            Visit::Delete => response.count += u64::from(group.delete_job(vbucket, offset)),
        }
    }
    scan.is_single || keys.len() < visits_max
}

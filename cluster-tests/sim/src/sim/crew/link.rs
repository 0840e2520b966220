//! The protocols of the crew's workers. A stream has the client's real [`Membership`]. A taker behaves like the clients for
//! TypeScript and Go: it numbers its takes, repeats its settlements, and extends all its jobs after each join.

use std::mem::discriminant;
use std::time::{Duration, Instant};

use broky_client::membership::{Decision, Delivery, Membership, Next};
use broky_group::MemberId;
use broky_proto::id::Offset;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeResponse, JobsAction, JobsRequest, JobsResponse, Join, Receipt, ReceiptResult, SettleKind,
};
use bytes::Bytes;
use prost::Message as _;

use super::coverage::Case;
use super::worker::Run;
use super::{Call, Nature, PATIENCE, Purpose, Terms, encode, name_of};
use crate::sim::frames::deframed;
use crate::sim::world::World;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Stream,
    JoinedTaker,
    /// A taker with an identity, and without a join.
    NamedTaker,
    Anonymous,
}

/// Identifies a run in its settlement.
pub(super) enum Handle {
    Delivery(Delivery),
    Receipt(String),
}

pub(super) struct Link {
    pub(super) protocol: Protocol,
    join: Join,
    /// Only a stream uses it.
    membership: Membership,
    /// The number of a taker's present take.
    sequence: u64,
    /// A taker's settlements that have no result yet.
    unconfirmed: Vec<(Offset, Receipt)>,
}

impl Link {
    pub(super) fn new(protocol: Protocol, terms: Terms, id: MemberId, handlers: u32) -> Self {
        let is_taker = protocol != Protocol::Stream;
        let join = Join {
            member_id: if protocol == Protocol::Anonymous { 0 } else { id.0 },
            name: name_of(id),
            credit: if is_taker { 0 } else { u64::from(handlers) + 1 },
            is_taker,
            ..terms.definition()
        };
        Self { protocol, membership: Membership::new(&join), join, sequence: 1, unconfirmed: Vec::new() }
    }

    /// Queues an ack, a nack or an extension.
    pub(super) fn settle(&mut self, run: &Run, kind: SettleKind, now: Instant) {
        match &run.handle {
            Handle::Delivery(delivery) if kind == SettleKind::Extend => self.membership.extend(*delivery),
            Handle::Delivery(delivery) => {
                let decision = if kind == SettleKind::Ack { Decision::Ack } else { Decision::Nack(Duration::ZERO) };
                self.membership.settle(*delivery, decision, now);
            }
            Handle::Receipt(receipt) => {
                let error = if kind == SettleKind::Nack { "failed" } else { "" }.to_owned();
                let receipt = Receipt { receipt: receipt.clone(), kind: kind.into(), delay_ms: 0, error };
                self.unconfirmed.push((run.job, receipt));
            }
        }
    }

    fn request(&self, action: JobsAction) -> JobsRequest {
        JobsRequest {
            group: self.join.group.clone(),
            rights: self.join.rights.clone(),
            action: action.into(),
            member_id: self.join.member_id,
            member_name: self.join.name.clone(),
            ..JobsRequest::default()
        }
    }
}

impl World {
    /// Handles the responses for a worker, and gives up its silent calls. Some calls break, and lose their responses.
    pub(super) fn read_crew_responses(&mut self, at: usize) {
        let is_calm = self.nemesis.is_calm;
        let patience = if is_calm { 4 * PATIENCE } else { PATIENCE };
        for index in (0..self.crew.calls.len()).rev() {
            let call = &mut self.crew.calls[index];
            if call.owner != Some(self.crew.workers[at].id) {
                continue;
            }
            let is_cut = !is_calm && !call.unread.is_empty() && self.crew.rng.chance(30);
            let is_silent = call.unread.is_empty() && self.schedule.now().since(call.since) > patience;
            if is_cut || is_silent || self.nodes[call.to.0.node].life != call.to.1 {
                self.checks.coverage.crew.count_if(Case::LostAnswer, is_cut && call.purpose == Purpose::Take);
                call.owner = None;
                continue;
            }
            let purpose = call.purpose;
            let unread = std::mem::take(&mut call.unread);
            if unread.contains(&None) {
                self.crew.calls.remove(index);
            }
            if !unread.into_iter().flatten().all(|frame| self.take_crew_response(at, purpose, deframed(frame))) {
                return self.restart_crew_worker(at);
            }
        }
    }

    pub(super) fn send_crew_requests(&mut self, at: usize) {
        let this = &self.crew.workers[at];
        let is_idle = this.runs.iter().all(|run| run.nature == Nature::Hangs) && this.link.unconfirmed.is_empty();
        // A lost group confirms no settlement, so the wait for them needs an end.
        let leaves = this.is_stopping && (is_idle || self.nemesis.is_calm);
        match this.link.protocol {
            Protocol::Stream => self.serve_stream(at, leaves),
            Protocol::Anonymous if leaves => {}
            Protocol::JoinedTaker | Protocol::NamedTaker if leaves => {
                let request = JobsRequest { leave: true, ..this.link.request(JobsAction::Settle) };
                self.open_crew_call(Request::Jobs(request));
            }
            Protocol::JoinedTaker | Protocol::NamedTaker | Protocol::Anonymous => self.serve_taker(at),
        }
        if leaves {
            self.checks.coverage.crew.count(Case::Leave);
            self.restart_crew_worker(at);
        }
    }

    /// Returns false when the group has lost its records, so that the worker must start anew.
    fn take_crew_response(&mut self, at: usize, purpose: Purpose, frame: Bytes) -> bool {
        let instant = self.crew.instant(self.now());
        let this = &mut self.crew.workers[at];
        if this.link.protocol == Protocol::Stream {
            let handled = this.link.membership.handle_response(&frame, instant);
            return handled.inspect_err(|error| assert!(error.is_retryable(), "{error}")).is_ok();
        }
        let ConsumeResponse { joined, jobs, .. } = ConsumeResponse::decode(frame).unwrap();
        match (purpose, jobs) {
            (Purpose::Join, _) if joined.is_some() => this.extend_at = self.schedule.now(),
            (Purpose::Join, _) | (_, None) => {}
            (Purpose::Settle(count), Some(response)) => self.take_results(at, count, &response),
            (Purpose::Take, Some(response)) => {
                this.link.sequence += u64::from(!response.jobs.is_empty());
                for job in response.jobs {
                    let message = job.message.unwrap();
                    let nature = Nature::of(&message.payload);
                    self.begin_run(at, Offset(message.offset), nature, Handle::Receipt(job.receipt));
                }
            }
        }
        true
    }

    fn take_results(&mut self, at: usize, count: usize, response: &JobsResponse) {
        let this = &mut self.crew.workers[at];
        for ((job, receipt), result) in this.link.unconfirmed.drain(..count).zip(response.results()) {
            if result == ReceiptResult::Stale {
                // The worker abandons a handler that hangs on a lost job. Other handlers continue.
                let is_lost = |run: &Run| matches!(&run.handle, Handle::Receipt(text) if *text == receipt.receipt);
                this.runs.retain(|run| run.nature != Nature::Hangs || !is_lost(run));
            } else if receipt.kind() == SettleKind::Ack {
                self.crew.rules.note_confirmed(job);
            }
        }
    }

    fn serve_stream(&mut self, at: usize, leaves: bool) {
        let instant = self.crew.instant(self.now());
        while self.crew.workers[at].free_handlers() > 0
            && let Some(Next::Message(job)) = self.crew.workers[at].link.membership.take_next(|| instant)
        {
            let nature = Nature::of(job.message.payload());
            self.begin_run(at, job.delivery.id.offset, nature, Handle::Delivery(job.delivery));
        }
        let Some(&Call { to, id, .. }) = self.crew_call(at, Purpose::Join) else {
            return self.ensure_call(at, Purpose::Join, |it| Request::Join(it.membership.begin(&it.join, instant)));
        };
        let this = &mut self.crew.workers[at];
        if leaves {
            this.link.membership.prepare_leave();
        } else if this.is_stopping {
            this.link.membership.drain();
        }
        while self.answers(to)
            && let Some(request) = self.crew.workers[at].link.membership.next_request()
        {
            self.tell(to.0, |coordinator, host, out| coordinator.handle_request(host, id, encode(request), out));
        }
    }

    fn serve_taker(&mut self, at: usize) {
        let this = &self.crew.workers[at];
        let max = this.free_handlers();
        let unconfirmed = this.link.unconfirmed.len();
        if this.link.protocol == Protocol::JoinedTaker {
            self.ensure_call(at, Purpose::Join, |link| Request::Join(link.join.clone()));
        }
        if unconfirmed > 0 {
            self.ensure_call(at, Purpose::Settle(unconfirmed), |link| {
                let receipts = link.unconfirmed.iter().map(|(_, receipt)| receipt.clone()).collect();
                Request::Jobs(JobsRequest { receipts, ..link.request(JobsAction::Settle) })
            });
        }
        if max > 0 {
            self.ensure_call(at, Purpose::Take, |link| {
                let Join { patterns, options, .. } = link.join.clone();
                let take = link.request(JobsAction::Take);
                Request::Jobs(JobsRequest { patterns, options, max, wait_ms: 2_000, sequence: link.sequence, ..take })
            });
        }
    }

    fn crew_call(&self, at: usize, purpose: Purpose) -> Option<&Call> {
        let owner = Some(self.crew.workers[at].id);
        self.crew.calls.iter().find(|it| it.owner == owner && discriminant(&it.purpose) == discriminant(&purpose))
    }

    /// Opens a call, unless the worker has one for this purpose.
    fn ensure_call(&mut self, at: usize, purpose: Purpose, request: impl FnOnce(&mut Link) -> Request) {
        if self.crew_call(at, purpose).is_some() {
            return;
        }
        let request = request(&mut self.crew.workers[at].link);
        let Some((to, id)) = self.open_crew_call(request) else { return };
        let owner = Some(self.crew.workers[at].id);
        self.crew.calls.push(Call { to, id, owner, purpose, since: self.schedule.now(), unread: Vec::new() });
    }
}

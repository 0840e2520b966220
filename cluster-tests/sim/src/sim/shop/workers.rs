//! The workers of the shop's group: takers, as over HTTP, and in some runs members with the client library's state.

use std::time::Duration;

use broky_client::membership::{Decision, Membership, Next};
use broky_group::{CallId, GroupName, Weighed, vbucket_of};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, JobState, JobsAction, JobsRequest, Join, Receipt, ReceiptResult, SettleKind,
};
use bytes::Bytes;
use prost::Message as _;

use super::{JOBS, PATIENCE, Shop, Target};
use crate::sim::frames::deframed;
use crate::sim::groups::all_rights;
use crate::sim::rng::Rng;
use crate::sim::world::World;

const DEADLINE: Duration = Duration::from_secs(4);
const CALLS_MAX: usize = 4;

pub(in crate::sim) struct Workers {
    definition: Join,
    calls: Vec<Call>,
    /// The calls that are given up, until their coordinators know it.
    ended: Vec<(Target, CallId)>,
    /// The responses since the last step. `None` ends a call.
    pub(in crate::sim) heard: Vec<(Target, CallId, Option<Bytes>)>,
    /// The jobs that takers work on: each with its receipt, and the end of the work.
    held: Vec<(i64, String, Timestamp)>,
    members: Vec<(Join, Membership)>,
}

#[derive(Clone)]
struct Call {
    to: Target,
    id: CallId,
    /// The time of the request, or of a member's latest response.
    since: Timestamp,
    purpose: Purpose,
}

#[derive(Clone, PartialEq, Debug)]
enum Purpose {
    Take,
    Settle(Vec<(i64, SettleKind)>),
    Retry,
    /// Lists the job with this id.
    List(i64),
    Member(usize),
}

impl Workers {
    pub(super) fn new(rng: &mut Rng, backlog_max: Option<&str>) -> Self {
        let options = [
            ("mode", rng.pick(&["round_robin", "key_affinity"]).unwrap()),
            ("max_attempts", rng.pick(&["0", "1", "3"]).unwrap()),
            ("backoff_ms", rng.pick(&["0", "300"]).unwrap()),
            ("ack_deadline_ms", &DEADLINE.as_millis().to_string()),
            ("start", "earliest"),
            ("when_full", "reject"),
        ];
        let options = options.into_iter().chain(backlog_max.map(|size| ("backlog_max", size)));
        let definition = Join {
            group: "shop".to_owned(),
            patterns: vec![format!("{JOBS}*").into()],
            options: options.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            credit: 8,
            confirms_gaps: true,
            rights: Some(all_rights()),
            ..Join::default()
        };
        let members = (0..rng.pick(&[0, 2]).unwrap()).map(|_| new_member(&definition, rng)).collect();
        Self { definition, calls: Vec::new(), ended: Vec::new(), heard: Vec::new(), held: Vec::new(), members }
    }
}

impl Shop {
    fn next_request(&mut self, now: Timestamp, is_calm: bool) -> (JobsRequest, Purpose) {
        let Join { group, patterns, options, rights, .. } = self.workers.definition.clone();
        let request =
            |action: JobsAction| JobsRequest { group, rights, action: action.into(), ..JobsRequest::default() };
        let settle = |(id, receipt, _)| {
            let kind = any_settlement(&mut self.rng, is_calm);
            self.jobs.note_settling(id, kind);
            (
                Receipt {
                    receipt,
                    kind: kind.into(),
                    delay_ms: self.rng.pick(&[0, 700]).unwrap(),
                    error: "failed".to_owned(),
                },
                (id, kind),
            )
        };
        let (receipts, settled): (Vec<_>, _) =
            self.workers.held.extract_if(.., |(.., end)| *end <= now).map(settle).unzip();
        if !receipts.is_empty() {
            return (JobsRequest { receipts, ..request(JobsAction::Settle) }, Purpose::Settle(settled));
        }
        if self.rng.chance(if is_calm { 200 } else { 10 })
            && let job = self.jobs.note_retry(is_calm)
            && (is_calm || job.is_some())
        {
            return (JobsRequest { job, state: JobState::Dead.into(), ..request(JobsAction::Retry) }, Purpose::Retry);
        }
        (
            JobsRequest {
                patterns,
                options,
                max: self.rng.pick(&[1, 5]).unwrap(),
                wait_ms: self.rng.pick(&[0, 300, 300, 300]).unwrap(),
                ..request(JobsAction::Take)
            },
            Purpose::Take,
        )
    }
}

impl World {
    pub(super) fn step_workers(&mut self) {
        let now = self.now();
        for (to, id, frame) in std::mem::take(&mut self.shop.workers.heard) {
            match (self.shop.workers.calls.iter().position(|it| it.to == to && it.id == id), frame) {
                (Some(call), Some(frame)) => self.take_shop_response(call, &deframed(frame)),
                (Some(call), None) => drop(self.shop.workers.calls.remove(call)),
                (None, _) => {}
            }
        }
        let is_calm = self.nemesis.is_calm;
        let is_given_up = |call: &mut Call| {
            now.since(call.since) > PATIENCE * if is_calm { 4 } else { 1 } || !is_calm && self.shop.rng.chance(5)
        };
        self.shop.workers.ended.extend(self.shop.workers.calls.extract_if(.., is_given_up).map(|it| (it.to, it.id)));
        for (to, id) in std::mem::take(&mut self.shop.workers.ended) {
            if self.answers(to) {
                self.tell(to.0, |coordinator, host, out| coordinator.handle_call_end(host, id, out));
            } else if self.nodes[to.0.node].life == to.1 {
                self.shop.workers.ended.push((to, id));
            }
        }
        (0..self.shop.workers.members.len()).for_each(|member| self.step_shop_member(member));
        // After a loss, jobs that the rules have forgotten can fill the group.
        let has_work = !is_calm || self.shop.jobs.undone().is_some() || self.shop.is_writing();
        if self.shop.workers.calls.len() < CALLS_MAX && has_work {
            let (request, purpose) = self.shop.next_request(now, is_calm);
            self.call(Request::Jobs(request), purpose);
        }
    }

    /// Sometimes lists a job whose push has just been acknowledged.
    pub(super) fn look_for_job(&mut self, id: i64) {
        let Some(job) = self.shop.jobs.place_of_open(id).filter(|_| self.shop.rng.chance(300)) else { return };
        let Join { group, rights, .. } = self.shop.workers.definition.clone();
        let action = JobsAction::List.into();
        let request = JobsRequest { group, rights, action, max: 1, job: Some(job), ..JobsRequest::default() };
        self.call(Request::Jobs(request), Purpose::List(id));
    }

    fn call(&mut self, request: Request, purpose: Purpose) {
        let group = GroupName::new(&self.shop.workers.definition.group).unwrap();
        // Each lost settlement stops an ordered queue until its deadline, so a long queue would never drain.
        let is_exact = self.nemesis.is_calm && matches!(purpose, Purpose::Settle(_));
        let Some(to) = self.target_of(vbucket_of(&group, self.vbuckets), is_exact) else { return };
        self.say(|| format!("the shop calls {}: {purpose:?}", to.0));
        let opened =
            self.tell(to.0, |coordinator, host, out| coordinator.open_call(host, Weighed::new(encode(request))?, out));
        self.shop.workers.calls.extend(opened.map(|id| Call { to, id, since: self.schedule.now(), purpose }));
    }

    fn take_shop_response(&mut self, at: usize, frame: &Bytes) {
        let now = self.now();
        let Call { to, since, purpose, .. } = self.shop.workers.calls[at].clone();
        let response = ConsumeResponse::decode(frame.clone()).unwrap().jobs.unwrap_or_default();
        match purpose {
            Purpose::Member(member) => {
                self.shop.workers.calls[at].since = now;
                let instant = self.shop.zero + Duration::from_nanos(now.0);
                if let Err(error) = self.shop.workers.members[member].1.handle_response(frame, instant) {
                    assert!(error.is_retryable(), "{error}");
                    self.restart_shop_member(member);
                }
            }
            Purpose::Settle(settled) => {
                for ((id, kind), result) in settled.into_iter().zip(response.results()) {
                    self.say(|| format!("job {id}: {kind:?} is {result:?} at {}", to.0));
                    if result == ReceiptResult::Ok {
                        self.shop.jobs.note_settled(id, kind, now);
                    }
                }
            }
            Purpose::Take => self.shop.jobs.has_group = true,
            Purpose::Retry => {}
            Purpose::List(id) => {
                let sound = self.shop.jobs.check_listed(id, &response);
                return self.judge(sound);
            }
        }
        for job in response.jobs {
            let id = job.message.unwrap().ts_producer;
            self.say(|| format!("job {id} is taken at {}: {}", to.0, job.receipt));
            self.checks.coverage.taken += 1;
            let sound = self
                .shop
                .jobs
                .check_due(id, self.checks.time_to_live.horizon())
                .and(self.shop.jobs.check_taken(id, &(since..now), since.plus(DEADLINE * 9 / 10)));
            self.judge(sound);
            let work = if !self.nemesis.is_calm && self.shop.rng.chance(200) {
                self.shop.rng.around(DEADLINE / 2)
            } else {
                Duration::ZERO
            };
            self.shop.workers.held.push((id, job.receipt, now.plus(work)));
        }
    }

    fn step_shop_member(&mut self, at: usize) {
        let is_calm = self.nemesis.is_calm;
        let instant = self.shop.zero + Duration::from_nanos(self.now().0);
        let Shop { workers, rng, jobs, .. } = &mut self.shop;
        let (join, member) = &mut workers.members[at];
        let Some(&Call { to, id, .. }) = workers.calls.iter().find(|it| it.purpose == Purpose::Member(at)) else {
            let request = Request::Join(member.begin(join, instant));
            return self.call(request, Purpose::Member(at));
        };
        if !is_calm && rng.chance(5) {
            member.drain();
        }
        if (is_calm || rng.chance(150))
            && let Some(Next::Message(delivered)) = member.take_next(|| instant)
        {
            let job = delivered.message.view().ts_producer();
            let kind = any_settlement(rng, is_calm);
            let decision = match kind {
                SettleKind::Ack => Decision::Ack,
                SettleKind::DeadLetter => Decision::DeadLetter,
                SettleKind::Postpone => Decision::Postpone(PATIENCE),
                SettleKind::Nack | SettleKind::AckTo | SettleKind::Extend | SettleKind::Repeat => {
                    Decision::Nack(Duration::ZERO)
                }
            };
            member.settle(delivered.delivery, decision, instant);
            if kind == SettleKind::Ack {
                jobs.note_settling(job, kind);
            }
            let sound = jobs.check_due(job, self.checks.time_to_live.horizon());
            self.say(|| format!("job {job} at member {at}: {decision:?}"));
            self.judge(sound);
        }
        while self.answers(to)
            && let Some(request) = self.shop.workers.members[at].1.next_request()
        {
            self.tell(to.0, |coordinator, host, out| coordinator.handle_request(host, id, encode(request), out));
        }
        if self.shop.workers.members[at].1.is_drained() {
            self.restart_shop_member(at);
        }
    }

    fn restart_shop_member(&mut self, at: usize) {
        let Workers { definition, calls, ended, members, .. } = &mut self.shop.workers;
        ended.extend(calls.extract_if(.., |it| it.purpose == Purpose::Member(at)).map(|it| (it.to, it.id)));
        members[at] = new_member(definition, &mut self.shop.rng);
    }
}

fn new_member(definition: &Join, rng: &mut Rng) -> (Join, Membership) {
    let join = Join { member_id: rng.next().max(1), ..definition.clone() };
    (join.clone(), Membership::new(&join))
}

fn any_settlement(rng: &mut Rng, is_calm: bool) -> SettleKind {
    if is_calm || rng.chance(600) {
        return SettleKind::Ack;
    }
    rng.pick(&[SettleKind::Nack, SettleKind::Postpone, SettleKind::DeadLetter, SettleKind::Extend]).unwrap()
}

fn encode(request: Request) -> Bytes {
    ConsumeRequest { request: Some(request) }.encode_to_vec().into()
}

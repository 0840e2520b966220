//! The callers of the desk. Each enqueues or cancels one job at a time, and repeats its request until it has an outcome.

use broky_proto::id::Offset;
use broky_proto::job::ENQUEUED;
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{self, ConsumeResponse, JobOutcome, JobsAction, JobsRequest, Message, NewJob};

use super::coverage::Case;
use super::queue::{self, Queue};
use super::view::View;
use super::{Desk, Purpose};
use crate::sim::checks::Broken;
use crate::sim::world::World;

/// The names that all callers share.
pub(super) const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// The names of the schedules. Only the first caller sets and cancels them.
pub(super) const SCHEDULES: [&str; 2] = ["every", CRON];
pub(super) const CRON: &str = "cron";

#[derive(Default)]
pub(super) struct Caller {
    sequence: u64,
    order: Option<Order>,
}

struct Order {
    id: u64,
    queue: usize,
    kind: Kind,
    name: Option<&'static str>,
    request: JobsRequest,
    attempts: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Add,
    Replace,
    Schedule,
    Cancel,
}

#[derive(Default, Debug)]
pub(super) struct Schedule {
    pub(super) name: &'static str,
    /// The id of the content, which is also the payload of the runs.
    id: u64,
    /// The id of the request that has set the schedule. 0 from the beginning of a cancellation on.
    set_by: u64,
    /// The id of the request that has cancelled the schedule after the faults.
    ended_by: u64,
    /// Whether a run has begun after the faults.
    pub(super) has_run: bool,
}

impl Caller {
    pub(super) fn is_busy(&self) -> bool {
        self.order.is_some()
    }
}

impl Schedule {
    pub(super) fn all() -> [Self; 2] {
        SCHEDULES.map(|name| Self { name, ..Self::default() })
    }

    pub(super) fn is_over(&self, queue: &Queue) -> bool {
        queue.ledger.judges(self.ended_by)
    }

    /// Checks that a schedule has a job. A dead one counts, because its next run follows its commit.
    pub(super) fn check_alive(&self, queue: &Queue, view: &View) -> Result<(), Broken> {
        if !queue.ledger.judges(self.set_by) {
            return Ok(());
        }
        let mut enqueued = view.jobs.iter().rev().take_while(|job| job.vbucket == ENQUEUED);
        let latest = enqueued.find(|job| queue.ledger.facts[&(ENQUEUED, job.offset)].name == Some(self.name));
        if latest.is_some_and(|job| !job.is_replaced) {
            return Ok(());
        }
        Err(("schedule", format!("{self:?} has stopped; its latest job is {latest:?}")))
    }
}

impl Desk {
    fn any_order(&mut self, caller: usize, now: Timestamp) -> Order {
        let id = self.next_id(now);
        if caller == 0 && self.rng.chance(200) {
            let schedule = self.rng.pick(&[0, 1]).unwrap();
            return if self.rng.chance(100) {
                self.end_schedule(id, schedule)
            } else {
                self.set_schedule(id, schedule)
            };
        }
        let is_named = self.rng.chance(850);
        let any = usize::try_from(self.rng.below(self.queues.len() as u64 - 1)).unwrap();
        let queue = if is_named { queue::NAMES } else { any };
        let name = self.rng.pick(&NAMES).filter(|_| is_named);
        let kind = if is_named { self.rng.pick(&[Kind::Add, Kind::Replace, Kind::Cancel]).unwrap() } else { Kind::Add };
        let job = NewJob {
            message: Some(self.any_job(queue, id)),
            replace: kind == Kind::Replace,
            window_ms: if is_named && self.rng.chance(100) { 1_000 } else { 0 },
            ..NewJob::default()
        };
        self.order(id, queue, kind, name, job)
    }

    /// Sets a schedule again, or sometimes with new content.
    fn set_schedule(&mut self, id: u64, at: usize) -> Order {
        let this = &mut self.schedules[at];
        if !self.queues[queue::NAMES].ledger.judges(this.id) || self.rng.chance(100) {
            this.id = id;
        }
        let schedule = match this.name {
            CRON => v1::Schedule { cron: "* * * * * *".to_owned(), ..v1::Schedule::default() },
            _ => v1::Schedule { every_ms: 400, ..v1::Schedule::default() },
        };
        let message = Message { payload: this.id.to_be_bytes().to_vec().into(), ..Message::default() };
        let name = Some(this.name);
        let job = NewJob { message: Some(message), schedule: Some(schedule), ..NewJob::default() };
        self.order(id, queue::NAMES, Kind::Schedule, name, job)
    }

    fn end_schedule(&mut self, id: u64, at: usize) -> Order {
        let this = &mut self.schedules[at];
        this.id = 0;
        this.set_by = 0;
        let name = Some(this.name);
        self.order(id, queue::NAMES, Kind::Cancel, name, NewJob::default())
    }

    fn order(&self, id: u64, queue: usize, kind: Kind, name: Option<&'static str>, job: NewJob) -> Order {
        let v1::Join { group, patterns, options, rights, .. } = self.queues[queue].definition.clone();
        let request = JobsRequest { group, rights, ..JobsRequest::default() };
        let request = if kind == Kind::Cancel {
            JobsRequest { action: JobsAction::Cancel.into(), name: name.unwrap().to_owned(), ..request }
        } else {
            let new_jobs = vec![NewJob { name: name.map(str::to_owned), ..job }];
            JobsRequest { action: JobsAction::Enqueue.into(), new_jobs, patterns, options, ..request }
        };
        Order { id, queue, kind, name, request, attempts: 0 }
    }
}

impl World {
    pub(super) fn step_caller(&mut self, at: usize) {
        if !self.desk.callers[at].is_busy() {
            self.desk.callers[at].order = self.next_order(at);
            self.desk.callers[at].sequence += 1;
        }
        if self.desk.call_for(|purpose| matches!(purpose, Purpose::Order(caller, _) if caller == at)).is_some() {
            return;
        }
        let Caller { sequence, order: Some(order) } = &mut self.desk.callers[at] else { return };
        order.attempts += 1;
        let request = JobsRequest { caller_id: at as u64 + 1, sequence: *sequence, ..order.request.clone() };
        let purpose = Purpose::Order(at, order.name.filter(|_| order.kind != Kind::Add));
        let queue = order.queue;
        self.call_queue(queue, purpose, |_| Request::Jobs(request));
    }

    /// After the faults, the first caller cancels each schedule once it has run.
    fn next_order(&mut self, caller: usize) -> Option<Order> {
        let now = self.now();
        let desk = &mut self.desk;
        if !self.nemesis.is_calm {
            return desk.rng.chance(150).then(|| desk.any_order(caller, now));
        }
        let queue = &desk.queues[queue::NAMES];
        // After a step of a wall clock, the next time of a cron expression can be an hour away.
        let may_wait = |it: &Schedule| it.name == CRON && self.options.step_every_ms > 0;
        let is_due =
            |it: &Schedule| !it.is_over(queue) && (it.has_run || may_wait(it) || !queue.ledger.judges(it.set_by));
        let schedule = desk.schedules.iter().position(is_due).filter(|_| caller == 0)?;
        let id = desk.next_id(now);
        let order = desk.end_schedule(id, schedule);
        desk.schedules[schedule].ended_by = id;
        Some(order)
    }

    pub(super) fn take_outcome(&mut self, caller: usize, response: &ConsumeResponse) {
        let Order { id, queue, kind, name, attempts, .. } = self.desk.callers[caller].order.take().unwrap();
        let result = &response.jobs.as_ref().unwrap().outcomes[0];
        let outcome = result.outcome();
        let offset = Offset(result.offset);
        self.say(|| format!("request {id} of the desk, {kind:?} {name:?}: {outcome:?} {offset} {}", result.reason));
        let coverage = &mut self.checks.coverage.desk;
        coverage.count_if(Case::Retried, attempts > 1);
        coverage.count_if(Case::Ignored, outcome == JobOutcome::Ignored);
        coverage.count_if(Case::Rejected, outcome == JobOutcome::Rejected);
        coverage.count_if(Case::Cancelled, outcome == JobOutcome::Cancelled);
        coverage.count_if(Case::CancelledLate, matches!(outcome, JobOutcome::Stopped | JobOutcome::Running));
        let ledger = &mut self.desk.queues[queue].ledger;
        let is_set = |it: &Schedule| Some(it.name) == name && ledger.judges(it.set_by);
        let is_change = self.desk.schedules.iter().any(is_set);
        let sound = match (kind, outcome) {
            (Kind::Schedule, JobOutcome::Rejected) if is_change => {
                Err(("schedule", format!("request {id} cannot change {name:?}: {}", result.reason)))
            }
            (Kind::Add | Kind::Replace, JobOutcome::Added) | (Kind::Replace, JobOutcome::Replaced) => {
                ledger.check_enqueued(id, name.is_some(), Some(offset))
            }
            (Kind::Add, JobOutcome::Ignored) if name.is_some() => ledger.check_enqueued(id, true, None),
            (Kind::Add | Kind::Replace, JobOutcome::Rejected) => ledger.check_enqueued(id, name.is_some(), None),
            (Kind::Schedule, JobOutcome::Added | JobOutcome::Replaced | JobOutcome::Ignored) => {
                self.desk.schedules.iter_mut().filter(|it| Some(it.name) == name).for_each(|it| it.set_by = id);
                Ok(())
            }
            (Kind::Cancel, JobOutcome::Cancelled) if ledger.judges(id) => {
                ledger.note_cancelled(offset);
                Ok(())
            }
            (Kind::Cancel, JobOutcome::Cancelled | JobOutcome::Stopped | JobOutcome::Running | JobOutcome::Missing)
            | (Kind::Schedule, JobOutcome::Rejected) => Ok(()),
            _ => Err(("enqueued once", format!("request {id}, {kind:?} {name:?}, has the outcome {outcome:?}"))),
        };
        self.judge(sound);
    }
}

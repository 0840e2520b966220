//! The workers of the desk. Each runs the client's real [`Membership`], and works on one job at a time, so the others wait
//! in the client. A worker continues with those while it has no call.

use std::time::{Duration, Instant};

use broky_client::membership::{Decision, Delivery, Membership, Next};
use broky_group::MemberId;
use broky_proto::time::Timestamp;
use broky_proto::v1::Join;
use broky_proto::v1::consume_request::Request;
use bytes::Bytes;

use super::callers::CRON;
use super::coverage::Case;
use super::queue::{Queue, SMALL};
use super::{Call, Desk, Purpose, encode};
use crate::sim::frames::deframed;
use crate::sim::rng::Rng;
use crate::sim::world::World;

/// The usual time for a job, and that for a slow one.
const WORK: Duration = Duration::from_millis(60);
const SLOW_WORK: Duration = Duration::from_millis(1_000);
/// The mean time until a worker returns after a cut call, and after a deployment.
const OUTAGE: Duration = Duration::from_millis(800);
const DEPLOY: Duration = Duration::from_secs(4);

pub(super) struct Worker {
    queue: usize,
    join: Join,
    membership: Membership,
    /// The present job, and the end of its work.
    work: Option<(Delivery, Timestamp)>,
    /// The worker opens no call before this time.
    away_until: Timestamp,
}

impl Worker {
    pub(super) fn all(queues: &[Queue], rng: &mut Rng) -> Vec<Self> {
        let numbers = queues.iter().enumerate().flat_map(|(number, queue)| (0..queue.workers).map(move |_| number));
        numbers.map(|number| Self::new(number, &queues[number], rng)).collect()
    }

    fn new(number: usize, queue: &Queue, rng: &mut Rng) -> Self {
        let join =
            Join { member_id: rng.next().max(1), credit: rng.pick(&[1, 4, 8]).unwrap(), ..queue.definition.clone() };
        Self { queue: number, membership: Membership::new(&join), join, work: None, away_until: Timestamp::default() }
    }
}

impl Desk {
    fn call_of_worker(&mut self, at: usize) -> Option<&mut Call> {
        self.call_for(|purpose| matches!(purpose, Purpose::Worker(worker, _) if worker == at))
    }
}

impl World {
    pub(super) fn step_desk_worker(&mut self, at: usize) {
        let now = self.now();
        let is_calm = self.nemesis.is_calm;
        while self.work_at_desk(at) && is_calm {}
        if self.desk.call_of_worker(at).is_some() {
            self.send_worker_requests(at);
        } else if is_calm || self.desk.workers[at].away_until <= now {
            let instant = self.desk_instant();
            let this = &mut self.desk.workers[at];
            let purpose = Purpose::Worker(at, MemberId(this.join.member_id));
            let request = Request::Join(this.membership.begin(&this.join, instant));
            let queue = this.queue;
            return self.call_queue(queue, purpose, |_| request);
        }
        match self.desk.rng.below(1_000) {
            _ if is_calm => {}
            0..10 => self.cut_worker(at, OUTAGE),
            10..12 => self.restart_worker(at, OUTAGE),
            12..14 => self.deploy_workers(self.desk.workers[at].queue),
            _ => {}
        }
    }

    pub(super) fn take_worker_response(&mut self, at: usize, frame: Bytes) {
        let instant = self.desk_instant();
        match self.desk.workers[at].membership.handle_response(&deframed(frame), instant) {
            Ok(()) => {}
            Err(error) if error.is_retryable() => self.restart_worker(at, Duration::ZERO),
            Err(error) => self.fail("responses", format!("worker {at} of the desk: {error}")),
        }
    }

    /// Finishes the present job if its time is over, and begins the next one. Returns whether there was one.
    fn work_at_desk(&mut self, at: usize) -> bool {
        let now = self.now();
        let instant = self.desk_instant();
        let is_calm = self.nemesis.is_calm;
        let Desk { workers, queues, schedules, rng, begun, .. } = &mut self.desk;
        let this = &mut workers[at];
        let ledger = &mut queues[this.queue].ledger;
        if let Some((delivery, _)) = this.work.take_if(|(_, end)| *end <= now || is_calm) {
            let decision = if is_calm { Decision::Ack } else { any_decision(this.queue, rng) };
            self.output.trace.say(now, || format!("worker {at} of the desk settles {:?}: {decision:?}", delivery.id));
            this.membership.settle(delivery, decision, instant);
        }
        if this.work.is_some() {
            return false;
        }
        let delivery = match this.membership.take_next(|| instant) {
            Some(Next::Message(delivered)) => delivered.delivery,
            next => return next.is_some(),
        };
        let mean = if rng.chance(30) { SLOW_WORK } else { WORK };
        this.work = Some((delivery, now.plus(rng.around(mean))));
        let place = (delivery.id.vbucket, delivery.id.offset);
        let facts = ledger.facts[&place];
        *begun += u64::from(facts.run.is_none());
        self.checks.coverage.desk.count_if(Case::Run, facts.run.is_some());
        schedules.iter_mut().filter(|it| Some(it.name) == facts.name).for_each(|it| it.has_run = is_calm);
        // A wall clock that steps back by more than an hour shows the times of a cron expression again.
        let sound = ledger.check_begun(place, facts.name == Some(CRON) && self.options.step_every_ms > 0);
        self.say(|| format!("worker {at} of the desk begins {place:?}"));
        self.judge(sound);
        true
    }

    fn send_worker_requests(&mut self, at: usize) {
        let Some(&mut Call { to, id, .. }) = self.desk.call_of_worker(at) else { return };
        while self.answers(to)
            && let Some(request) = self.desk.workers[at].membership.next_request()
        {
            self.tell(to.0, |coordinator, host, out| coordinator.handle_request(host, id, encode(request), out));
        }
    }

    /// All workers of a group leave, and return some seconds later.
    fn deploy_workers(&mut self, queue: usize) {
        for at in 0..self.desk.workers.len() {
            if self.desk.workers[at].queue == queue {
                self.desk.workers[at].membership.prepare_leave();
                self.send_worker_requests(at);
                self.restart_worker(at, DEPLOY);
            }
        }
    }

    fn restart_worker(&mut self, at: usize, mean_absence: Duration) {
        let Desk { workers, queues, rng, .. } = &mut self.desk;
        let queue = workers[at].queue;
        workers[at] = Worker::new(queue, &queues[queue], rng);
        self.cut_worker(at, mean_absence);
    }

    fn cut_worker(&mut self, at: usize, mean_absence: Duration) {
        self.say(|| format!("worker {at} of the desk loses its call"));
        self.desk.workers[at].away_until = self.now().plus(self.desk.rng.around(mean_absence));
        self.desk.call_of_worker(at).into_iter().for_each(|call| call.is_given_up = true);
    }

    fn desk_instant(&self) -> Instant {
        self.desk.zero + Duration::from_nanos(self.now().0)
    }
}

fn any_decision(queue: usize, rng: &mut Rng) -> Decision {
    match rng.below(100) {
        0..5 => Decision::Nack(Duration::ZERO),
        5..10 => Decision::Nack(Duration::from_millis(700)),
        10..13 => Decision::Postpone(Duration::from_millis(700)),
        13..19 => Decision::DeadLetter,
        19..40 if queue == SMALL => Decision::DeadLetter,
        _ => Decision::Ack,
    }
}

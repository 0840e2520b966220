//! Pushes the jobs of the desk, creates its groups, seeks, and deletes and retries jobs. No outcome of these matters: the rules
//! see the effects in the logs and at the coordinators.

use broky_proto::id::Token;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    GroupAction, GroupChange, JobState, JobsAction, JobsRequest, Join, Message, MessagePlace, PushRequest,
};
use broky_proto::wire::scan_push;
use bytes::Bytes;
use prost::Message as _;

use super::queue::{NAMES, NEIGHBOURS, PACED, REMINDERS, SMALL};
use super::{Desk, Purpose};
use crate::sim::requests::Caller;
use crate::sim::world::World;

/// The size of the largest job, as a backlog counts it.
pub(super) const JOB_BYTES_MAX: usize = PAYLOAD.len() + 512;
static PAYLOAD: [u8; 4_000] = [0; 4_000];
const TOMORROW_MS: u64 = 86_400_000;
/// The reminders take about half of their group's own limit.
const REMINDERS_MIN: usize = 45;
/// A seek to a time goes back by at most this many nanoseconds.
const SEEK_AGO_NS_MAX: u64 = 5_000_000_000;

impl Desk {
    pub(super) fn any_job(&mut self, queue: usize, id: u64) -> Message {
        // The last group has only waiting jobs, so that it can end.
        let is_last = queue + 1 == self.queues.len();
        let delay_ms = match self.rng.below(100) {
            _ if is_last => 0,
            0..8 if queue != PACED => TOMORROW_MS,
            0..40 => self.rng.below(if queue == NAMES { 6_000 } else { 3_000 }),
            _ => 0,
        };
        Message {
            key: format!("{}.{}", self.queues[queue].definition.group, self.rng.below(6)).into(),
            payload: Bytes::from_static(if matches!(queue, NAMES | PACED) { b"job" } else { &PAYLOAD }),
            ts_producer: id.cast_signed(),
            delay_ms,
            priority: self.rng.pick(&[0, 0, 0, 4, 9]).unwrap(),
            ..Message::default()
        }
    }
}

impl World {
    pub(super) fn step_operator(&mut self) {
        let queue = usize::try_from(self.desk.rng.below(self.desk.queues.len() as u64)).unwrap();
        if self.nemesis.is_calm {
            if self.desk.rng.chance(100) && self.desk.queues[queue].unrest(self.metadata.map(), self.now()).is_some() {
                self.change_queue(queue, GroupAction::Create);
            }
            // A replay that exceeds the backlog of a group without members holds the log until an operator acts.
            let this = &mut self.desk.queues[queue];
            if std::mem::take(&mut this.is_blamed) && this.may_replay && this.workers == 0 {
                self.change_queue(queue, GroupAction::SeekLive);
            }
            return;
        }
        self.push_jobs();
        let is_running = self.desk.queues[queue].current(self.metadata.map()).is_some();
        match self.desk.rng.below(1_000) {
            0..500 if !is_running => self.change_queue(queue, GroupAction::Create),
            0..15 => self.change_queue(queue, GroupAction::SeekLive),
            15..25 => self.change_queue(queue, GroupAction::SeekEarliest),
            25..50 => self.change_queue(queue, GroupAction::SeekTime),
            50..200 => self.delete_job(queue),
            200..215 => self.ask_for_jobs(queue, JobsAction::Retry, JobState::Dead, None),
            _ => {}
        }
    }

    /// Lets the operator read the reason of a rejected push.
    pub(in crate::sim) fn show_rejection(&mut self, reason: &str) {
        for queue in &mut self.desk.queues {
            queue.is_blamed |= reason.contains(&format!("until group {} has read", queue.definition.group));
        }
    }

    fn push_jobs(&mut self) {
        let reminders = self.desk.queues[REMINDERS].current(self.metadata.map()).map(|view| view.jobs.len());
        self.desk.has_reminders |= reminders >= Some(REMINDERS_MIN);
        if reminders.is_some_and(|count| count < REMINDERS_MIN) {
            (0..2).for_each(|_| self.push_job(REMINDERS, Some(TOMORROW_MS)));
        }
        for (queue, per_mille) in [(REMINDERS, 200), (NAMES, 50), (PACED, 100), (SMALL, 400)] {
            if self.desk.rng.chance(per_mille) {
                self.push_job(queue, None);
            }
        }
        let neighbour = self.desk.rng.between(NEIGHBOURS as u64, self.desk.queues.len() as u64 - 1);
        let neighbour = usize::try_from(neighbour).unwrap();
        let held = self.desk.queues[neighbour].current(self.metadata.map()).map_or(0, |view| view.jobs.len());
        // A neighbour grows fast, and then stays full at little cost.
        let count = if held < 25 { 3 } else { usize::from(self.desk.rng.chance(400)) };
        if self.desk.has_reminders {
            (0..count).for_each(|_| self.push_job(neighbour, None));
        }
    }

    fn push_job(&mut self, queue: usize, delay_ms: Option<u64>) {
        let id = self.desk.next_id(self.schedule.now());
        let mut message = self.desk.any_job(queue, id);
        message.delay_ms = delay_ms.unwrap_or(message.delay_ms);
        let Some((to, _)) = self.target(self.vbuckets.vbucket_of(Token::of(b"", &message.key))) else { return };
        self.checks.note_pushed_for_group(&message.key, &message.payload);
        let request = Bytes::from(PushRequest { messages: vec![message], ..PushRequest::default() }.encode_to_vec());
        let push = scan_push(&request, usize::MAX).unwrap();
        let number = usize::try_from(self.worker_mut(to).next()).unwrap();
        self.push_at(to, request, push, Caller::Workload(number));
    }

    fn change_queue(&mut self, queue: usize, action: GroupAction) {
        let Join { group, patterns, options, rights, .. } = self.desk.queues[queue].definition.clone();
        self.desk.queues[queue].may_replay |= matches!(action, GroupAction::SeekEarliest | GroupAction::SeekTime);
        let change = GroupChange { group, rights, action: action.into(), ..GroupChange::default() };
        let ago_ns = self.desk.rng.below(SEEK_AGO_NS_MAX).cast_signed();
        self.call_queue(queue, Purpose::Operator, |wall_ns| {
            Request::Change(match action {
                GroupAction::Create => GroupChange { patterns, options, ..change },
                _ => GroupChange { time: wall_ns - ago_ns, ..change },
            })
        });
    }

    /// Deletes a job by its id, mostly one that a worker has. Deletes the run of a schedule only as a dead letter.
    fn delete_job(&mut self, queue: usize) {
        let Desk { queues, rng, .. } = &mut self.desk;
        let Some(view) = queues[queue].current(self.metadata.map()) else { return };
        let held: Vec<_> = view.jobs.iter().filter(|job| job.holder.is_some()).copied().collect();
        let Some(job) = rng.pick(&held).filter(|_| rng.chance(700)).or_else(|| rng.pick(&view.jobs)) else { return };
        let Some(facts) = queues[queue].ledger.facts.get_mut(&(job.vbucket, job.offset)) else { return };
        if facts.run.is_some() && job.state != JobState::Dead {
            return;
        }
        facts.deletion = Some(job.holder.is_some());
        let state = if facts.run.is_some() { JobState::Dead } else { JobState::Unspecified };
        let place = MessagePlace { vbucket: job.vbucket.0.into(), offset: job.offset.0 };
        self.ask_for_jobs(queue, JobsAction::Delete, state, Some(place));
    }

    fn ask_for_jobs(&mut self, queue: usize, action: JobsAction, state: JobState, job: Option<MessagePlace>) {
        let Join { group, rights, .. } = self.desk.queues[queue].definition.clone();
        let request = JobsRequest { group, rights, job, stale: true, ..JobsRequest::default() };
        let request = JobsRequest { action: action.into(), state: state.into(), ..request };
        self.call_queue(queue, Purpose::Operator, |_| Request::Jobs(request));
    }
}

//! The *desk*: an application with several groups, on nodes whose memory these groups fill.
//!
//! It pushes and enqueues jobs, replaces and cancels them by name, sets schedules, seeks, and deletes jobs. Its calls reach a
//! worker of any node directly, like those of the shop.
//!
//! The rules trust no reason that a group gives. They compare the jobs of a coordinator before and after each step ([`view`]),
//! and derive from the desk's own requests why a job has left. [`exits`] has the table of the allowed reasons. [`ledger`] follows
//! the jobs from one coordinator to the next.

mod callers;
mod coverage;
mod exits;
mod ledger;
mod operator;
mod queue;
mod view;
mod workers;

use std::time::{Duration, Instant};

use broky_group::{CallId, MemberId, Weighed};
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ConsumeResponse, Message};
use bytes::Bytes;
use prost::Message as _;

use self::callers::{Caller, Schedule};
pub use self::coverage::DeskCoverage;
use self::queue::Queue;
pub(super) use self::view::Scene;
use self::workers::Worker;
use super::checks::Broken;
use super::frames::deframed;
use super::options::Options;
use super::rng::Rng;
use super::shop::Target;
use super::world::{Event, World};

/// The memory of a node, as the groups see it.
pub(super) const MEMORY_BYTES: usize = 1_536 << 10;
/// The beginning of the keys, and of the names of the groups. Readers treat the jobs like dead letters.
const PREFIX: &str = "desk";
/// A call without a response is given up after this time.
const PATIENCE: Duration = Duration::from_millis(2_500);

/// The id of a job in its group.
type Place = (VBucketId, Offset);

pub(super) struct Desk {
    rng: Rng,
    queues: Vec<Queue>,
    callers: [Caller; 3],
    schedules: [Schedule; 2],
    workers: Vec<Worker>,
    calls: Vec<Call>,
    /// The responses since the last step. `None` ends a call.
    heard: Vec<(Target, CallId, Option<Bytes>)>,
    /// The id of the latest job. An id is the time of the job's creation, and travels as its `ts_producer`.
    last_id: u64,
    /// Whether the group with the reminders has got them, so that its neighbours may grow.
    has_reminders: bool,
    /// The number of jobs that workers have begun, without the runs of schedules.
    pub(super) begun: u64,
    /// Stands for the virtual time 0.
    zero: Instant,
}

#[derive(Clone, Copy)]
struct Call {
    to: Target,
    id: CallId,
    queue: usize,
    purpose: Purpose,
    /// The time of the request, or of the latest response.
    since: Timestamp,
    /// Such a call stays until its coordinator knows of its end.
    is_given_up: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    Worker(usize, MemberId),
    /// The request of a caller, which may take this name from its holder.
    Order(usize, Option<&'static str>),
    Operator,
}

impl Desk {
    pub(super) fn new(options: &Options) -> Self {
        let mut rng = Rng::stream(options.seed, "desk");
        let queues = if options.has_desk() { Queue::all(options, &mut rng) } else { Vec::new() };
        Self {
            workers: Worker::all(&queues, &mut rng),
            queues,
            rng,
            callers: Default::default(),
            schedules: Schedule::all(),
            calls: Vec::new(),
            heard: Vec::new(),
            last_id: 0,
            has_reminders: false,
            begun: 0,
            zero: Instant::now(),
        }
    }

    pub(super) fn has_key(key: &[u8]) -> bool {
        key.starts_with(PREFIX.as_bytes())
    }

    /// Notes a pushed job that a replica has committed.
    pub(super) fn note_committed(&mut self, vbucket: VBucketId, message: &Message) {
        self.queues[number_in(&message.key)].ledger.note_pushed((vbucket, Offset(message.offset)), message);
    }

    /// Notes that a vbucket has lost all its copies.
    pub(super) fn lose(&mut self, now: Timestamp, vbucket: VBucketId) {
        for queue in &mut self.queues {
            queue.ledger.lose_from_log(|place| place.0 == vbucket);
            if queue.vbucket == vbucket {
                queue.forget(now);
            }
        }
    }

    /// Takes a response of a coordinator, or the end of a call.
    pub(super) fn hear(
        &mut self,
        scene: &mut Scene<'_>,
        to: Target,
        id: CallId,
        frame: Option<Bytes>,
    ) -> Result<(), Broken> {
        let Some(call) = self.calls.iter().find(|it| it.to == to && it.id == id) else {
            self.heard.push((to, id, frame));
            return Ok(());
        };
        let queue = &mut self.queues[call.queue];
        let jobs = frame.as_ref().filter(|_| queue.interval.is_some()).map_or(0, |frame| decode(frame).messages.len());
        self.heard.push((to, id, frame));
        (0..jobs).try_for_each(|_| queue.check_rate(scene))
    }

    fn next_id(&mut self, now: Timestamp) -> u64 {
        self.last_id = now.0.max(self.last_id + 1);
        self.last_id
    }

    /// The open call with a purpose.
    fn call_for(&mut self, is_it: impl Fn(Purpose) -> bool) -> Option<&mut Call> {
        self.calls.iter_mut().find(|call| !call.is_given_up && is_it(call.purpose))
    }
}

impl World {
    pub(super) fn step_desk(&mut self) {
        if !self.options.has_desk() {
            return;
        }
        let wait = self.desk.rng.around(Duration::from_millis(self.options.desk_every_ms));
        self.schedule.after(wait, Event::Desk);
        self.take_desk_responses();
        self.give_up_desk_calls();
        (0..self.desk.workers.len()).for_each(|worker| self.step_desk_worker(worker));
        (0..self.desk.callers.len()).for_each(|caller| self.step_caller(caller));
        self.step_operator();
    }

    /// One reason why the run cannot end yet.
    pub(super) fn unrest_of_desk(&self) -> Option<Broken> {
        let Desk { queues, callers, schedules, .. } = &self.desk;
        let words = queues.iter().find_map(|queue| queue.unrest(self.metadata.map(), self.now()));
        let stalled = || {
            let schedule =
                schedules.iter().find(|it| queues.get(queue::NAMES).is_some_and(|queue| !it.is_over(queue)))?;
            Some(("schedule", format!("{schedule:?} has not run and ended since the faults")))
        };
        let waiting = callers.iter().any(Caller::is_busy).then(|| ("progress", "a caller has no outcome".to_owned()));
        waiting.or(words.map(|words| ("jobs stay", words))).or_else(stalled)
    }

    fn take_desk_responses(&mut self) {
        let now = self.now();
        for (to, id, frame) in std::mem::take(&mut self.desk.heard) {
            let Some(at) = self.desk.calls.iter().position(|it| it.to == to && it.id == id) else { continue };
            let Some(frame) = frame else {
                self.desk.calls.remove(at);
                continue;
            };
            let call = &mut self.desk.calls[at];
            call.since = now;
            match call.purpose {
                _ if call.is_given_up => {}
                Purpose::Worker(worker, _) => self.take_worker_response(worker, frame),
                Purpose::Order(caller, _) => self.take_outcome(caller, &decode(&frame)),
                Purpose::Operator => {}
            }
        }
    }

    /// Gives up the calls that are late or broken, and tells the coordinators of all ended calls.
    fn give_up_desk_calls(&mut self) {
        let now = self.now();
        let patience = if self.nemesis.is_calm { 4 * PATIENCE } else { PATIENCE };
        for at in (0..self.desk.calls.len()).rev() {
            let Call { to, id, queue, purpose, since, .. } = self.desk.calls[at];
            let node = &self.nodes[to.0.node];
            let is_dead = node.life != to.1 || node.process.is_none();
            let is_cut = !self.nemesis.is_calm && matches!(purpose, Purpose::Order(..)) && self.desk.rng.chance(100);
            self.desk.calls[at].is_given_up |=
                is_cut || now.since(since) > patience || is_dead && self.desk.rng.chance(300);
            if !self.desk.calls[at].is_given_up || !is_dead && !self.answers(to) {
                continue;
            }
            self.desk.calls.remove(at);
            if !is_dead {
                if let Purpose::Worker(_, member) = purpose {
                    self.desk.queues[queue].note_cut(to.0, member, now);
                }
                self.tell(to.0, |coordinator, host, out| coordinator.handle_call_end(host, id, out));
            }
        }
    }

    /// Opens a call, mostly at the coordinator of a group. `request` gets the wall clock there.
    fn call_queue(&mut self, queue: usize, purpose: Purpose, request: impl FnOnce(i64) -> Request) {
        let Some(to) = self.target(self.desk.queues[queue].vbucket) else { return };
        let request = encode(request(self.wall_clock(to.0)));
        self.say(|| format!("the desk calls {} for group {queue}: {purpose:?}", to.0));
        let opened = self.tell(to.0, |coordinator, host, out| coordinator.open_call(host, Weighed::new(request)?, out));
        let since = self.now();
        self.desk.calls.extend(opened.map(|id| Call { to, id, queue, purpose, since, is_given_up: false }));
    }
}

/// The number of the group with this name, or for this key.
fn number_in(text: &[u8]) -> usize {
    usize::from(text[PREFIX.len()] - b'0')
}

fn encode(request: Request) -> Bytes {
    ConsumeRequest { request: Some(request) }.encode_to_vec().into()
}

fn decode(frame: &Bytes) -> ConsumeResponse {
    ConsumeResponse::decode(deframed(frame.clone())).unwrap()
}

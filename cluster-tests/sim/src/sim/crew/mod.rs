//! The *crew*: workers with many handlers, on one queue whose jobs can kill, block or hang them.
//!
//! [`worker`] simulates a process with its handlers, and [`link`] its protocol. The calls reach a worker of any node directly,
//! like those of the shop. [`rules`] compares the steps of each coordinator with the true events in the workers.
//!
//! A bad job stays bad after the faults have ended. So a run comes to rest only if the group finds each of them.

mod coverage;
mod fair;
mod link;
mod rules;
mod worker;

use std::time::{Duration, Instant};

use broky_group::{CallId, GroupName, MemberId, Weighed, vbucket_of};
use broky_proto::id::VBucketCount;
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, JobsAction, JobsRequest, Join, Message, NewJob};
use bytes::Bytes;
use prost::Message as _;

pub use self::coverage::CrewCoverage;
use self::fair::Tenants;
use self::link::Protocol;
use self::rules::Rules;
use self::worker::Worker;
use super::groups::all_rights;
use super::options::Options;
use super::rng::Rng;
use super::shop::Target;
use super::world::{Event, World};

pub(super) const GROUP: &str = "crew";
/// A call without a response is given up after this time.
const PATIENCE: Duration = Duration::from_secs(3);
/// The most jobs of a run that are not healthy. Each can take half a minute to end.
const BAD_JOBS_MAX: u64 = 4;

pub(super) struct Crew {
    rng: Rng,
    terms: Terms,
    /// Only on a fair queue.
    tenants: Option<Tenants>,
    workers: Vec<Worker>,
    calls: Vec<Call>,
    /// The responses since the last step. `None` ends a call.
    pub(super) heard: Vec<(Target, CallId, Option<Bytes>)>,
    pub(super) rules: Rules,
    bad_jobs: u64,
    /// Whether workers also pause, die and leave without a bad job.
    has_accidents: bool,
    /// Stands for the virtual time 0.
    zero: Instant,
}

/// The options of the queue.
#[derive(Clone, Copy)]
struct Terms {
    is_ordered: bool,
    /// Whether an operator sets the option `fair`.
    is_fair: bool,
    max_attempts: u32,
    deadline: Duration,
    time_limit: Option<Duration>,
}

/// The effect of a job on its worker. It is the job's payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Nature {
    Healthy,
    Fails,
    Kills,
    /// The whole process stops for longer than the deadline. Then the job succeeds.
    Blocks,
    /// The handler never returns.
    Hangs,
}

struct Call {
    to: Target,
    id: CallId,
    /// `None` after the worker has given the call up. Such a call stays until its coordinator knows that.
    owner: Option<MemberId>,
    purpose: Purpose,
    /// The time of the request, or of the latest response.
    since: Timestamp,
    /// The responses that the worker has not read. `None` ends the call.
    unread: Vec<Option<Bytes>>,
}

/// A worker has at most one call for each purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    Join,
    Take,
    /// Sends this many of the unconfirmed settlements.
    Settle(usize),
}

impl Crew {
    pub(super) fn new(seed: u64, vbuckets: VBucketCount, is_fair: bool) -> Self {
        let mut rng = Rng::stream(seed, "crew");
        let terms = Terms {
            is_ordered: rng.chance(300) && !is_fair,
            is_fair,
            max_attempts: rng.pick(&[1, 2, 3, 3]).unwrap(),
            deadline: Duration::from_millis(rng.pick(&[1_500, 4_000]).unwrap()),
            time_limit: rng.chance(500).then_some(Duration::from_secs(2)),
        };
        let count = rng.between(1, 4);
        let protocols =
            [Protocol::Stream, Protocol::Stream, Protocol::JoinedTaker, Protocol::JoinedTaker, Protocol::NamedTaker];
        let mut protocols: Vec<_> = (0..count).map(|_| rng.pick(&protocols).unwrap()).collect();
        protocols.extend(rng.chance(250).then_some(Protocol::Anonymous));
        Self {
            workers: protocols.into_iter().map(|protocol| Worker::new(protocol, terms, &mut rng)).collect(),
            has_accidents: rng.chance(600),
            rng,
            terms,
            tenants: is_fair.then(|| Tenants::new(seed)),
            calls: Vec::new(),
            heard: Vec::new(),
            rules: Rules::new(terms, vbucket_of(&GroupName::new(GROUP).unwrap(), vbuckets)),
            bad_jobs: 0,
            zero: Instant::now(),
        }
    }

    fn any_job(&mut self) -> NewJob {
        let endless = if self.terms.time_limit.is_some() { Nature::Hangs } else { Nature::Blocks };
        let bad = self.rng.pick(&[Nature::Fails, Nature::Kills, Nature::Kills, Nature::Blocks, endless]);
        let bad = bad.filter(|_| self.bad_jobs < BAD_JOBS_MAX && self.rng.chance(30));
        self.bad_jobs += u64::from(bad.is_some());
        let message = Message {
            key: format!("k{}", self.rng.below(40)).into(),
            key_partition: self.tenants.as_mut().map(Tenants::any_partition).unwrap_or_default(),
            payload: vec![bad.unwrap_or(Nature::Healthy) as u8].into(),
            ..Message::default()
        };
        NewJob { message: Some(message), ..NewJob::default() }
    }

    fn instant(&self, now: Timestamp) -> Instant {
        self.zero + Duration::from_nanos(now.0)
    }
}

impl Terms {
    fn definition(self) -> Join {
        let options = [
            ("mode", if self.is_ordered { "key_affinity" } else { "round_robin" }.to_owned()),
            ("when_full", "drop_oldest".to_owned()),
            ("max_attempts", self.max_attempts.to_string()),
            ("ack_deadline_ms", self.deadline.as_millis().to_string()),
            ("time_limit_ms", self.time_limit.unwrap_or_default().as_millis().to_string()),
        ];
        Join {
            group: GROUP.to_owned(),
            patterns: vec![GROUP.into()],
            options: options.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
            confirms_gaps: true,
            rights: Some(all_rights()),
            ..Join::default()
        }
    }
}

impl Nature {
    fn of(payload: &[u8]) -> Self {
        [Self::Healthy, Self::Fails, Self::Kills, Self::Blocks, Self::Hangs][usize::from(payload[0])]
    }
}

impl Options {
    /// Whether the crew runs. The rules of the groups and of the desk do not allow for its records.
    pub(super) fn has_crew(&self) -> bool {
        self.crew_every_ms > 0 && self.groups + self.desk_every_ms == 0
    }
}

impl World {
    pub(super) fn step_crew(&mut self) {
        if !self.options.has_crew() {
            return;
        }
        let wait = self.crew.rng.around(Duration::from_millis(self.options.crew_every_ms));
        self.schedule.after(wait, Event::Crew);
        for (to, id, frame) in std::mem::take(&mut self.crew.heard) {
            if let Some(call) = self.crew.calls.iter_mut().find(|it| it.to == to && it.id == id) {
                call.since = self.schedule.now();
                call.unread.push(frame);
            }
        }
        (0..self.crew.workers.len()).for_each(|worker| self.step_crew_worker(worker));
        self.end_crew_calls();
        if self.nemesis.is_calm {
            return;
        }
        if let Some(update) = self.crew.tenants.as_mut().and_then(Tenants::next_update) {
            self.open_crew_call(update);
        }
        if self.crew.rng.chance(if self.crew.terms.is_fair { 120 } else { 250 }) {
            let Join { group, patterns, options, rights, .. } = self.crew.terms.definition();
            let new_jobs = (0..self.crew.rng.between(1, 8)).map(|_| self.crew.any_job()).collect();
            let action = JobsAction::Enqueue.into();
            let request = JobsRequest { group, patterns, options, rights, action, new_jobs, ..JobsRequest::default() };
            // The desk judges the outcomes of such calls.
            self.open_crew_call(Request::Jobs(request));
        }
    }

    fn open_crew_call(&mut self, request: Request) -> Option<(Target, CallId)> {
        let to = self.target(self.crew.rules.vbucket)?;
        let id = self
            .tell(to.0, |coordinator, host, out| coordinator.open_call(host, Weighed::new(encode(request))?, out))
            .ok()?;
        Some((to, id))
    }

    /// Tells the coordinators of the calls that the workers have given up.
    fn end_crew_calls(&mut self) {
        for call in self.crew.calls.extract_if(.., |it| it.owner.is_none()).collect::<Vec<_>>() {
            if self.answers(call.to) {
                self.tell(call.to.0, |coordinator, host, out| coordinator.handle_call_end(host, call.id, out));
            } else if self.nodes[call.to.0.node].life == call.to.1 {
                self.crew.calls.push(call);
            }
        }
    }
}

/// The name of a worker.
fn name_of(member: MemberId) -> String {
    format!("w{}", member.0)
}

fn encode(request: Request) -> Bytes {
    ConsumeRequest { request: Some(request) }.encode_to_vec().into()
}

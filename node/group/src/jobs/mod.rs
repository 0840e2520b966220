//! The *jobs* of a group: its unsettled messages, each with its state. Start to read at [`life`].
//!
//! [`Jobs`] decides the state of each job, the order of deliveries, and the recalls. It stores nothing, and finds no
//! job by its offset: [`crate::progress`] does both. Other components can read a [`Job`], but only this one can change
//! it.
//!
//! | file | subject |
//! |---|---|
//! | [`life`] | states, transitions and exits |
//! | [`job`] | the data of one job |
//! | [`lists`] | the jobs by their state |
//! | [`backlog`] | the jobs in the order of their arrival, saved or not |
//! | [`order`], [`partitions`], [`queue`] | the order of deliveries |
//! | [`lanes`], [`fair`] | the turns and limits of key_partitions in a fair group |
//! | [`attempts`], [`blame`] | deadlines, time limits and back-off; failures and suspects |
//! | [`recalls`] | jobs that wait inside a member |
//! | [`parked`], [`timetable`], [`expiry`] | scheduled jobs, dead letters that stay, and times to live |
//! | [`draft`], [`names`], [`holders`], [`runs`] | enqueued jobs, their names and their schedules |
//! | [`victims`] | the jobs that a full backlog drops |
//! | [`inherit`] | the states of jobs across a failover |
//! | [`status`] | reports for users |

mod attempts;
mod backlog;
mod blame;
mod draft;
mod expiry;
mod fair;
mod holders;
mod inherit;
mod job;
mod lanes;
mod life;
mod lists;
mod names;
mod order;
mod parked;
mod partitions;
mod queue;
mod recalls;
mod runs;
mod status;
mod timetable;
mod victims;

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::Arc;

use broky_proto::id::{Offset, Token, VBucketId};
use broky_proto::time::Timestamp;

pub(crate) use self::attempts::LIMIT_GRACE;
pub use self::attempts::Nack;
use self::backlog::Backlog;
pub use self::backlog::SAVE_PERIOD;
pub(crate) use self::backlog::Storage;
pub(crate) use self::blame::Blame;
pub(crate) use self::draft::Draft;
use self::expiry::Expiries;
pub(crate) use self::fair::Hold;
pub use self::job::Incoming;
pub(crate) use self::job::{Job, Load};
use self::lanes::Lanes;
pub(crate) use self::life::{Exit, Stage, State, Transition};
use self::lists::StateLists;
use self::names::Names;
pub(crate) use self::names::{CALLER_PREFIX, Naming};
use self::partitions::Partitions;
use self::recalls::Recalls;
use self::runs::Runs;
pub(crate) use self::timetable::Wait;
pub(crate) use self::victims::Kind;
use self::victims::Passed;
use crate::failure::Failure;
use crate::members::{Lease, Member, Members};
use crate::options::{Fair, Mode};
use crate::pool::{Key, Pool};

/// The memory of a key_partition with unsettled messages, in the mode `key_affinity`.
const PARTITION_BYTES: usize = 128;
/// The memory of the entry for a scheduled job or a time to live.
const ENTRY_BYTES: usize = 48;
/// Deliveries wait for about this many scheduled jobs that are due together. So a million of them leave no member idle for long.
const DUE_VISITS_MAX: usize = 4_096;

/// All jobs of one group.
#[derive(Default)]
pub(crate) struct Jobs {
    all: Pool<Job>,
    /// The mode for which the jobs are sorted into queues.
    mode: Mode,
    lists: StateLists,
    backlog: Backlog,
    partitions: Partitions,
    lanes: Lanes,
    /// Each flush decides it anew.
    hold: Option<Hold>,
    expiries: Expiries,
    recalls: Recalls,
    names: Names,
    runs: Runs,
    passed: Passed,
    /// With key affinity, while members rejoin: the highest claimed offset of each key_partition.
    claimed: BTreeMap<Token, Offset>,
    /// The leases of numbered polls from the records, by their number. Some may have ended.
    inherited_answers: BTreeMap<u32, Vec<Lease>>,
    /// After the claims: the last arrival that [`Jobs::next_to_queue`] has returned.
    queued_to: Option<Key<Job>>,
    /// See [`Room::step_jobs`](crate::Room::step_jobs).
    step_jobs: usize,
    /// The number of jobs that have arrived since the last flush.
    arrived: usize,
    /// Whether deliveries wait for the next step, which can change their order. Each timeout decides that anew.
    defers_deliveries: bool,
    /// The number of due scheduled jobs for which the deliveries have waited so far.
    due_visits: usize,
    /// Whether the latest delivery was of a job that keeps failing. A new job is next then.
    prefers_fresh: bool,
    /// The latest job that has failed often: see [`Jobs::failing`].
    failing: Option<Key<Job>>,
    /// In a group with a time limit: when each present run has begun.
    run_starts: BTreeMap<Key<Job>, Timestamp>,
    /// The memory of the failures of all jobs.
    failure_bytes: usize,
}

impl Index<Key<Job>> for Jobs {
    type Output = Job;

    fn index(&self, key: Key<Job>) -> &Job {
        &self.all[key]
    }
}

impl Jobs {
    pub(crate) fn new(mode: Mode, fair: Fair) -> Self {
        Self { mode, lanes: Lanes::new(fair), step_jobs: usize::MAX, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key<Job>, &Job)> {
        self.all.iter()
    }

    /// Adds a job of which the coordinator knows only the offset and the number of deliveries.
    pub(crate) fn insert(&mut self, vbucket: VBucketId, offset: Offset, attempts: u32) -> Key<Job> {
        self.all.insert(Job::new(vbucket, offset, attempts))
    }

    /// Notes that a job is no message of a log.
    pub(crate) fn mark_enqueued(&mut self, key: Key<Job>) {
        self.all[key].is_enqueued = true;
    }

    /// Gives a job the message that the coordinator has read, and adds the job to the backlog.
    #[inline]
    pub(crate) fn handle_read(&mut self, key: Key<Job>, incoming: Incoming) {
        let job = &mut self.all[key];
        let claimed_token = std::mem::replace(&mut job.token, incoming.token);
        job.stored_at = incoming.stored_at;
        job.has_terms = incoming.has_terms;
        job.body = Some(incoming.body);
        if job.holder().is_some() {
            self.lists.add_outstanding_body(job);
            if claimed_token != job.token && job.takes_place(job.state) {
                self.lanes.free_place(claimed_token);
                self.lanes.take_place(job.token);
            }
            if job.has_terms {
                job.read_priority(self.mode);
            }
        }
        self.enter_backlog(key);
        self.arrived += 1;
    }

    /// Prepares the lists of a member. Call this after each join.
    pub(crate) fn add_member(&mut self, member: Key<Member>) {
        self.lists.add_member(member);
        self.recalls.add_member(member);
        self.partitions.add_member(member);
    }

    /// The memory of the jobs, besides the bodies of saved ones.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.backlog_bytes() - self.saved().bytes
            + self.partitions.len() * PARTITION_BYTES
            + self.lanes.heap_bytes()
            + (self.expiries.len() + self.scheduled_len()) * ENTRY_BYTES
            + self.failure_bytes
            + self.names.heap_bytes()
    }

    pub(crate) fn set_step_jobs(&mut self, step_jobs: usize) {
        self.step_jobs = step_jobs;
    }

    /// How many jobs one pass may visit in this step. Each arrival adds a visit, so producers cannot outrun a pass.
    pub(crate) fn step_visits(&self) -> usize {
        self.step_jobs.saturating_add(self.arrived)
    }

    pub(crate) fn defers_deliveries(&self) -> bool {
        self.defers_deliveries
    }

    pub(crate) fn set_defers_deliveries(&mut self, defers_deliveries: bool) {
        self.defers_deliveries = defers_deliveries;
    }

    /// Counts a step over the due scheduled jobs. Returns whether deliveries must wait for the next one.
    pub(crate) fn count_due_step(&mut self, has_more: bool) -> bool {
        let visits = self.due_visits.saturating_add(self.step_visits());
        let must_wait = has_more && visits < DUE_VISITS_MAX;
        self.due_visits = if must_wait { visits } else { 0 };
        must_wait
    }

    pub(crate) fn end_step(&mut self) {
        self.arrived = 0;
    }

    /// Each item of the result frees one entry of the tables that grow with the jobs.
    pub(crate) fn into_drops(self) -> impl Iterator<Item = ()> {
        let Self { all, lists, partitions, lanes, expiries, names, .. } = self;
        let indexes = lists.into_drops().chain(partitions.into_drops()).chain(expiries.into_drops());
        all.into_drops().chain(indexes).chain(lanes.into_drops()).chain(names.into_drops())
    }

    /// Frees all memory if there is no job.
    pub(crate) fn shrink(&mut self) {
        self.all.shrink();
        self.partitions.shrink();
        self.lanes.shrink();
    }

    /// Asserts that the lists and counters agree with the jobs. Visits every job.
    pub(crate) fn check_invariants(&self, members: &Members) {
        self.check_lists(members);
        self.check_recalls(members);
        self.check_backlog();
        self.check_names();
        self.check_runs();
        self.check_lanes();
        self.partitions.check_invariants(members);
    }

    /// Replaces the latest failure of a job.
    #[inline]
    pub(crate) fn set_failure(&mut self, key: Key<Job>, failure: Option<Arc<Failure>>) {
        self.failure_bytes += failure.as_deref().map_or(0, Failure::heap_bytes);
        let old = std::mem::replace(&mut self.all[key].failure, failure);
        self.failure_bytes -= old.as_deref().map_or(0, Failure::heap_bytes);
    }
}

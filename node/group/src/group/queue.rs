//! The calls that enqueue, cancel, find and count jobs.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::job::{ENQUEUED, NEXT_DUE_MAX};
use broky_proto::v1::{self, JobCounts, JobOutcome};

use super::Group;
use crate::handlers::enqueue::{self, Answer, Full};
use crate::handlers::names;
use crate::jobs::{Draft, Job};
use crate::pool::Key;
use crate::schedule::{Due, Zones};

impl Group {
    /// Adds a job, unless its name is in use. Returns the outcome, and the offset of the job that has the name now.
    pub(crate) fn enqueue(&mut self, draft: Draft) -> Result<(JobOutcome, Offset), Full> {
        let (mut life, limit) = self.life_and_limit();
        let result = enqueue::enqueue(&mut life, limit, draft);
        self.stats.rejected += u64::from(result.is_err());
        result
    }

    /// Gives the group the time zones of its node.
    pub(crate) fn set_zones(&mut self, zones: Zones) {
        self.jobs.set_zones(zones);
    }

    /// The due times of a schedule's next runs that have not begun, in Unix milliseconds. `offset` is that of its job.
    pub(crate) fn next_due_ms(&self, offset: Offset) -> Option<Vec<u64>> {
        let clock = self.clock;
        let job = &self.jobs[self.progress.find_unsettled(ENQUEUED, offset)?];
        let run = job.run(clock)?;
        let schedule = run.schedule(self.jobs.zones())?;
        let next = |due: &Due| schedule.next(*due, due.cluster_ns.max(clock.cluster_ns), clock).ok();
        let times = std::iter::successors(Some(run.due), next).skip((job.attempts > 0).into());
        Some(times.take(NEXT_DUE_MAX).map(|due| due.unix_ms.max(0).unsigned_abs()).collect())
    }

    /// Frees a name. Returns the offset of its holder, and the outcome. After `Running`, call [`Group::finish_cancel`].
    pub(crate) fn cancel(&mut self, name: &str) -> Option<(Offset, JobOutcome)> {
        names::cancel(&mut self.life(), name)
    }

    /// The outcome of a cancellation whose job was with a worker. Call this once, when [`Group::is_recalled`] is false or the
    /// wait is over.
    pub(crate) fn finish_cancel(&mut self, offset: Offset) -> JobOutcome {
        self.jobs.take_cancelled(offset).unwrap_or(JobOutcome::Running)
    }

    /// Asks the member that holds a job to return it, unless it has begun the job. Returns [`Group::is_recalled`].
    pub(crate) fn recall_job(&mut self, key: Key<Job>) -> bool {
        self.jobs.recall_from_holder(key, &self.members);
        self.jobs[key].is_recalled()
    }

    /// Whether the group waits for a member's answer to the recall of a job.
    pub(crate) fn is_recalled(&self, vbucket: VBucketId, offset: Offset) -> bool {
        self.progress.find_unsettled(vbucket, offset).is_some_and(|key| self.jobs[key].is_recalled())
    }

    /// Stores the response to a caller's request with the next batch of records.
    pub(crate) fn remember(&mut self, caller: u64, answer: &Answer) {
        enqueue::remember(&mut self.life(), caller, answer);
    }

    /// The response to a caller's latest request.
    pub(crate) fn answer_for(&self, caller: u64) -> Option<Answer> {
        enqueue::recall(&self.jobs, caller)
    }

    /// The latest job with a name.
    #[must_use]
    pub fn named_job(&self, name: &str) -> Option<v1::Job> {
        self.jobs.holder_of(name.as_bytes()).map(|key| self.describe(key))
    }

    /// The enqueued job with an offset.
    #[must_use]
    pub fn enqueued_job(&self, offset: Offset) -> Option<v1::Job> {
        self.progress.find_unsettled(ENQUEUED, offset).map(|key| self.describe(key))
    }

    /// The number of jobs in each state.
    #[must_use]
    pub fn counts(&self) -> JobCounts {
        let jobs = &self.jobs;
        let running = jobs.in_flight().jobs;
        let waiting = jobs.len().saturating_sub(running + jobs.delayed_len() + jobs.parked_len());
        JobCounts {
            waiting: waiting as u64,
            scheduled: (jobs.scheduled_len() + jobs.delayed_len()) as u64,
            running: running as u64,
            dead: jobs.dead_len() as u64,
            members: self.members.iter().count().try_into().unwrap_or(u32::MAX),
            backlog_bytes: self.backlog_bytes() as u64,
            backlog_max_bytes: self.backlog_bytes_max() as u64,
        }
    }

    /// Whether an enqueued job of `cost` bytes would fit.
    pub(crate) fn has_room_for(&self, cost: usize) -> bool {
        cost <= self.limit.enqueue_bytes(&self.jobs, &self.options, false)
    }
}

#[cfg(test)]
#[path = "queue_tests.rs"]
mod tests;

//! Finds and cancels a job by its name, and counts the jobs of a group.

use broky_proto::v1::{self, JobOutcome, JobsAction, JobsRequest};

use super::change::GroupChangeError;
use super::jobs::{Job, Jobs, invalid};
use super::orders::order;

/// The result of a cancellation. In each case the name is free, and its schedule has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Cancellation {
    /// The job is removed. No worker has it, and none will begin it.
    Cancelled,
    /// The job is removed, but a worker has had it before: it has failed, or its worker was lost and may still run it.
    Stopped,
    /// A worker has begun the job, or does not answer. The job is not retried.
    Running,
    /// No job with this name waits or runs.
    Missing,
}

/// The number of a group's jobs in each state.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct JobCounts {
    /// The jobs that wait for a worker.
    pub waiting: u64,
    /// The jobs that are not due yet, are postponed, or are in their back-off.
    pub scheduled: u64,
    /// The jobs that workers have, begun or not.
    pub running: u64,
    /// The dead letters.
    pub dead: u64,
    /// The members. All callers that take jobs count as one.
    pub members: u32,
    /// The size of the backlog.
    pub backlog_bytes: u64,
    /// The present limit of the backlog.
    pub backlog_max_bytes: u64,
}

impl Jobs {
    /// The latest job with this name, whatever the selection. Within its window, a finished job has the state `Done`.
    ///
    /// # Errors
    /// See [`GroupChangeError`].
    pub async fn get(&self, name: impl Into<String>) -> Result<Option<Job>, GroupChangeError> {
        let request = JobsRequest { name: name.into(), ..self.of_group() };
        let (mut response, _) = self.ask(JobsAction::Get, request).await?;
        response.jobs.pop().map(|job| Job::decode(job).ok_or_else(invalid)).transpose()
    }

    /// Cancels the job with this name, whatever the selection. A worker that has not begun the job gives it back.
    ///
    /// # Errors
    /// See [`GroupChangeError`].
    pub async fn cancel(&self, name: impl Into<String>) -> Result<Cancellation, GroupChangeError> {
        let request = JobsRequest { name: name.into(), action: JobsAction::Cancel.into(), ..self.of_group() };
        match order(&self.shared, request, 1).await?.first().map(v1::JobResult::outcome) {
            Some(JobOutcome::Cancelled) => Ok(Cancellation::Cancelled),
            Some(JobOutcome::Stopped) => Ok(Cancellation::Stopped),
            Some(JobOutcome::Running) => Ok(Cancellation::Running),
            Some(JobOutcome::Missing) => Ok(Cancellation::Missing),
            Some(
                JobOutcome::Unspecified
                | JobOutcome::Added
                | JobOutcome::Ignored
                | JobOutcome::Replaced
                | JobOutcome::Rejected,
            )
            | None => Err(invalid()),
        }
    }

    /// Counts all jobs of the group, whatever the selection.
    ///
    /// # Errors
    /// See [`GroupChangeError`].
    pub async fn counts(&self) -> Result<JobCounts, GroupChangeError> {
        let (response, _) = self.ask(JobsAction::Count, self.of_group()).await?;
        let v1::JobCounts { waiting, scheduled, running, dead, members, backlog_bytes, backlog_max_bytes } =
            response.counts.ok_or_else(invalid)?;
        Ok(JobCounts { waiting, scheduled, running, dead, members, backlog_bytes, backlog_max_bytes })
    }
}

impl Cancellation {
    /// The name in lower case, such as `cancelled`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::Stopped => "stopped",
            Self::Running => "running",
            Self::Missing => "missing",
        }
    }
}

//! Lists, retries and deletes the jobs of a group, without joining it.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{self, JobsAction, JobsRequest, JobsResponse, MessagePlace, consume_request::Request};
use broky_proto::wire::{Fields, Span};
use prost::Message as _;
use thiserror::Error;

use super::change::{GroupChangeError, ask_coordinator};
use super::definition::GroupDefinition;
use super::enqueue::Schedule;
use crate::client::{Client, Shared};
use crate::subscription::Received;

/// A selection of a group's jobs. [`Client::jobs`] creates it.
#[derive(Clone, Debug)]
#[must_use]
pub struct Jobs {
    pub(super) shared: Arc<Shared>,
    request: JobsRequest,
}

/// The state of a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JobState {
    /// The job waits for a member.
    Waiting,
    /// The job is not due yet, is postponed, or is in its back-off.
    Delayed,
    /// A member has the job.
    Running,
    /// The job is a dead letter.
    Dead,
    /// The job is done, and its window still holds its name. Only [`Jobs::get`] returns this state.
    Done,
}

/// Identifies a job. Its text is `VBUCKET:OFFSET`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct JobId(VBucketId, Offset);

/// A text is no [`JobId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the id of a job is VBUCKET:OFFSET, such as 17:4711")]
#[non_exhaustive]
pub struct InvalidJobId;

/// An unsettled message of a group.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Job {
    /// The id for [`Jobs::only`].
    pub id: JobId,
    /// The state when the page was made.
    pub state: JobState,
    /// The pushed message.
    pub message: Received,
    /// The number of deliveries so far.
    pub attempt: u32,
    /// The number of those that count towards `max_attempts`.
    pub failures: u32,
    /// The cause of the latest failure, or empty: the member's error, or the group's text for a crash or a deadline.
    pub error: String,
    /// The name of the member at the latest failure. Empty without a failure.
    pub failed_by: String,
    /// The time of that failure.
    pub failed_at: Option<SystemTime>,
    /// The rest of the delay.
    pub due_in: Option<Duration>,
    /// Whether that delay is the one from the push.
    pub is_scheduled: bool,
    /// The rest of the time to live.
    pub expires_in: Option<Duration>,
    /// The name of the member that has the job, or empty.
    pub member: String,
    /// The name of an enqueued job, while it is the latest job with this name.
    pub name: Option<String>,
    /// The schedule of which this job is the next or the present run.
    pub schedule: Option<Schedule>,
    /// The rest of the name's window.
    pub window_left: Option<Duration>,
    /// Whether the job is from `Client::enqueue`, and not from a push.
    pub is_enqueued: bool,
    /// Whether the job is replaced or cancelled, and only waits for its worker.
    pub is_replaced: bool,
}

/// Some jobs, ordered by their ids.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobPage {
    /// The jobs of this page.
    pub jobs: Vec<Job>,
    /// The start of the next page. `None` on the last one.
    pub next: Option<JobId>,
    /// The group's patterns and options.
    pub definition: GroupDefinition,
    /// The room in the group's backlog.
    pub free_bytes: u64,
    /// Whether further jobs may wait in the log, because the backlog is full or a vbucket is not available.
    pub has_unread: bool,
    /// After [`Jobs::since`]: the group had read all its jobs below these positions.
    #[doc(hidden)]
    pub positions: Vec<v1::Cursor>,
    /// The room for jobs from a backup.
    #[doc(hidden)]
    pub restore_bytes: u64,
    /// No job that is enqueued after this page has a lower offset.
    #[doc(hidden)]
    pub enqueued_end: u64,
}

impl Client {
    /// Selects all jobs of a group. The user needs the same permissions as a member.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), broky_client::GroupChangeError> {
    /// let dead = client.jobs("mail").state(broky_client::JobState::Dead);
    /// for job in dead.page(None, 100).await?.jobs {
    ///     println!("{}: {}", job.id, job.error);
    /// }
    /// println!("{} jobs run again", dead.retry().await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn jobs(&self, group: impl Into<String>) -> Jobs {
        Jobs {
            shared: Arc::clone(&self.shared),
            request: JobsRequest { group: group.into(), ..JobsRequest::default() },
        }
    }
}

impl Jobs {
    /// Accepts an answer that may miss the newest jobs. Without this, a call sees every job whose push was acknowledged before
    /// the call began, and fails when a leader cannot confirm that.
    pub fn stale(mut self) -> Self {
        self.request.stale = true;
        self
    }

    /// Selects only the jobs in this state.
    pub fn state(mut self, state: JobState) -> Self {
        self.request.set_state(state.parts().0);
        self
    }

    /// Selects only this job.
    pub fn only(mut self, id: JobId) -> Self {
        self.request.job = Some(id.place());
        self
    }

    /// Omits the jobs before these positions, and requests [`JobPage::positions`].
    #[doc(hidden)]
    pub fn since(mut self, positions: Vec<v1::Cursor>) -> Self {
        self.request.since = positions;
        self.request.want_positions = true;
        self
    }

    /// Lists up to `max` jobs, from 1 to 10,000, without taking them. A page also ends after about 1 MiB. `from` is
    /// [`JobPage::next`] of the previous page.
    ///
    /// # Errors
    /// See [`GroupChangeError`].
    pub async fn page(&self, from: Option<JobId>, max: u32) -> Result<JobPage, GroupChangeError> {
        self.list(JobsAction::List, from, max).await
    }

    /// For a backup: the jobs that were enqueued from this id on, done or not. See `JOBS_ACTION_TRAIL`.
    #[doc(hidden)]
    pub async fn trail(&self, from: JobId) -> Result<JobPage, GroupChangeError> {
        self.list(JobsAction::Trail, Some(from), 0).await
    }

    async fn list(&self, action: JobsAction, from: Option<JobId>, max: u32) -> Result<JobPage, GroupChangeError> {
        let request = JobsRequest { from: from.map(JobId::place), max, ..self.request.clone() };
        let (
            JobsResponse { jobs, next, free_bytes, has_unread, positions, restore_bytes, enqueued_end, .. },
            definition,
        ) = self.ask(action, request).await?;
        let jobs = jobs.into_iter().map(Job::decode).collect::<Option<_>>().ok_or_else(invalid)?;
        let next = next.map(|it| it.vbucket.try_into().map(|vbucket| JobId(VBucketId(vbucket), Offset(it.offset))));
        let next = next.transpose().map_err(|_| invalid())?;
        Ok(JobPage { jobs, next, definition, free_bytes, has_unread, positions, restore_bytes, enqueued_end })
    }

    /// Lets the selected dead or delayed jobs run now, and returns their number. A dead job gets all its attempts again. After a
    /// failover, the number can be too low.
    ///
    /// # Errors
    /// See [`GroupChangeError`]. The selection must have a state, or one job.
    pub async fn retry(&self) -> Result<u64, GroupChangeError> {
        Ok(self.ask(JobsAction::Retry, self.request.clone()).await?.0.count)
    }

    /// Deletes the selected jobs, except those that a worker has begun, and returns their number.
    ///
    /// # Errors
    /// As for [`Jobs::retry`].
    pub async fn delete(&self) -> Result<u64, GroupChangeError> {
        Ok(self.ask(JobsAction::Delete, self.request.clone()).await?.0.count)
    }

    /// A request without the selection.
    pub(super) fn of_group(&self) -> JobsRequest {
        JobsRequest { group: self.request.group.clone(), stale: self.request.stale, ..JobsRequest::default() }
    }

    pub(super) async fn ask(
        &self,
        action: JobsAction,
        mut request: JobsRequest,
    ) -> Result<(JobsResponse, GroupDefinition), GroupChangeError> {
        request.set_action(action);
        let response = ask_coordinator(&self.shared, request.group.clone(), Request::Jobs(request)).await?;
        Ok((response.jobs.ok_or_else(invalid)?, response.definition.unwrap_or_default().into()))
    }
}

impl JobState {
    /// The states that a list can have.
    pub const ALL: &[Self] = &[Self::Waiting, Self::Delayed, Self::Running, Self::Dead];

    /// The name in lower case, such as `dead`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.parts().1
    }

    fn parts(self) -> (v1::JobState, &'static str) {
        match self {
            Self::Waiting => (v1::JobState::Waiting, "waiting"),
            Self::Delayed => (v1::JobState::Delayed, "delayed"),
            Self::Running => (v1::JobState::Running, "running"),
            Self::Dead => (v1::JobState::Dead, "dead"),
            Self::Done => (v1::JobState::Done, "done"),
        }
    }
}

impl JobId {
    /// The id of the job that a message becomes in each group.
    #[must_use]
    pub fn new(vbucket: VBucketId, offset: Offset) -> Self {
        Self(vbucket, offset)
    }

    fn place(self) -> MessagePlace {
        MessagePlace { vbucket: self.0.0.into(), offset: self.1.0 }
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0, self.1)
    }
}

impl FromStr for JobId {
    type Err = InvalidJobId;

    fn from_str(text: &str) -> Result<Self, InvalidJobId> {
        let parse = |(vbucket, offset): (&str, &str)| {
            Some(Self(VBucketId(vbucket.parse().ok()?), Offset(offset.parse().ok()?)))
        };
        text.split_once(':').and_then(parse).ok_or(InvalidJobId)
    }
}

impl Job {
    pub(super) fn decode(job: v1::Job) -> Option<Self> {
        let state = *JobState::ALL.iter().chain([&JobState::Done]).find(|state| state.parts().0 == job.state())?;
        let encoded = job.message?.encode_to_vec();
        let span = Span { start: 0, len: encoded.len().try_into().ok()? };
        let fields = Fields::scan(&encoded).ok().filter(|fields| fields.checksum(&encoded) == fields.crc32)?;
        let message = Received::new(&encoded.into(), span, fields);
        let time = |ms| (ms > 0).then(|| Duration::from_millis(ms));
        Some(Self {
            id: JobId(message.vbucket(), message.offset()),
            state,
            message,
            attempt: job.attempts,
            failures: job.failures,
            error: job.error,
            failed_by: job.failed_by,
            failed_at: time(job.failed_at_ms).and_then(|since| UNIX_EPOCH.checked_add(since)),
            due_in: time(job.due_in_ms),
            is_scheduled: job.is_scheduled,
            expires_in: time(job.ttl_left_ms.into()),
            member: job.member,
            name: Some(job.name).filter(|name| !name.is_empty()),
            schedule: job.schedule.map(Schedule::from),
            window_left: time(job.window_left_ms.into()),
            is_enqueued: job.is_enqueued,
            is_replaced: job.is_replaced,
        })
    }
}

pub(super) fn invalid() -> GroupChangeError {
    GroupChangeError::InvalidResponse("the jobs are missing or damaged".to_owned())
}

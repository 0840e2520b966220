//! [`Enqueue`]: gives a job to one group, with an optional name, window or schedule.

use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_proto::id::Offset;
use broky_proto::job::{DUE_MS, ENQUEUED, NAME, NEXT_DUE_MAX};
use broky_proto::v1::{self, ErrorCode, JobOutcome, JobResult, NewJob};
use broky_proto::wire::delimited_fields;
use bytes::Bytes;
use prost::Message as _;
use thiserror::Error;

use super::change::GroupChangeError;
use super::jobs::JobId;
use super::orders::{self, Resend, Start};
use crate::client::{Client, Shared};
use crate::message::{Message, millis_up};
use crate::subscription::MessageView;

/// The number of the field `headers` in a `Message`.
const HEADERS_FIELD: u32 = 6;

/// A job that is about to be enqueued. [`Client::enqueue`] creates it. Await it to enqueue the job.
///
/// The client sends the jobs of a queue in the order of the calls of `into_future`, and combines those that wait. So to enqueue
/// many jobs quickly, make their futures first, and then await them.
#[must_use = "the job is enqueued when this value is awaited"]
pub struct Enqueue {
    shared: Arc<Shared>,
    queue: String,
    job: NewJob,
    creates: bool,
    resend: Option<Resend>,
}

/// The result of an enqueue. The group has committed it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Enqueued {
    /// The new job. After [`EnqueueOutcome::Ignored`]: the job that has the name.
    pub id: JobId,
    /// The effect on the group.
    pub outcome: EnqueueOutcome,
    /// Unused entries are 0.
    next_due_ms: [u64; NEXT_DUE_MAX],
}

/// The effect of an enqueue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum EnqueueOutcome {
    /// The group has the new job.
    Added,
    /// The name is in use, so the group has not changed.
    Ignored,
    /// The group has the new job instead of an earlier one with its name.
    Replaced,
}

/// Why a job is not enqueued. Only after `Unconfirmed` may the group have the job.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum EnqueueError {
    /// No group has this name. Start a worker, create the queue, or use [`Enqueue::create`].
    #[error("{0}; start a worker first, or create the queue")]
    NoQueue(String),
    /// The backlog of the group is full. The text names the cause and the cure. Retry later.
    #[error("{0}")]
    Full(String),
    /// The job is invalid, or the user lacks a permission. The same call fails again.
    #[error("rejected ({}): {reason}", code.name())]
    Rejected {
        /// The broker's error code.
        code: ErrorCode,
        /// The node's explanation, for people to read.
        reason: String,
    },
    /// No node has confirmed the job in time. A retry is safe if the job has a name and a window.
    #[error(transparent)]
    Unconfirmed(GroupChangeError),
}

/// The times at which a job repeats.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Schedule {
    /// After each interval of elapsed time, from 100 ms to 366 days.
    Every(Duration),
    /// At the times of a cron expression.
    Cron {
        /// Five fields, or six with the seconds first.
        expression: String,
        /// A name such as `Europe/Berlin`. Empty for UTC.
        zone: String,
    },
}

impl Client {
    /// Prepares a job for one group. Await the returned builder to enqueue it. The call succeeds only when the group has
    /// committed the job. No subscription and no other group gets it, and a full group rejects it. The client retries
    /// safely until the connect timeout.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// client.enqueue("mail", "welcome 17").await?;
    /// client.enqueue("mail", "remind 17").name("invoice-17").delay(Duration::from_secs(86_400)).await?;
    /// client.enqueue("mail", "report").name("report").cron("30 2 * * *", "Europe/Berlin").await?;
    /// client.jobs("mail").cancel("invoice-17").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn enqueue(&self, queue: impl Into<String>, payload: impl Into<Bytes>) -> Enqueue {
        let message = Some(v1::Message { payload: payload.into(), ..v1::Message::default() });
        self.enqueue_job(queue, NewJob { message, ..NewJob::default() })
    }

    /// Like [`Client::enqueue`], for a message with a key, headers or a time to live. An empty key stands for the queue's name.
    pub fn enqueue_message(&self, queue: impl Into<String>, message: Message) -> Enqueue {
        let Ok(message) = v1::Message::decode(message.encode()) else {
            unreachable!("the client has encoded the message")
        };
        self.enqueue_job(queue, NewJob { message: Some(message), ..NewJob::default() })
    }

    /// Like [`Client::enqueue`], for a job in the form of the protocol.
    #[doc(hidden)]
    pub fn enqueue_job(&self, queue: impl Into<String>, job: NewJob) -> Enqueue {
        Enqueue { shared: Arc::clone(&self.shared), queue: queue.into(), job, creates: false, resend: None }
    }
}

impl Enqueue {
    /// Gives the job a name of 1 to 256 bytes. While a job with this name is neither done nor dead, the group ignores the new one.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.job.name = Some(name.into());
        self
    }

    /// Replaces the job with the same name. If a worker has begun that job, it continues, but is not retried.
    pub fn replace(mut self) -> Self {
        self.job.replace = true;
        self
    }

    /// Keeps the name in use for this time from now, also when the job is done sooner. At most 49 days.
    pub fn window(mut self, window: Duration) -> Self {
        self.job.window_ms = millis_up(window).try_into().unwrap_or(u32::MAX);
        self
    }

    /// Repeats the named job after each interval. Setting the same schedule again changes nothing.
    pub fn every(mut self, interval: Duration) -> Self {
        self.job.schedule = Some(v1::Schedule { every_ms: millis_up(interval), ..v1::Schedule::default() });
        self
    }

    /// Repeats the named job at the times of a cron expression. `zone` is a name such as `Europe/Berlin`, or empty for UTC.
    pub fn cron(mut self, expression: impl Into<String>, zone: impl Into<String>) -> Self {
        self.job.schedule = Some(v1::Schedule { every_ms: 0, cron: expression.into(), zone: zone.into() });
        self
    }

    /// Runs the job, or the first run of its schedule, after this time. At most 366 days.
    pub fn delay(mut self, delay: Duration) -> Self {
        let message = self.job.message.get_or_insert_default();
        message.delay_ms = millis_up(delay);
        message.due_ms = 0;
        self
    }

    /// Like [`Enqueue::delay`], until this time on the wall clocks of the nodes.
    pub fn due(mut self, time: SystemTime) -> Self {
        let message = self.job.message.get_or_insert_default();
        message.delay_ms = 0;
        message.due_ms = millis_up(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        self
    }

    /// Sets the priority, from 0, the default, to 9.
    pub fn priority(mut self, priority: u8) -> Self {
        self.job.message.get_or_insert_default().priority = priority.into();
        self
    }

    /// Creates the queue if it does not exist, as [`Client::create_queue`] does. That needs the permissions to push and to work.
    pub fn create(mut self) -> Self {
        self.creates = true;
        self
    }

    /// If the previous enqueue with this `resend` is unconfirmed, repeats that one instead. A group recognizes it for two minutes.
    #[doc(hidden)]
    pub fn resend(mut self, resend: Resend) -> Self {
        self.resend = Some(resend);
        self
    }

    /// Like `into_future`, for a single job from a thread outside the runtime. That thread writes the request, if it can.
    #[doc(hidden)]
    pub fn send_directly(self) -> <Self as IntoFuture>::IntoFuture {
        self.send(Start::Direct)
    }

    fn send(self, start: Start) -> <Self as IntoFuture>::IntoFuture {
        if let Some(result) = self.resend.as_ref().and_then(|resend| resend.repeat(&self.shared)) {
            return Box::pin(async { enqueued(result.await?) });
        }
        let result = orders::enqueue(&self.shared, self.queue, self.creates, self.job, self.resend, start);
        Box::pin(async { enqueued(result.await?) })
    }
}

impl IntoFuture for Enqueue {
    type Output = Result<Enqueued, EnqueueError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        self.send(Start::InTask)
    }
}

impl Enqueued {
    /// The due times of a schedule's next three runs. Empty for another job.
    pub fn next_due(self) -> impl Iterator<Item = SystemTime> {
        let times = self.next_due_ms.into_iter().filter(|ms| *ms > 0);
        times.filter_map(|ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms)))
    }
}

impl EnqueueOutcome {
    /// The name in lower case, such as `ignored`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Ignored => "ignored",
            Self::Replaced => "replaced",
        }
    }
}

impl From<GroupChangeError> for EnqueueError {
    fn from(error: GroupChangeError) -> Self {
        let rejected = |code, reason| Self::Rejected { code, reason };
        match error {
            GroupChangeError::Mismatch(reason) => Self::NoQueue(reason),
            GroupChangeError::BadPattern(reason) => rejected(ErrorCode::BadPattern, reason),
            GroupChangeError::FutureTime(reason) => rejected(ErrorCode::PositionAhead, reason),
            GroupChangeError::LimitExceeded(reason) => rejected(ErrorCode::LimitExceeded, reason),
            GroupChangeError::Unsupported(reason) => rejected(ErrorCode::Unimplemented, reason),
            GroupChangeError::Refused { code, reason } => rejected(code, reason),
            GroupChangeError::Connect(_) | GroupChangeError::Unconfirmed(_) | GroupChangeError::InvalidResponse(_) => {
                Self::Unconfirmed(error)
            }
        }
    }
}

impl From<v1::Schedule> for Schedule {
    fn from(v1::Schedule { every_ms, cron, zone }: v1::Schedule) -> Self {
        if cron.is_empty() {
            Self::Every(Duration::from_millis(every_ms))
        } else {
            Self::Cron { expression: cron, zone }
        }
    }
}

/// The name of an enqueued job.
pub(super) fn name_of<'a>(message: &MessageView<'a>) -> Option<&'a str> {
    label(message, NAME)
}

/// The due time of a run of a schedule.
pub(super) fn due_of(message: &MessageView<'_>) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_millis(label(message, DUE_MS)?.parse().ok()?))
}

/// A header that the group has set. A pushed message has none, whatever its producer has sent.
fn label<'a>(message: &MessageView<'a>, header: &str) -> Option<&'a str> {
    let fields = delimited_fields(message.encoded())
        .filter(|(field, _)| *field == HEADERS_FIELD && message.vbucket() == ENQUEUED);
    let mut entries = fields.map(|(_, entry)| delimited_fields(entry).map(|(_, part)| part));
    let value = entries.find_map(|mut parts| (parts.next()? == header.as_bytes()).then(|| parts.next())?)?;
    std::str::from_utf8(value).ok()
}

fn enqueued(result: JobResult) -> Result<Enqueued, EnqueueError> {
    let outcome = match result.outcome() {
        JobOutcome::Added => EnqueueOutcome::Added,
        JobOutcome::Ignored => EnqueueOutcome::Ignored,
        JobOutcome::Replaced => EnqueueOutcome::Replaced,
        JobOutcome::Rejected if result.code() == ErrorCode::BacklogFull => {
            return Err(EnqueueError::Full(result.reason));
        }
        JobOutcome::Rejected => return Err(EnqueueError::Rejected { code: result.code(), reason: result.reason }),
        JobOutcome::Unspecified
        | JobOutcome::Cancelled
        | JobOutcome::Stopped
        | JobOutcome::Running
        | JobOutcome::Missing => {
            return Err(GroupChangeError::InvalidResponse("the outcome of the job is unknown".to_owned()).into());
        }
    };
    if !result.reason.is_empty() {
        tracing::warn!(warning = %result.reason, "check the schedule");
    }
    let next_due_ms = std::array::from_fn(|at| result.next_due_ms.get(at).copied().unwrap_or(0));
    Ok(Enqueued { id: JobId::new(ENQUEUED, Offset(result.offset)), outcome, next_due_ms })
}

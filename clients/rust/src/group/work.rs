//! [`Work`]: runs a handler for the jobs of a queue, until the program stops.
//!
//! It does the duties of a worker, so that the handler has none. It extends the deadlines, and settles each job by the handler's
//! result. It aborts a handler at the group's time limit. It survives panics and gaps, and joins again when the cluster has lost
//! the group. At a stop, it finishes its jobs.

use std::error::Error;
use std::future::{IntoFuture, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use thiserror::Error;
use tokio::task::JoinSet;

use super::builder::{CREDIT_MAX, GroupBuilder};
use super::enqueue::{due_of, name_of};
use super::error::GroupError;
use super::{GroupDefinition, GroupEvent, GroupMember, GroupMessage};
use crate::client::Client;
use crate::subscription::Received;

/// The pause before a worker joins again after a loss of its group.
const REJOIN_PAUSE: Duration = Duration::from_millis(500);
/// An aborted handler keeps its place for at most this long. Only a handler that blocks its thread needs longer.
const ABORT_WAIT: Duration = Duration::from_millis(500);

/// The error of a handler. Its text becomes the job's error. A [`Verdict`] also decides what happens to the job.
pub type HandlerError = Box<dyn Error + Send + Sync>;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;
type Handler = Arc<dyn Fn(Task) -> Boxed<Result<(), HandlerError>> + Send + Sync>;

/// A worker that is about to run. [`Client::work`] and [`GroupBuilder::work`] create it. Await it to run it.
///
/// The worker ends with `Ok` after SIGTERM or Ctrl-C, when its running jobs are done. After a second signal it returns them to the
/// group instead. These handlers of signals stay for the rest of the process; [`Work::until`] avoids them. The worker ends with an
/// error only when joining again cannot help.
#[must_use = "the worker runs when this value is awaited"]
pub struct Work {
    worker: Worker,
    stop: Option<Boxed<()>>,
}

struct Worker {
    group: GroupBuilder,
    concurrency: usize,
    handler: Handler,
}

/// A job, as a handler gets it.
#[derive(Clone, Debug)]
pub struct Task {
    message: Received,
    attempt: u32,
}

/// An error with which a handler chooses the fate of its job.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum Verdict {
    /// The job has not failed. The group delivers it again after this time, and uses no attempt.
    #[error("postponed for {0:?}")]
    Postpone(Duration),
    /// The job has failed with this error. The group retries it after this time, instead of after its back-off.
    #[error("{1}")]
    RetryAfter(Duration, String),
    /// The job can never succeed. It becomes a dead letter with this error.
    #[error("{0}")]
    DeadLetter(String),
}

/// Aborts the task of a handler when its job is given up.
struct Running(tokio::task::JoinHandle<Result<(), HandlerError>>);

impl Client {
    /// Prepares a worker that runs `handler` for up to `concurrency` jobs at a time. Await the result to run it. If the queue does
    /// not exist, the worker creates it as [`Client::create_queue`] does. For other options, use [`GroupBuilder::work`].
    ///
    /// `Ok` acknowledges the job. After an error or a panic, the group retries it. The handler must not block its thread.
    /// At the group's [time limit](GroupBuilder::time_limit), the attempt fails, and the worker drops the handler's future.
    ///
    /// ```no_run
    /// # async fn example(client: broky_client::Client) -> Result<(), broky_client::GroupError> {
    /// client
    ///     .work("mail", 8, async |job| {
    ///         println!("mail to {}", std::str::from_utf8(job.payload())?);
    ///         Ok(())
    ///     })
    ///     .await
    /// # }
    /// ```
    pub fn work<F>(
        &self,
        queue: impl Into<String>,
        concurrency: usize,
        handler: impl Fn(Task) -> F + Send + Sync + 'static,
    ) -> Work
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.group(queue, Vec::<Bytes>::new()).work(concurrency, handler)
    }
}

impl GroupBuilder {
    /// Like [`Client::work`], with the patterns and options of this builder. The worker sets its own credit.
    pub fn work<F>(self, concurrency: usize, handler: impl Fn(Task) -> F + Send + Sync + 'static) -> Work
    where
        F: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        let concurrency = concurrency.clamp(1, CREDIT_MAX.try_into().unwrap_or(usize::MAX));
        let handler: Handler = Arc::new(move |task| Box::pin(handler(task)));
        Work { worker: Worker { group: self.queue().credit(concurrency as u64), concurrency, handler }, stop: None }
    }
}

impl Work {
    /// Stops the worker when `stop` is ready, instead of at a signal. It then finishes its running jobs.
    pub fn until(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = Some(Box::pin(stop));
        self
    }
}

impl Worker {
    async fn run(self, stop: Option<Boxed<()>>) -> Result<(), GroupError> {
        let uses_signals = stop.is_none();
        let mut stop = stop.unwrap_or_else(|| Box::pin(signal()));
        let mut running = JoinSet::new();
        let mut member = None;
        let failure = tokio::select! {
            biased;
            () = &mut stop => None,
            error = self.serve(&mut member, &mut running) => Some(error),
        };
        let drained = member.as_ref().map(GroupMember::drain);
        let finished = async {
            while running.join_next().await.is_some() {}
            // Without a node, the last acknowledgements cannot be sent, and their jobs will run again.
            if let Some(drained) = drained {
                let _ = tokio::time::timeout(self.group.patience(), drained).await;
            }
        };
        tokio::select! {
            () = finished => {}
            () = signal(), if uses_signals => {}
        }
        if let Some(member) = member {
            member.release().await;
        }
        failure.map_or(Ok(()), Err)
    }

    /// Joins the group, and again after each loss. Returns the first error that a new join cannot mend.
    async fn serve(&self, member: &mut Option<GroupMember>, running: &mut JoinSet<()>) -> GroupError {
        loop {
            let error = match self.group.clone().await {
                Ok(joined) => self.take_jobs(member.insert(joined), running).await,
                Err(error) => error,
            };
            *member = None;
            if !error.is_retryable() {
                return error;
            }
            tracing::warn!(%error, "a worker joins its group again");
            tokio::time::sleep(REJOIN_PAUSE).await;
        }
    }

    async fn take_jobs(&self, member: &mut GroupMember, running: &mut JoinSet<()>) -> GroupError {
        loop {
            // One spare job hides the time to the node. Under a rate, it would begin later than the group has planned.
            // In a fair group, it would take the turn of a later job.
            let has_spare = !member.has_rate() && !member.session.with_definition(GroupDefinition::is_fair);
            member.set_credit(self.concurrency as u64 + u64::from(has_spare));
            while running.try_join_next().is_some() {}
            if running.len() >= self.concurrency {
                running.join_next().await;
            }
            match member.next().await {
                Some(Ok(GroupEvent::Message(job))) => {
                    let limit = member.session.with_definition(GroupDefinition::time_limit);
                    running.spawn(handle(Arc::clone(&self.handler), job, limit));
                }
                Some(Ok(GroupEvent::Gap(gap))) => tracing::warn!(loss = %member.loss(gap), "the group has lost jobs"),
                Some(Err(error)) => return error,
                None => return GroupError::Connect(crate::transport::ConnectError::Closed),
            }
        }
    }
}

impl IntoFuture for Work {
    type Output = Result<(), GroupError>;
    type IntoFuture = Boxed<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.worker.run(self.stop))
    }
}

impl Task {
    /// The job's content.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.message.payload()
    }

    /// The whole message, with its key and headers.
    #[must_use]
    pub fn message(&self) -> &Received {
        &self.message
    }

    /// The number of deliveries of this job, this one included.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The name with which the job was enqueued.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        name_of(&self.message.view())
    }

    /// For a run of a schedule: its due time. Each run has another one.
    #[must_use]
    pub fn due(&self) -> Option<SystemTime> {
        due_of(&self.message.view())
    }
}

impl Running {
    /// Waits for the result of the handler, and extends the deadline of its job meanwhile.
    async fn result(&mut self, job: &GroupMessage) -> Result<(), HandlerError> {
        loop {
            match tokio::time::timeout(job.ack_deadline() / 3, &mut self.0).await {
                Ok(result) => return result.unwrap_or_else(|panic| Err(panic.into())),
                Err(_) => job.extend(),
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs the handler in a task of its own, so that its panic is only a failure of the job.
async fn handle(handler: Handler, job: GroupMessage, limit: Option<Duration>) {
    let task = Task { message: job.received().clone(), attempt: job.attempt() };
    let mut running = Running(tokio::spawn(async move { handler(task).await }));
    let Some(limit) = limit else { return settle(running.result(&job).await, job) };
    if let Ok(result) = tokio::time::timeout(limit, running.result(&job)).await {
        return settle(result, job);
    }
    running.0.abort();
    settle(Err(format!("the run has exceeded its time limit of {limit:?}").into()), job);
    if tokio::time::timeout(ABORT_WAIT, &mut running.0).await.is_err() {
        tracing::error!("a handler blocks a thread of the runtime beyond its time limit, and cannot be aborted");
    }
}

fn settle(result: Result<(), HandlerError>, job: GroupMessage) {
    let Err(error) = result else { return job.ack() };
    let id = super::JobId::new(job.vbucket(), job.offset());
    let attempt = job.attempt();
    match error.downcast_ref::<Verdict>() {
        Some(Verdict::Postpone(delay)) => return job.postpone(*delay),
        Some(Verdict::RetryAfter(delay, _)) => job.with_error(&error).nack_after(*delay),
        Some(Verdict::DeadLetter(_)) => job.with_error(&error).dead_letter(),
        None => job.with_error(&error).nack(),
    }
    tracing::warn!(job = %id, attempt, %error, "a job has failed");
}

/// Waits for SIGTERM or Ctrl-C.
#[cfg(feature = "signal")]
async fn signal() {
    let terminated = async {
        #[cfg(unix)]
        if let Ok(mut signals) = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
            signals.recv().await;
            return;
        }
        pending().await
    };
    tokio::select! {
        () = terminated => {}
        Ok(()) = tokio::signal::ctrl_c() => {}
    }
}

#[cfg(not(feature = "signal"))]
async fn signal() {
    pending().await
}

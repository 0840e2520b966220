//! Sends the requests that enqueue and cancel jobs, so that a retry takes effect once.
//!
//! A group remembers its latest response to each *caller*, which has one open request at a time. The client reuses its callers, so
//! that a group keeps few responses. The jobs for a queue wait in a *lane* while one request is open, and then share the next one.
//!
//! A framework can send a job again after the client has given up. Its [`Resend`] keeps the unconfirmed request, and the client then
//! repeats that whole request. The caller of such a request is never reused, because a later response would replace the needed one.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use broky_proto::job::{CRON_JOBS_MAX, NEW_JOBS_MAX, RETRY_SAFE};
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{JobResult, JobsAction, JobsRequest, NewJob};
use prost::Message as _;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::change::{GroupChangeError, ask_coordinator};
use crate::backoff::random;
use crate::client::Shared;
use crate::sync::lock;
use crate::transport::{CallError, ConnectError};

/// A request has about this many bytes of jobs, unless it has only one: 1 MiB.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The client retries for at most this long, whatever its connect timeout. The rest is for attempts that are under way.
const RETRY_MAX: Duration = Duration::from_secs(RETRY_SAFE.as_secs() / 2);

type Outcome = Result<JobResult, GroupChangeError>;
type Lane = VecDeque<Waiting>;

/// Connects the enqueues of one job, so that an enqueue after an unconfirmed one stores no second job.
#[doc(hidden)]
#[derive(Clone, Default)]
pub struct Resend(Arc<Mutex<Option<UnconfirmedJob>>>);

#[derive(Clone)]
struct UnconfirmedJob {
    request: Arc<KeptRequest>,
    index: usize,
}

struct KeptRequest {
    request: JobsRequest,
    sent_at: Instant,
    /// The first response to a repetition, which serves all jobs of the request.
    results: OnceLock<Vec<JobResult>>,
}

struct Waiting {
    job: NewJob,
    /// Whether the request may create the queue.
    creates: bool,
    answer: Answer,
}

struct Answer {
    outcome: oneshot::Sender<Outcome>,
    resend: Option<Resend>,
}

#[derive(Default)]
pub(crate) struct Orders {
    /// The callers without an open request: their ids, and their latest sequences.
    callers: Mutex<Vec<(u64, u64)>>,
    /// A lane exists while its task runs. Each of its jobs has a future, which bounds its length.
    lanes: Mutex<FxHashMap<String, Lane>>,
}

/// The task of a lane. If its runtime stops, the drop fails the waiting jobs.
struct Sender {
    shared: Arc<Shared>,
    /// The name of the queue. `None` once the lane has ended.
    key: Option<String>,
}

/// How the first request of a lane begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// The task of the lane writes the request, with all jobs that the caller has added until then.
    InTask,
    /// The caller writes the request. That saves a switch of threads.
    Direct,
}

/// Queues a job at once. A job whose future is dropped before its request begins is not sent.
pub(super) fn enqueue(
    shared: &Arc<Shared>,
    queue: String,
    creates: bool,
    job: NewJob,
    resend: Option<Resend>,
    start: Start,
) -> impl Future<Output = Outcome> + use<> {
    let (outcome, answered) = oneshot::channel();
    let waiting = Waiting { job, creates, answer: Answer { outcome, resend } };
    let mut lanes = lock(&shared.orders.lanes);
    if let Some(lane) = lanes.get_mut(&queue) {
        lane.push_back(waiting);
    } else {
        lanes.insert(queue.clone(), [waiting].into());
        drop(lanes);
        let mut task = Box::pin(Sender { shared: Arc::clone(shared), key: Some(queue) }.run());
        // The first poll after the spawn replaces the waker.
        if start == Start::InTask || task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            tokio::spawn(task);
        }
    }
    async { answered.await.unwrap_or(Err(GroupChangeError::Connect(ConnectError::Closed))) }
}

/// Sends a cancellation, and returns its `count` results.
pub(super) async fn order(
    shared: &Arc<Shared>,
    request: JobsRequest,
    count: usize,
) -> Result<Vec<JobResult>, GroupChangeError> {
    order_with_resends(shared, request, count, &[]).await
}

async fn order_with_resends(
    shared: &Arc<Shared>,
    request: JobsRequest,
    count: usize,
    answers: &[Answer],
) -> Result<Vec<JobResult>, GroupChangeError> {
    let (caller_id, previous) = lock(&shared.orders.callers).pop().unwrap_or_else(|| (random().max(1), 0));
    let sequence = previous + 1;
    let request = JobsRequest { caller_id, sequence, ..request };
    let has_resends = answers.iter().any(|answer| answer.resend.is_some());
    let kept = has_resends.then(|| KeptRequest {
        request: request.clone(),
        sent_at: Instant::now(),
        results: OnceLock::new(),
    });
    let results = ask(shared, request, count).await;
    if let Some(kept) = kept.filter(|_| results.as_ref().is_err_and(GroupChangeError::is_retryable)).map(Arc::new) {
        for (index, answer) in answers.iter().enumerate() {
            if let Some(resend) = &answer.resend {
                *lock(&resend.0) = Some(UnconfirmedJob { request: Arc::clone(&kept), index });
            }
        }
    } else {
        lock(&shared.orders.callers).push((caller_id, sequence));
    }
    results
}

async fn ask(shared: &Arc<Shared>, request: JobsRequest, count: usize) -> Result<Vec<JobResult>, GroupChangeError> {
    let asked = ask_coordinator(shared, request.group.clone(), Request::Jobs(request));
    let response = tokio::time::timeout(RETRY_MAX, asked).await;
    let response = response.map_err(|_| GroupChangeError::Unconfirmed(CallError::TimedOut(RETRY_MAX)))??;
    let outcomes = response.jobs.map(|jobs| jobs.outcomes).filter(|outcomes| outcomes.len() == count);
    outcomes.ok_or_else(|| GroupChangeError::InvalidResponse("not one outcome for each job".to_owned()))
}

impl Resend {
    /// Repeats the job's unconfirmed request, if it has one.
    pub(super) fn repeat(&self, shared: &Arc<Shared>) -> Option<impl Future<Output = Outcome> + use<>> {
        let UnconfirmedJob { request, index } = lock(&self.0).clone()?;
        let shared = Arc::clone(shared);
        let resend = self.clone();
        let task = tokio::spawn(async move {
            #[expect(clippy::indexing_slicing, reason = "`ask` has checked that each job has a result")]
            let result = request.repeat(&shared).await?[index].clone();
            *lock(&resend.0) = None;
            Ok(result)
        });
        Some(async { task.await.unwrap_or(Err(GroupChangeError::Connect(ConnectError::Closed))) })
    }
}

impl KeptRequest {
    async fn repeat(&self, shared: &Arc<Shared>) -> Result<&[JobResult], GroupChangeError> {
        if let Some(results) = self.results.get() {
            return Ok(results);
        }
        let mut request = self.request.clone();
        let waited_ms = self.sent_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        for message in request.new_jobs.iter_mut().filter_map(|job| job.message.as_mut()) {
            message.delay_ms = message.delay_ms.saturating_sub(waited_ms);
        }
        let results = ask(shared, request, self.request.new_jobs.len()).await?;
        Ok(self.results.get_or_init(|| results))
    }
}

impl Sender {
    async fn run(mut self) {
        while let Some((request, answers)) = self.next_request() {
            match order_with_resends(&self.shared, request, answers.len(), &answers).await {
                // A send fails when the program no longer waits for the job.
                Ok(results) => {
                    answers.into_iter().zip(results).for_each(|(answer, result)| drop(answer.outcome.send(Ok(result))))
                }
                Err(error) => {
                    // The jobs behind an unanswered request would each wait for a whole timeout too.
                    let behind = if error.is_retryable() { self.end() } else { Lane::new() };
                    for answer in answers.into_iter().chain(behind.into_iter().map(|waiting| waiting.answer)) {
                        let _ = answer.outcome.send(Err(error.clone()));
                    }
                }
            }
        }
    }

    /// Takes the next jobs. Ends the lane when it has none.
    fn next_request(&mut self) -> Option<(JobsRequest, Vec<Answer>)> {
        let mut lanes = lock(&self.shared.orders.lanes);
        let key = self.key.as_ref()?;
        let lane = lanes.get_mut(key)?;
        let mut request =
            JobsRequest { group: key.clone(), action: JobsAction::Enqueue.into(), ..JobsRequest::default() };
        let mut answers = Vec::new();
        let mut bytes = 0;
        let mut crons = 0;
        while answers.len() < NEW_JOBS_MAX
            && let Some(next) = lane.pop_front()
        {
            if next.answer.outcome.is_closed() {
                continue;
            }
            bytes += next.job.encoded_len();
            crons += usize::from(next.job.has_cron());
            let is_full = bytes > REQUEST_BYTES_MAX || crons > CRON_JOBS_MAX;
            if !answers.is_empty() && (is_full || next.creates != request.is_queue) {
                lane.push_front(next);
                break;
            }
            request.is_queue = next.creates;
            request.new_jobs.push(next.job);
            answers.push(next.answer);
        }
        if answers.is_empty() {
            lanes.remove(key);
            self.key = None;
            return None;
        }
        Some((request, answers))
    }

    /// Ends the lane, and returns its jobs.
    fn end(&mut self) -> Lane {
        self.key.take().and_then(|key| lock(&self.shared.orders.lanes).remove(&key)).unwrap_or_default()
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.end();
    }
}

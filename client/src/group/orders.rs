//! Sends the requests that enqueue and cancel jobs, so that a retry takes effect once.
//!
//! A group remembers its latest response to each *caller*, which has one open request at a time. The client reuses its callers, so
//! that a group keeps few responses. The jobs for a queue wait in a *lane* while one request is open, and then share the next one.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;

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

struct Waiting {
    job: NewJob,
    /// Whether the request may create the queue.
    creates: bool,
    answer: oneshot::Sender<Outcome>,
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
    start: Start,
) -> impl Future<Output = Outcome> + use<> {
    let (answer, answered) = oneshot::channel();
    let waiting = Waiting { job, creates, answer };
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

/// Sends an enqueue or a cancellation, and returns its `count` results.
pub(super) async fn order(
    shared: &Arc<Shared>,
    request: JobsRequest,
    count: usize,
) -> Result<Vec<JobResult>, GroupChangeError> {
    let (caller_id, previous) = lock(&shared.orders.callers).pop().unwrap_or_else(|| (random().max(1), 0));
    let sequence = previous + 1;
    let asked =
        ask_coordinator(shared, request.group.clone(), Request::Jobs(JobsRequest { caller_id, sequence, ..request }));
    let response = tokio::time::timeout(RETRY_MAX, asked).await;
    lock(&shared.orders.callers).push((caller_id, sequence));
    let response = response.map_err(|_| GroupChangeError::Unconfirmed(CallError::TimedOut(RETRY_MAX)))??;
    let outcomes = response.jobs.map(|jobs| jobs.outcomes).filter(|outcomes| outcomes.len() == count);
    outcomes.ok_or_else(|| GroupChangeError::InvalidResponse("not one outcome for each job".to_owned()))
}

impl Sender {
    async fn run(mut self) {
        while let Some((request, answers)) = self.next_request() {
            match order(&self.shared, request, answers.len()).await {
                // A send fails when the program no longer waits for the job.
                Ok(results) => {
                    answers.into_iter().zip(results).for_each(|(answer, result)| drop(answer.send(Ok(result))))
                }
                Err(error) => {
                    // The jobs behind an unanswered request would each wait for a whole timeout too.
                    let behind = if error.is_retryable() { self.end() } else { Lane::new() };
                    for answer in answers.into_iter().chain(behind.into_iter().map(|waiting| waiting.answer)) {
                        let _ = answer.send(Err(error.clone()));
                    }
                }
            }
        }
    }

    /// Takes the next jobs. Ends the lane when it has none.
    fn next_request(&mut self) -> Option<(JobsRequest, Vec<oneshot::Sender<Outcome>>)> {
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
            if next.answer.is_closed() {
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

//! Takes single jobs without joining their group.

use std::time::{Duration, Instant};

use broky_proto::limits::ERROR_BYTES_MAX;
use broky_proto::v1::{JobsAction, JobsRequest, Receipt, ReceiptResult, SettleKind};

use super::change::GroupChangeError;
use super::jobs::{Job, Jobs, invalid};
use crate::subscription::Gap;
use crate::timeout::TIMEOUT_MAX;

/// One call waits at most this long, because the client gives up a node that is silent for five seconds.
const CALL_WAIT_MAX: Duration = Duration::from_secs(3);

/// The result of [`Jobs::take`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Taken {
    /// `None` when no job has come in time, or when the group reports a loss first.
    pub job: Option<TakenJob>,
    /// The jobs that the group has lost. No other call reports them again.
    pub gaps: Vec<Gap>,
}

/// A job that the caller must settle within the group's deadline. Otherwise another worker gets it.
///
/// Each settlement waits for its commit. It returns false when it had no effect, because the deadline has passed.
#[derive(Clone, Debug)]
#[must_use = "an unsettled job returns to its group only after the deadline"]
pub struct TakenJob {
    jobs: Jobs,
    receipt: String,
    job: Job,
}

impl Jobs {
    /// Takes the next job of the group, whatever the selection. Waits for at most `wait`.
    ///
    /// # Errors
    /// See [`GroupChangeError`].
    pub async fn take(&self, wait: Duration) -> Result<Taken, GroupChangeError> {
        let end = Instant::now() + wait.min(TIMEOUT_MAX);
        loop {
            let wait = end.saturating_duration_since(Instant::now()).min(CALL_WAIT_MAX);
            let request = JobsRequest { max: 1, wait_ms: millis(wait), ..self.of_group() };
            let (mut response, _) = self.ask(JobsAction::Take, request).await?;
            let gaps: Vec<_> = response.gaps.iter().map(Gap::new).collect::<Option<_>>().ok_or_else(invalid)?;
            let taken = |job: broky_proto::v1::Job| {
                Some(TakenJob { jobs: self.clone(), receipt: job.receipt.clone(), job: Job::decode(job)? })
            };
            let job = response.jobs.pop().map(|job| taken(job).ok_or_else(invalid)).transpose()?;
            if job.is_some() || !gaps.is_empty() || wait < CALL_WAIT_MAX {
                return Ok(Taken { job, gaps });
            }
        }
    }
}

impl TakenJob {
    /// The job, with its message.
    #[must_use]
    pub fn job(&self) -> &Job {
        &self.job
    }

    /// Acknowledges the job. That ends it also after its deadline.
    pub async fn ack(&self) -> Result<bool, GroupChangeError> {
        self.settle(SettleKind::Ack, Duration::ZERO, "").await
    }

    /// Reports a failure. The group retries the job after `delay`, or after its back-off if that is zero.
    pub async fn nack(&self, delay: Duration, error: &str) -> Result<bool, GroupChangeError> {
        self.settle(SettleKind::Nack, delay, error).await
    }

    /// Returns the job without using an attempt. The group delivers it again after `delay`.
    pub async fn postpone(&self, delay: Duration) -> Result<bool, GroupChangeError> {
        self.settle(SettleKind::Postpone, delay, "").await
    }

    /// Makes the job a dead letter.
    pub async fn dead_letter(&self, error: &str) -> Result<bool, GroupChangeError> {
        self.settle(SettleKind::DeadLetter, Duration::ZERO, error).await
    }

    /// Restarts the job's deadline.
    pub async fn extend(&self) -> Result<bool, GroupChangeError> {
        self.settle(SettleKind::Extend, Duration::ZERO, "").await
    }

    async fn settle(&self, kind: SettleKind, delay: Duration, error: &str) -> Result<bool, GroupChangeError> {
        let (error, _) = error.split_at(error.floor_char_boundary(ERROR_BYTES_MAX));
        let receipt = Receipt {
            receipt: self.receipt.clone(),
            kind: kind.into(),
            delay_ms: millis(delay),
            error: error.to_owned(),
        };
        let request = JobsRequest { receipts: vec![receipt], is_sure: true, ..self.jobs.of_group() };
        let (response, _) = self.jobs.ask(JobsAction::Settle, request).await?;
        Ok(response.results().next().ok_or_else(invalid)? == ReceiptResult::Ok)
    }
}

fn millis(time: Duration) -> u32 {
    time.as_millis().try_into().unwrap_or(u32::MAX)
}

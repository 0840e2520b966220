//! [`Lease`]: a job that Python has taken without joining its group.
//!
//! Python gets the same class `Job` as from a member, so that one handler serves both. So a settlement must not wait. It runs in
//! the background, and the client's close waits for it.

use std::sync::Arc;
use std::time::Duration;

use broky_client::{GroupChangeError, Jobs, Loss, TakenJob};
use tokio::task::AbortHandle;

use crate::client::Connection;
use crate::failure::Failure;
use crate::group::EXTEND_INTERVAL_MAX;
use crate::job::{Settle, Taken};

/// The receipt of a taken job.
pub(crate) struct Lease {
    pub(crate) connection: Arc<Connection>,
    jobs: Jobs,
    pub(crate) taken: Arc<TakenJob>,
    /// The task that extends the deadline.
    keeper: Option<AbortHandle>,
}

/// Takes the next job. A loss is an error, unless a job comes with it.
pub(crate) async fn take(connection: Arc<Connection>, jobs: Jobs, wait: Duration) -> Result<Option<Taken>, Failure> {
    let answer = jobs.take(wait).await?;
    let mut gaps = answer.gaps.into_iter();
    match gaps.next().map(|first| Loss::new(first, gaps)) {
        Some(loss) if answer.job.is_none() => return Err(loss.into()),
        Some(loss) => tracing::warn!(%loss, "the group has lost jobs"),
        None => {}
    }
    Ok(answer.job.map(|taken| Taken::leased(Lease { connection, jobs, taken: Arc::new(taken), keeper: None })))
}

impl Lease {
    pub(crate) fn extend(&self) {
        let taken = Arc::clone(&self.taken);
        self.connection.runtime.handle.spawn(async move { report(taken.extend().await) });
    }

    /// Extends the deadline until the job is settled.
    pub(crate) fn keep_alive(&mut self) {
        if self.keeper.is_none() {
            let keeping = extend_regularly(self.jobs.clone(), Arc::clone(&self.taken));
            self.keeper = Some(self.connection.runtime.handle.spawn(keeping).abort_handle());
        }
    }

    pub(crate) fn settle(&mut self, settle: Settle, error: String) {
        self.keeper.take().inspect(AbortHandle::abort);
        let taken = Arc::clone(&self.taken);
        let settling = self.connection.settling.subscribe();
        self.connection.runtime.spawn_closing(async move {
            report(match settle {
                Settle::Ack => taken.ack().await,
                Settle::Nack(delay) => taken.nack(delay, &error).await,
                Settle::Postpone(delay) => taken.postpone(delay).await,
                Settle::DeadLetter => taken.dead_letter(&error).await,
            });
            drop(settling);
        });
    }
}

/// Ends when the receipt is stale, or the client is closed.
async fn extend_regularly(jobs: Jobs, taken: Arc<TakenJob>) {
    // The answer to a take does not have the group's deadline.
    let page = jobs.stale().only(taken.job().id).page(None, 1).await;
    let interval = page.map_or(EXTEND_INTERVAL_MAX, |page| EXTEND_INTERVAL_MAX.min(page.definition.ack_deadline() / 3));
    while taken.extend().await.unwrap_or_else(|error| error.is_retryable()) {
        tokio::time::sleep(interval).await;
    }
}

fn report(result: Result<bool, GroupChangeError>) {
    match result {
        Ok(true) => {}
        Ok(false) => tracing::warn!("a taken job has missed its deadline, so it runs again; use `with job`"),
        Err(error) => tracing::warn!(%error, "the group has not confirmed a call for a taken job, so it may run again"),
    }
}

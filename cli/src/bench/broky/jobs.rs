//! Measures jobs that wait: `--scheduled`. It also has the publisher of `--enqueue`.

use std::collections::VecDeque;
use std::future::IntoFuture;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use broky_client::{
    Cancellation, Client, Enqueue, EnqueueOutcome, GroupEvent, GroupMember, JobId, JobState, Jobs, Message,
};
use futures_util::{FutureExt as _, StreamExt as _};
use serde::Serialize;

use super::super::plan::{Group, Length, Plan};
use super::super::run::Outgoing;
use super::super::target::Publish;
use super::{Broky, CLEAN_UP_TIMEOUT};

/// The number of single calls whose median counts.
const SINGLES: usize = 101;
/// At most this many scheduled jobs wait for their confirmation.
const PENDING_MAX: usize = 8_192;

/// Enqueues jobs, each with a name of its own, and does not wait for each outcome.
pub(crate) struct Enqueuer {
    client: Client,
    group: String,
    payload: Vec<u8>,
    sent: u64,
    /// The window of the run, or [`PENDING_MAX`], bounds their number.
    pending: VecDeque<<Enqueue as IntoFuture>::IntoFuture>,
}

/// The result of `--scheduled`.
#[derive(Serialize)]
struct Report {
    jobs: u64,
    /// From the first job until the group has all of them.
    add_seconds: f64,
    /// The median times of single awaited calls, while the group has all jobs. A pushed job is removed by its id.
    add_one_us: f64,
    remove_one_us: f64,
    /// The size of the backlog, as its limit counts it.
    backlog_bytes: u64,
    /// From the due time until the members have acknowledged all jobs.
    deliver_seconds: f64,
}

/// One run of `--scheduled`.
struct Scheduled<'a> {
    broky: &'a Broky,
    client: Client,
    name: String,
    /// The key of the jobs. No other run has it, so the queue of an interrupted run cannot fill up.
    key: String,
    jobs: Jobs,
    due: SystemTime,
}

impl Enqueuer {
    pub(super) fn new(client: Client, group: String, size: usize) -> Self {
        Self { client, group, payload: vec![b'.'; size], sent: 0, pending: VecDeque::new() }
    }

    fn next_job(&mut self, publisher: u16) -> Enqueue {
        self.sent += 1;
        self.client.enqueue(&self.group, self.payload.clone()).name(format!("job-{publisher}-{}", self.sent))
    }

    /// Waits until at most this many jobs are unconfirmed.
    async fn confirm(&mut self, pending_max: usize) -> Result<()> {
        while let Some(mut oldest) = self.pending.pop_front() {
            let result = match (&mut oldest).now_or_never() {
                Some(result) => result,
                None if self.pending.len() >= pending_max => oldest.await,
                None => {
                    self.pending.push_front(oldest);
                    break;
                }
            };
            ensure!(result?.outcome == EnqueueOutcome::Added, "the name of a job was in use");
        }
        Ok(())
    }
}

impl Publish for Enqueuer {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        while let Some(stamp) = outgoing.take() {
            stamp.write_to(&mut self.payload);
            let job = self.next_job(stamp.publisher);
            self.pending.push_back(job.into_future());
        }
        self.confirm(usize::MAX).await
    }

    async fn finish(&mut self) -> Result<()> {
        self.confirm(0).await
    }
}

/// Gives a new queue this many jobs that are due together, and prints the times.
pub(crate) fn measure_scheduled(plan: Plan, count: u64, as_json: bool) -> Result<()> {
    let (Some(group), Length::Time(delay)) = (plan.group, plan.length) else {
        bail!("--scheduled needs --members, and no --messages");
    };
    let broky = <Broky as super::Target>::new(plan);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting a runtime")?;
    let report = runtime.block_on(async {
        let client = broky.connect(&broky.plan.addresses, 1).await?;
        let name = broky.group_name().await?;
        let key = format!("{}/{name}", broky.plan.key);
        client.create_queue(&name).patterns([key.clone()]).await?;
        let run =
            Scheduled { broky: &broky, jobs: client.jobs(&name), client, name, key, due: SystemTime::now() + delay };
        let report = run.measure(count, group).await;
        // A failure does not change the result.
        let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, run.client.delete_group(&run.name)).await;
        report
    })?;
    let text = if as_json { serde_json::to_string(&report)? + "\n" } else { report.table() };
    Ok(broky_shell::stdio::print(&text)?)
}

impl Scheduled<'_> {
    async fn measure(&self, count: u64, group: Group) -> Result<Report> {
        let plan = &self.broky.plan;
        let begun = Instant::now();
        if plan.enqueues { self.enqueue(count).await } else { self.push(count).await }?;
        let backlog_bytes = loop {
            let counts = self.jobs.counts().await?;
            if counts.scheduled == count {
                break counts.backlog_bytes;
            }
            self.check_time()?;
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        let add_seconds = begun.elapsed().as_secs_f64();
        let mut adds = Vec::new();
        let mut removals = Vec::new();
        for _ in 0..SINGLES {
            let (add, removal) =
                if plan.enqueues { self.enqueue_and_cancel().await } else { self.push_and_delete().await }?;
            adds.push(add);
            removals.push(removal);
        }
        let deliver_seconds = self.deliver(count, group).await?.as_secs_f64();
        let add_one_us = median_us(adds);
        let remove_one_us = median_us(removals);
        Ok(Report { jobs: count, add_seconds, add_one_us, remove_one_us, backlog_bytes, deliver_seconds })
    }

    fn message(&self) -> Message {
        Message::new(self.key.clone(), vec![b'.'; self.broky.plan.size]).due(self.due)
    }

    fn check_time(&self) -> Result<()> {
        ensure!(SystemTime::now() < self.due, "the jobs were due before all were added; raise --seconds");
        Ok(())
    }

    async fn push(&self, count: u64) -> Result<()> {
        let producer = self.client.producer()?;
        let message = self.message();
        for _ in 0..count {
            producer.push_detached(message.clone()).await?;
        }
        let summary = producer.close().await;
        ensure!(summary.rejected + summary.unknown == 0, "{} rejected, {} unknown", summary.rejected, summary.unknown);
        Ok(())
    }

    async fn enqueue(&self, count: u64) -> Result<()> {
        let mut enqueuer = Enqueuer::new(self.client.clone(), self.name.clone(), self.broky.plan.size);
        for _ in 0..count {
            let job = enqueuer.next_job(0).due(self.due);
            enqueuer.pending.push_back(job.into_future());
            if enqueuer.pending.len() >= PENDING_MAX {
                enqueuer.confirm(PENDING_MAX / 2).await?;
            }
        }
        enqueuer.finish().await
    }

    async fn enqueue_and_cancel(&self) -> Result<(Duration, Duration)> {
        let begun = Instant::now();
        self.client.enqueue_message(&self.name, self.message()).name("single").await?;
        let added = Instant::now();
        let outcome = self.jobs.cancel("single").await?;
        ensure!(outcome == Cancellation::Cancelled, "a cancellation has the outcome {}", outcome.name());
        Ok((added - begun, added.elapsed()))
    }

    async fn push_and_delete(&self) -> Result<(Duration, Duration)> {
        let begun = Instant::now();
        let receipt = self.client.push(&[self.message()]).await?.pop().context("a push has no outcome")??;
        let added = Instant::now();
        let position = receipt.position.context("a push has no position")?;
        let job = self.jobs.clone().state(JobState::Delayed).only(JobId::new(position.vbucket, position.offset));
        self.check_time()?;
        ensure!(job.delete().await? == 1, "a pushed job is missing");
        Ok((added - begun, added.elapsed()))
    }

    /// Returns the time from the due time until the last acknowledgement.
    async fn deliver(&self, count: u64, group: Group) -> Result<Duration> {
        let plan = &self.broky.plan;
        let mut members = futures_util::stream::SelectAll::new();
        let mut clients = Vec::new();
        for _ in 0..group.members {
            let client = self.broky.connect(&plan.addresses, 1).await?;
            members.push(client.group(&self.name, [self.key.clone()]).credit(group.credit.into()).await?);
            clients.push(client);
        }
        self.check_time()?;
        let wait = self.due.duration_since(SystemTime::now()).unwrap_or_default();
        tokio::time::sleep(wait).await;
        for _ in 0..count {
            let event = tokio::time::timeout(plan.stall, members.next()).await.context("no job arrives")?;
            match event.context("the membership ended")?? {
                GroupEvent::Message(job) => job.ack(),
                GroupEvent::Gap(_) => bail!("the group has lost jobs"),
            }
        }
        let late = self.due.elapsed().unwrap_or_default();
        futures_util::future::join_all(members.into_iter().map(GroupMember::leave)).await;
        Ok(late)
    }
}

impl Report {
    fn table(&self) -> String {
        let rows = [
            ("added", format!("{} jobs in {:.2} s", self.jobs, self.add_seconds)),
            ("backlog", format!("{} bytes", self.backlog_bytes)),
            ("one more", format!("added in {:.0} us, removed in {:.0} us", self.add_one_us, self.remove_one_us)),
            ("delivered", format!("{:.2} s after their time", self.deliver_seconds)),
        ];
        rows.iter().map(|(name, value)| format!("{name:<12} {value}\n")).collect()
    }
}

fn median_us(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times.get(times.len() / 2).map_or(0.0, |time| time.as_secs_f64() * 1e6)
}

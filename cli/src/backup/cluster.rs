//! The calls with which a backup and a restore read a cluster. Each retries until the command's timeout.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use broky_client::{
    Client, ErrorCode, GroupChangeError, JobId, JobPage, Jobs, MessageView, ResumeToken, Start, SubscribeError,
    SubscribeOptions,
};
use broky_proto::resume::{decode_token, encode_token};
use broky_proto::system::{GROUP_RECORDS, KAFKA_POSITIONS, ROSTER};
use broky_proto::v1::Resume;
use broky_shell::connect::{NodeFlags, Refusal, connect};
use broky_shell::exit::{Failure, UNAVAILABLE, fail};
use broky_shell::say;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout, timeout_at};

use crate::jobs::PAGE_JOBS;

/// How long a group may need to read the newest jobs, or to get its room.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// After this time without a connection, the command tries all addresses at once.
const SINGLES_AFTER: Duration = Duration::from_secs(1);

/// Reads the contents of a cluster.
pub(super) struct Cluster<'a> {
    pub(super) client: Client,
    pub(super) nodes: &'a NodeFlags,
}

/// The result of reading the logs.
pub(super) enum Replay {
    /// The reader has got every message before these positions.
    Whole(Resume),
    /// The logs have evicted or lost messages.
    Gap,
}

/// Whether the cluster has not answered in time.
pub(super) fn is_unavailable(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Failure>().is_some_and(|failure| failure.code == UNAVAILABLE)
}

/// The pattern that matches one record of each group.
pub(super) fn rosters() -> Bytes {
    format!("{GROUP_RECORDS}*/{ROSTER}").into()
}

/// Lets `read` save the positions of the Kafka source, unless the user may not read them.
///
/// Call this before reading other data. A source that continues at an earlier position repeats records, but skips none.
pub(super) async fn kafka_positions<T>(read: impl AsyncFnOnce(&[Bytes]) -> anyhow::Result<T>) -> anyhow::Result<()> {
    let Err(error) = read(&[format!("{KAFKA_POSITIONS}/*").into()]).await else { return Ok(()) };
    let cause = error.downcast_ref::<Failure>().map_or(&error, |failure| &failure.error);
    match cause.downcast_ref() {
        Some(SubscribeError::Refused { code: ErrorCode::Denied, reason }) => {
            say!("broky: if you use the Kafka source, the backup lacks its positions: {reason}");
            Ok(())
        }
        _ => Err(error),
    }
}

/// The name of the group that has a record with this key.
pub(super) fn group_of(key: &[u8]) -> Option<String> {
    String::from_utf8_lossy(key).split('/').nth(2).map(str::to_owned)
}

impl<'a> Cluster<'a> {
    pub(super) async fn connect(nodes: &'a NodeFlags) -> anyhow::Result<Self> {
        // A machine without power is silent, and could use up the timeout before the client tries a survivor.
        let singles = async {
            tokio::time::sleep(SINGLES_AFTER).await;
            let each: FuturesUnordered<_> = nodes.server.iter().map(|address| connect([address])).collect();
            each.filter_map(|client| ready(client.ok())).next().await
        };
        let client = tokio::select! {
            biased;
            client = nodes.reach().connect() => client?,
            Some(client) = singles, if nodes.server.len() > 1 => client,
        };
        Ok(Self { client, nodes })
    }

    /// The positions after all messages that were acknowledged before this call.
    pub(super) async fn ends(&self, options: &SubscribeOptions) -> anyhow::Result<Resume> {
        let open = async || Ok(self.client.subscription(options.clone().credit(1)).current().await?);
        positions(self.nodes.reach().retry(open).await?.resume_token())
    }

    /// Visits the values, and returns the positions from which the logs have their changes. A key can come more than once.
    pub(super) async fn values(
        &self,
        patterns: &[Bytes],
        mut visit: impl FnMut(&MessageView<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<Resume> {
        let options = SubscribeOptions::new(patterns.to_vec());
        let open = async || Ok(self.client.subscription(options.clone()).all_values().await?);
        let mut values = self.nodes.reach().retry(open).await?;
        let mut deadline = Instant::now() + self.nodes.timeout;
        loop {
            let batch = timeout_at(deadline, values.next_batch()).await.ok().flatten();
            let batch = batch.ok_or_else(|| fail(UNAVAILABLE, "some values are not available"))??;
            batch.messages().filter(MessageView::retain).try_for_each(|value| visit(&value))?;
            if batch.has_latest() {
                return positions(values.resume_token());
            }
            if batch.messages().any(|it| it.is_retained()) {
                deadline = Instant::now() + self.nodes.timeout;
            }
        }
    }

    /// Visits the messages from a position up to the present ends of the logs. Stops at the first gap.
    pub(super) async fn replay(
        &self,
        options: SubscribeOptions,
        from: &Resume,
        mut visit: impl FnMut(&MessageView<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<Replay> {
        let ends = self.ends(&options).await?;
        let options = options.start(Start::Resume(token(from)?));
        let until = token(&ends)?;
        let open = async || Ok(self.client.subscription(options.clone()).until(until.clone()).await?);
        let mut messages = self.nodes.reach().retry(open).await?;
        let late = |_| fail(UNAVAILABLE, "some messages are not available");
        while let Some(batch) = timeout(self.nodes.timeout, messages.next_batch()).await.map_err(late)? {
            let batch = batch?;
            if batch.gaps().len() > 0 {
                return Ok(Replay::Gap);
            }
            batch.messages().try_for_each(|message| visit(&message))?;
        }
        Ok(Replay::Whole(ends))
    }

    pub(super) async fn groups(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let note = |roster: &MessageView<'_>| {
            names.extend(group_of(roster.key()));
            Ok(())
        };
        let listed = self.values(&[rosters()], note).await;
        if listed.as_ref().is_err_and(|error| !is_unavailable(error)) {
            say!("broky: the groups cannot be listed; name them with --group");
        }
        listed.map(|_| names)
    }

    /// Waits a moment until the first page of a group `is_good`. `None` when there is no such group.
    pub(super) async fn first_page(
        &self,
        jobs: &Jobs,
        is_good: impl Fn(&JobPage) -> bool,
    ) -> anyhow::Result<Option<JobPage>> {
        let deadline = Instant::now() + SETTLE_TIME;
        loop {
            match self.page(jobs, None, PAGE_JOBS).await? {
                Some(page) if !is_good(&page) && Instant::now() < deadline => {
                    tokio::time::sleep(SETTLE_TIME / 100).await
                }
                page => return Ok(page),
            }
        }
    }

    pub(super) async fn page_after(&self, jobs: &Jobs, page: &JobPage) -> anyhow::Result<Option<JobPage>> {
        if page.next.is_some() { self.page(jobs, page.next, PAGE_JOBS).await } else { Ok(None) }
    }

    /// `None` when there is no such group.
    pub(super) async fn page(&self, jobs: &Jobs, from: Option<JobId>, max: u32) -> anyhow::Result<Option<JobPage>> {
        let ask = async || match jobs.page(from, max).await {
            Err(GroupChangeError::Mismatch(_)) => Ok(None),
            page => page.map(Some).map_err(Refusal::from),
        };
        self.nodes.reach().retry(ask).await
    }

    /// A page of the jobs that a group has got from an id on, done or not. `None` when there is no such group.
    pub(super) async fn trail(&self, jobs: &Jobs, from: JobId) -> anyhow::Result<Option<JobPage>> {
        let ask = async || match jobs.trail(from).await {
            Err(GroupChangeError::Mismatch(_)) => Ok(None),
            page => page.map(Some).map_err(Refusal::from),
        };
        self.nodes.reach().retry(ask).await
    }
}

fn positions(token: Option<ResumeToken>) -> anyhow::Result<Resume> {
    let token = token.ok_or_else(|| anyhow::anyhow!("the node has sent no positions"))?;
    Ok(decode_token(token.as_bytes())?)
}

fn token(positions: &Resume) -> anyhow::Result<ResumeToken> {
    Ok(ResumeToken::from_bytes(encode_token(positions))?)
}

//! `broky backup`: writes values, groups and jobs to a file. It reads them as any client does, so it needs no further permission.

pub(crate) mod args;
mod entry;
pub(crate) mod restore;

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{Client, GroupChangeError, GroupDefinition, JobId, JobPage, MessageView, SubscribeOptions};
use broky_node::checked_file::Writer;
use broky_proto::v1;
use bytes::Bytes;
use tokio::time::Instant;

use self::args::BackupArgs;
use self::entry::{Entry, KIND};
use crate::jobs::PAGE_JOBS;
use crate::shell::connect::{NodeFlags, Refusal};
use crate::shell::exit::{FAILED, INTERRUPTED, IO_ERROR, OrExit as _, UNAVAILABLE, USAGE, fail};
use crate::shell::runtime::block_on;
use crate::shell::say::say;
use crate::shell::signals::Signals;
use crate::sub::bytes;

/// How long a group may need to read the newest jobs, or to get its room.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// Reads the contents of a cluster.
struct Cluster<'a> {
    client: Client,
    nodes: &'a NodeFlags,
}

#[derive(Default)]
struct Saved {
    values: u64,
    groups: u64,
    jobs: usize,
    /// The groups whose further jobs wait in the log.
    incomplete: BTreeSet<String>,
}

pub(crate) fn run(args: &BackupArgs) -> anyhow::Result<()> {
    let Saved { values, groups, jobs, incomplete } = if args.file.as_os_str() == "-" {
        if io::stdout().is_terminal() {
            return Err(fail(USAGE, "a backup is binary: redirect stdout to a file"));
        }
        block_on(save(args, io::stdout().as_fd().try_clone_to_owned()?.into()))?
    } else if fs::metadata(&args.file).is_ok_and(|it| !it.is_file()) {
        return Err(fail(USAGE, format!("{} is no regular file; for a pipe, use -", args.file.display())));
    } else {
        let mut draft = args.file.clone().into_os_string();
        draft.push(format!(".{}.tmp", std::process::id()));
        let file = written(OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft))?;
        let saved =
            until_signal(save(args, file)).and_then(|saved| written(fs::rename(&draft, &args.file)).map(|()| saved));
        saved.inspect_err(|_| drop(fs::remove_file(&draft)))?
    };
    say!("saved {values} values, {groups} groups and {jobs} jobs");
    if incomplete.is_empty() {
        return Ok(());
    }
    Err(fail(
        FAILED,
        format!("the backup may lack jobs of {incomplete:?}: a backlog is full, or a vbucket is not available"),
    ))
}

fn until_signal<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    block_on(async {
        let mut signals = Signals::of_command()?;
        tokio::select! {
            result = work => result,
            _ = signals.next() => Err(fail(INTERRUPTED, "interrupted")),
        }
    })
}

async fn save(args: &BackupArgs, file: File) -> anyhow::Result<Saved> {
    let cluster = Cluster::connect(&args.nodes).await?;
    let mut writer = written(Writer::new(file, KIND))?;
    let mut saved = Saved::default();
    let is_all = args.pattern.is_empty() && args.group.is_empty();
    let (patterns, groups) = if is_all {
        (vec!["*".into()], cluster.groups().await?)
    } else {
        (bytes(&args.pattern), args.group.iter().cloned().collect())
    };
    if !patterns.is_empty() {
        let write = |value: &MessageView<'_>| {
            saved.values += 1;
            written(Entry::of_value(value)?.write(&mut writer))
        };
        cluster.values(patterns, write).await?;
    }
    for group in groups {
        let mut next = cluster.first_page(&group, |page| !page.has_unread).await?;
        let Some(GroupDefinition { patterns, key_partitions, options, .. }) =
            next.as_ref().map(|page| page.definition.clone())
        else {
            anyhow::ensure!(is_all, "no group is called {group:?}");
            continue;
        };
        let definition =
            v1::GroupDefinition { patterns, key_partitions, options: options.into_iter().collect(), seeks: 0 };
        written(Entry::Group(group.clone(), definition).write(&mut writer))?;
        saved.groups += 1;
        while let Some(page) = next {
            written(page.jobs.iter().try_for_each(|job| Entry::of_job(&group, job)?.write(&mut writer)))?;
            saved.jobs += page.jobs.len();
            saved.incomplete.extend(page.has_unread.then(|| group.clone()));
            next = cluster.page_after(&group, &page).await?;
        }
    }
    written(writer.end_section().and_then(|()| writer.finish())).map(|_| saved)
}

fn written<T>(result: io::Result<T>) -> anyhow::Result<T> {
    result.context("cannot write the backup").or_exit(IO_ERROR)
}

impl<'a> Cluster<'a> {
    async fn connect(nodes: &'a NodeFlags) -> anyhow::Result<Self> {
        Ok(Self { client: nodes.reach().connect().await?, nodes })
    }

    async fn values(
        &self,
        patterns: Vec<Bytes>,
        mut visit: impl FnMut(&MessageView<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let options = SubscribeOptions::new(patterns);
        let mut values = self
            .nodes
            .reach()
            .retry(async || Ok(self.client.subscription(options.clone()).all_values().await?))
            .await?;
        let mut deadline = Instant::now() + self.nodes.timeout;
        loop {
            let batch = tokio::time::timeout_at(deadline, values.next_batch()).await.ok().flatten();
            let batch = batch.ok_or_else(|| fail(UNAVAILABLE, "some values are not available; see broky status"))??;
            for value in batch.messages().filter(|it| it.is_retained()) {
                visit(&value)?;
                deadline = Instant::now() + self.nodes.timeout;
            }
            if batch.has_latest() {
                return Ok(());
            }
        }
    }

    async fn groups(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let note = |roster: &MessageView<'_>| {
            names.extend(String::from_utf8_lossy(roster.key()).split('/').nth(2).map(str::to_owned));
            Ok(())
        };
        self.values(vec!["!system/group/*/roster".into()], note)
            .await
            .inspect_err(|_| say!("broky: the groups cannot be listed; name them with --group"))?;
        Ok(names)
    }

    /// Waits a moment until the first page of a group `is_good`. `None` when there is no such group.
    async fn first_page(&self, group: &str, is_good: impl Fn(&JobPage) -> bool) -> anyhow::Result<Option<JobPage>> {
        let deadline = Instant::now() + SETTLE_TIME;
        loop {
            match self.page(group, None).await? {
                Some(page) if !is_good(&page) && Instant::now() < deadline => {
                    tokio::time::sleep(SETTLE_TIME / 100).await
                }
                page => return Ok(page),
            }
        }
    }

    async fn page_after(&self, group: &str, page: &JobPage) -> anyhow::Result<Option<JobPage>> {
        if page.next.is_some() { self.page(group, page.next).await } else { Ok(None) }
    }

    async fn page(&self, group: &str, from: Option<JobId>) -> anyhow::Result<Option<JobPage>> {
        let ask = async || match self.client.jobs(group).page(from, PAGE_JOBS).await {
            Err(GroupChangeError::Mismatch(_)) => Ok(None),
            page => page.map(Some).map_err(Refusal::from),
        };
        self.nodes.reach().retry(ask).await
    }
}

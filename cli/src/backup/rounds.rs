//! Reads the values and jobs of a cluster that serves.
//!
//! A list of jobs takes time. Meanwhile a job can push its successor or store a value, and end before the list reaches it. So the
//! backup works in *rounds*, like the live migration of a virtual machine. Each round lists the jobs that the groups have read
//! since the previous one, and then reads the changes of the values. When the rounds no longer get shorter, the backup takes
//! all later jobs from the logs, done or not. Enqueued jobs are in no log. It takes these from the *trail* that each coordinator
//! keeps during a backup. When a trail is incomplete, for example after a failover, further rounds follow.
//!
//! **Invariant:** when the backup lacks a job because it is done, it reflects each push that was acknowledged before that job.
//! The price is repeats: a chain of jobs can appear once per round.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use broky_client::{GroupDefinition, JobId, JobPage, MessageView, Offset, SubscribeOptions};
use broky_proto::job::ENQUEUED;
use broky_proto::v1::{self, Cursor, Message, Resume};
use bytes::Bytes;
use prost::Message as _;

use super::args::BackupArgs;
use super::cluster::{Cluster, Replay, is_unavailable, kafka_positions};
use super::draft::Draft;
use super::entry::{Source, identity, listed_job, unread_job};

/// A round that takes less time is the last one. So is a round that takes more than half as long as the previous one.
const QUICK_ROUND: Duration = Duration::from_millis(200);
/// The backup reads the trails at most this many times.
const TRAILS_MAX: usize = 5;

struct Rounds<'a> {
    cluster: &'a Cluster<'a>,
    args: &'a BackupArgs,
    draft: &'a mut Draft,
    cluster_id: Bytes,
    listed: BTreeMap<String, Listed>,
}

/// A group after a round. The backup has its jobs below the positions, unless they are done.
struct Listed {
    reads: SubscribeOptions,
    positions: Vec<Cursor>,
    /// Whether the coordinator reports its positions. It has none while it has read no vbucket, and the group is then listed once.
    has_positions: bool,
    /// The same as `positions`, for enqueued jobs.
    enqueued_end: u64,
}

/// Writes the values and groups that `args` selects.
///
/// # Errors
/// The cluster does not answer, or has lost data during the run.
pub(super) async fn read(cluster: &Cluster<'_>, args: &BackupArgs, draft: &mut Draft) -> anyhow::Result<Source> {
    let probe = probe(cluster, args).await?;
    let start = cluster.ends(&probe).await?;
    let before = Source::of(&start.cluster_id, &start.cursors);
    let mut rounds = Rounds { cluster, args, draft, cluster_id: start.cluster_id, listed: BTreeMap::new() };
    let outcome = rounds.run().await;
    if outcome.as_ref().is_err_and(is_unavailable) {
        return outcome.map(|()| before);
    }
    // A loss explains other errors, such as a position of another cluster.
    match cluster.ends(&probe).await {
        Ok(end) if Source::of(&end.cluster_id, &end.cursors) != before => {
            anyhow::bail!("the backup has failed, because the cluster has lost data during the run; see broky status")
        }
        end => outcome.and(end).map(|_| before),
    }
}

/// A subscription that the user may open, and that has a position in each vbucket.
async fn probe(cluster: &Cluster<'_>, args: &BackupArgs) -> anyhow::Result<SubscribeOptions> {
    let patterns = args.patterns();
    let Some(name) = args.group.first().filter(|_| patterns.is_empty()) else {
        return Ok(SubscribeOptions::new(patterns));
    };
    let page = cluster.page(&cluster.client.jobs(name), None, 1).await?;
    Ok(SubscribeOptions::new(page.ok_or_else(|| no_group(name))?.definition.patterns))
}

impl Rounds<'_> {
    async fn run(&mut self) -> anyhow::Result<()> {
        if self.args.is_all() {
            let write = |value: &MessageView<'_>| self.draft.add_value(Message::decode(value.encoded())?);
            kafka_positions(async |patterns| self.cluster.values(patterns, write).await).await?;
        }
        let mut values_at = self.all_values().await?;
        let mut lacking = Vec::new();
        for _ in 0..TRAILS_MAX {
            let names = self.rounds(&mut values_at).await?;
            lacking = self.trails().await?;
            // A job can create the queue of its successor.
            if lacking.is_empty() && self.names().await?.is_subset(&names) {
                break;
            }
        }
        for name in lacking {
            self.draft.lacks.insert(format!("jobs that {name} has got during the backup may be missing"));
        }
        for (name, listed) in std::mem::take(&mut self.listed) {
            self.later_jobs(&name, listed).await?;
        }
        Ok(())
    }

    /// Makes rounds until they no longer get shorter. Returns the names of the groups in the last one.
    async fn rounds(&mut self, values_at: &mut Option<Resume>) -> anyhow::Result<BTreeSet<String>> {
        let mut previous = Duration::MAX;
        loop {
            let begun = Instant::now();
            let names = self.names().await?;
            for name in &names {
                self.list(name.clone()).await?;
            }
            if let Some(from) = values_at.take() {
                *values_at = self.changed_values(&from).await?;
            }
            let time = begun.elapsed();
            if time < QUICK_ROUND || time > std::mem::replace(&mut previous, time) / 2 {
                return Ok(names);
            }
        }
    }

    async fn names(&self) -> anyhow::Result<BTreeSet<String>> {
        if self.args.is_all() { self.cluster.groups().await } else { Ok(self.args.group.iter().cloned().collect()) }
    }

    /// Takes the jobs that were enqueued after the last round. Returns the groups that have forgotten some of them.
    async fn trails(&mut self) -> anyhow::Result<Vec<String>> {
        let mut lacking = Vec::new();
        for (name, listed) in self.listed.iter().filter(|(_, listed)| listed.has_positions) {
            let jobs = self.cluster.client.jobs(name).stale();
            let mut from = Some(JobId::new(ENQUEUED, Offset(listed.enqueued_end)));
            // A busy group would always have another page.
            let mut end = u64::MAX;
            while let Some(id) = from
                && let Some(page) = self.cluster.trail(&jobs, id).await?
            {
                if page.has_unread {
                    lacking.push(name.clone());
                    break;
                }
                end = end.min(page.enqueued_end);
                page.jobs.iter().try_for_each(|job| self.draft.add_job(name, fresh_job(name, listed_job(job)?)))?;
                from = page.next.filter(|_| page.jobs.last().is_some_and(|job| job.message.offset().0 < end));
            }
        }
        Ok(lacking)
    }

    /// Returns the positions after the values. `None` for a backup without values.
    async fn all_values(&mut self) -> anyhow::Result<Option<Resume>> {
        let patterns = self.args.patterns();
        if patterns.is_empty() {
            return Ok(None);
        }
        let write = |value: &MessageView<'_>| self.draft.add_value(Message::decode(value.encoded())?);
        self.cluster.values(&patterns, write).await.map(Some)
    }

    async fn changed_values(&mut self, from: &Resume) -> anyhow::Result<Option<Resume>> {
        let mut changed = HashMap::new();
        let note = |message: &MessageView<'_>| {
            if message.retain() {
                let stored = Message::decode(message.encoded())?;
                changed.insert(identity(&stored), stored);
            }
            Ok(())
        };
        let replay = self.cluster.replay(SubscribeOptions::new(self.args.patterns()), from, note).await?;
        changed.into_values().try_for_each(|stored| self.draft.add_value(stored))?;
        match replay {
            Replay::Whole(ends) => Ok(Some(ends)),
            Replay::Gap => self.all_values().await,
        }
    }

    /// Lists the jobs that a group has read since the previous round.
    async fn list(&mut self, name: String) -> anyhow::Result<()> {
        let known = self.listed.get(&name);
        if known.is_some_and(|listed| !listed.has_positions) {
            return Ok(());
        }
        let mut enqueued_end = known.map_or(0, |listed| listed.enqueued_end);
        let mut since = known.map(|it| it.positions.clone()).unwrap_or_default();
        since.extend((enqueued_end > 0).then(|| Cursor {
            vbucket: ENQUEUED.0.into(),
            offset: enqueued_end,
            ..Cursor::default()
        }));
        let jobs = self.cluster.client.jobs(&name).since(since);
        let is_good = |page: &JobPage| !page.has_unread || !page.positions.is_empty();
        let Some(first) = self.cluster.first_page(&jobs, is_good).await? else {
            return if self.args.is_all() { Ok(()) } else { Err(no_group(&name)) };
        };
        let GroupDefinition { patterns, key_partitions, options, .. } = first.definition.clone();
        let reads = SubscribeOptions::new(patterns.clone()).key_partitions(key_partitions.clone());
        let options = options.into_iter().collect();
        self.draft.add_group(&name, v1::GroupDefinition { patterns, key_partitions, options, seeks: 0 })?;
        let has_positions = !first.positions.is_empty();
        let (mut positions, mut next) = match has_positions {
            true => (first.positions.clone(), Some(first)),
            false => (self.cluster.ends(&reads).await?.cursors, self.cluster.first_page(&jobs, is_good).await?),
        };
        positions.sort_unstable_by_key(|cursor| cursor.vbucket);
        // The further pages may miss the newest jobs, because these are after the positions.
        let jobs = jobs.stale();
        while let Some(page) = next {
            if !is_good(&page) {
                self.draft.lacks.insert(format!("further jobs of {name} may wait in the log"));
            }
            // A new coordinator reads some jobs again.
            page.positions.iter().for_each(|cursor| lower(&mut positions, cursor));
            for job in page.jobs.iter().filter(|job| !has_positions || is_below(&positions, &job.message.view())) {
                self.draft.add_job(&name, listed_job(job)?)?;
            }
            enqueued_end = page.enqueued_end;
            next = self.cluster.page_after(&jobs, &page).await?;
        }
        self.listed.insert(name, Listed { reads, positions, has_positions, enqueued_end });
        Ok(())
    }

    /// Takes the jobs after the last round from the logs.
    async fn later_jobs(&mut self, name: &str, Listed { reads, positions, .. }: Listed) -> anyhow::Result<()> {
        let jobs = self.cluster.client.jobs(name).since(positions.clone());
        let page = self.cluster.page(&jobs, None, 1).await?;
        if page.is_none_or(|page| !page.has_unread && page.positions == positions) {
            return Ok(());
        }
        let from = Resume { cluster_id: self.cluster_id.clone(), cursors: positions, ..Resume::default() };
        let write = |message: &MessageView<'_>| {
            unread_job(name, Message::decode(message.encoded())?).map_or(Ok(()), |job| self.draft.add_job(name, job))
        };
        if let Replay::Gap = self.cluster.replay(reads, &from, write).await? {
            self.draft.lacks.insert(format!("the log has evicted messages that may be jobs of {name}"));
        }
        Ok(())
    }
}

/// Completes a job of a trail. A coordinator that still waits for its members has not applied the job's delay yet.
fn fresh_job(group: &str, job: v1::Job) -> v1::Job {
    match job.message.clone().filter(|_| job.due_in_ms == 0).and_then(|stored| unread_job(group, stored)) {
        Some(v1::Job { due_in_ms, is_scheduled, .. }) => v1::Job { due_in_ms, is_scheduled, ..job },
        None => job,
    }
}

/// Moves one of these ascending positions back to `cursor`.
fn lower(positions: &mut [Cursor], cursor: &Cursor) {
    let at = positions.binary_search_by_key(&cursor.vbucket, |it| it.vbucket);
    if let Some(known) = at.ok().and_then(|at| positions.get_mut(at)).filter(|known| cursor.offset < known.offset) {
        *known = *cursor;
    }
}

fn is_below(positions: &[Cursor], message: &MessageView<'_>) -> bool {
    let at = positions.binary_search_by_key(&message.vbucket().0.into(), |it| it.vbucket);
    at.ok().and_then(|at| positions.get(at)).is_none_or(|cursor| message.offset().0 < cursor.offset)
}

fn no_group(name: &str) -> anyhow::Error {
    anyhow::anyhow!("no group is called {name:?}")
}

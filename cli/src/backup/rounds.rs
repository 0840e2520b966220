//! Reads the values and jobs of a cluster that serves.
//!
//! A list of jobs takes time. Meanwhile a job can push its successor or store a value, and end before the list reaches it. So the
//! backup works in *rounds*, like the live migration of a virtual machine. Each round lists the jobs that the groups have read
//! since the previous one, and then reads the changes of the values. When the rounds no longer get shorter, the backup takes
//! all later jobs from the logs, done or not.
//!
//! **Invariant:** when the backup lacks a job because it is done, it reflects each push that was acknowledged before that job.
//! The price is repeats: a chain of jobs can appear once per round.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use broky_client::{GroupDefinition, JobPage, MessageView, SubscribeOptions};
use broky_proto::v1::{self, Cursor, Message, Resume};
use bytes::Bytes;
use prost::Message as _;

use super::args::BackupArgs;
use super::cluster::{Cluster, Replay, is_unavailable};
use super::draft::Draft;
use super::entry::{Source, identity, listed_job, unread_job};

/// A round that takes less time is the last one. So is a round that takes more than half as long as the previous one.
const QUICK_ROUND: Duration = Duration::from_millis(200);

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
    /// Whether the coordinator reports its positions. Broky 0.4 does not, so its groups are listed only once.
    has_positions: bool,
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
        let mut values_at = self.all_values().await?;
        let mut previous = Duration::MAX;
        loop {
            let begun = Instant::now();
            let names: BTreeSet<_> = match self.args.is_all() {
                true => self.cluster.groups().await?,
                false => self.args.group.iter().cloned().collect(),
            };
            for name in names {
                self.list(name).await?;
            }
            if let Some(from) = values_at {
                values_at = self.changed_values(&from).await?;
            }
            let time = begun.elapsed();
            if time < QUICK_ROUND || time > std::mem::replace(&mut previous, time) / 2 {
                break;
            }
        }
        for (name, listed) in std::mem::take(&mut self.listed) {
            self.later_jobs(&name, listed).await?;
        }
        Ok(())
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
        let jobs = self.cluster.client.jobs(&name).since(known.map(|it| it.positions.clone()).unwrap_or_default());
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
            next = self.cluster.page_after(&jobs, &page).await?;
        }
        self.listed.insert(name, Listed { reads, positions, has_positions });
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

//! Runs the checks that concern a whole vbucket, after the checks of single messages.
//!
//! Readers produce many records. To limit memory, this module loads the records of only a quarter of the readers at a
//! time. From them it builds one summary per vbucket ([`Told`]):
//! - the gap notices
//! - the offsets that readers skipped without a gap notice
//! - the offsets that *final readers* covered; these readers read the whole log after the faults
//!
//! Then it checks the vbucket's messages against the summary.

use std::collections::BTreeMap;

use broky_proto::id::VBucketId;

use super::compact::{Act, Entry, GroupStep, Outcome, Step};
use super::coverage::Coverage;
use super::error::CheckError;
use super::facts::{Facts, READER_PARTITIONS, Spools, VBUCKET_PARTITIONS};
use super::filter::Matches;
use super::finding::Findings;
use super::groups::GroupFigures;
use super::names::ClusterNo;
use super::told::Told;
use super::{agreed, available, committed, groups, kept, leaders, monotonic, offsets, order, signalled, walk};

/// The messages of one vbucket. Messages with a known offset come first, sorted by cluster and offset.
#[derive(Clone, Copy, Debug)]
pub(super) struct Log<'a> {
    pub(super) vbucket: VBucketId,
    pub(super) entries: &'a [Entry],
}

impl<'a> Log<'a> {
    /// The messages that have a known offset in `cluster`, sorted by offset.
    pub(super) fn of_cluster(&self, cluster: ClusterNo) -> &'a [Entry] {
        let first = self.entries.partition_point(|entry| entry.place.is_some_and(|place| place.cluster < cluster));
        let end = self.entries.partition_point(|entry| entry.place.is_some_and(|place| place.cluster <= cluster));
        self.entries.get(first..end).unwrap_or_default()
    }

    /// For each cluster of the test run: the messages with a known offset, sorted by offset.
    pub(super) fn clusters(&self) -> impl Iterator<Item = (ClusterNo, &'a [Entry])> {
        let of = |entry: &Entry| entry.place.map(|place| place.cluster);
        self.entries.chunk_by(move |one, other| of(one) == of(other)).filter_map(move |entries| {
            let cluster = of(entries.first()?)?;
            Some((cluster, entries))
        })
    }

    /// The number of messages that may be stored in this vbucket at an offset that no acknowledgement names. Their push
    /// has an unknown outcome, or was acknowledged without an offset.
    pub(super) fn unplaced(&self) -> u64 {
        let is_elsewhere = |entry: &&Entry| {
            let is_known = entry.place.is_some_and(|place| place.acked.is_some());
            entry.is_first && entry.outcome != Outcome::Failed && !is_known
        };
        self.entries.iter().filter(is_elsewhere).count() as u64
    }

    fn sort_key(entry: &Entry) -> impl Ord + use<> {
        let place = entry.place.map(|place| (place.cluster, place.offset, place.lineage));
        (entry.vbucket, place.is_none(), place, entry.message)
    }
}

pub(super) fn judge(facts: &Facts, spools: &mut Spools, findings: &mut Findings) -> Result<Coverage, CheckError> {
    let mut coverage = Coverage::new(facts);
    let mut matches = Matches::default();
    for partition in 0..VBUCKET_PARTITIONS {
        let mut entries = spools.entries.take(partition)?;
        entries.sort_unstable_by_key(Log::sort_key);
        let logs = by_vbucket(&entries);
        let mut told = BTreeMap::new();
        for readers in 0..READER_PARTITIONS {
            let steps = spools.steps.take(partition * READER_PARTITIONS + readers)?;
            walk_all(steps, &logs, facts, &mut matches, &mut told, findings);
        }
        let mut acts = spools.acts.take(partition)?;
        acts.sort_unstable_by_key(|act| (act.vbucket, act.at, act.origin));
        for acts in acts.chunk_by(|one, other| one.vbucket == other.vbucket) {
            judge_acts(acts, &logs, facts, findings);
        }
        let mut steps = spools.group_steps.take(partition)?;
        steps.sort_unstable_by_key(|step| (step.vbucket, step.group, step.offset, step.at, step.origin));
        judge_groups(&steps, &logs, facts, &mut matches, &mut coverage.groups, findings);
        for (vbucket, log) in &logs {
            let told = told.remove(vbucket).unwrap_or_default();
            judge_log(log, &told, facts, &mut coverage, findings);
        }
        // `told` now holds only vbuckets without any known message. Check them too, because readers can have skipped
        // offsets there.
        for (vbucket, told) in &told {
            judge_log(&Log { vbucket: *vbucket, entries: &[] }, told, facts, &mut coverage, findings);
        }
    }
    Ok(coverage)
}

fn by_vbucket(entries: &[Entry]) -> BTreeMap<VBucketId, Log<'_>> {
    let vbuckets = entries.chunk_by(|one, other| one.vbucket == other.vbucket);
    let log = |entries: &'_ [Entry]| entries.first().map(|entry| entry.vbucket);
    vbuckets.filter_map(|entries| log(entries).map(|vbucket| (vbucket, Log { vbucket, entries }))).collect()
}

fn walk_all(
    mut steps: Vec<Step>,
    logs: &BTreeMap<VBucketId, Log<'_>>,
    facts: &Facts,
    matches: &mut Matches,
    told: &mut BTreeMap<VBucketId, Told>,
    findings: &mut Findings,
) {
    steps.sort_unstable_by_key(|step| (step.vbucket, step.reader, step.session, step.origin.line));
    for steps in steps.chunk_by(|one, other| (one.vbucket, one.reader) == (other.vbucket, other.reader)) {
        let Some(vbucket) = steps.first().map(|step| step.vbucket) else { continue };
        let log = logs.get(&vbucket).copied().unwrap_or(Log { vbucket, entries: &[] });
        walk::walk(steps, log, facts, matches, told.entry(vbucket).or_default(), findings);
    }
}

/// Judges the deliveries of consumer groups in each vbucket of `logs`. Other vbuckets need no check: every delivered
/// message has an entry in `logs`, so they had no deliveries.
fn judge_groups(
    steps: &[GroupStep],
    logs: &BTreeMap<VBucketId, Log<'_>>,
    facts: &Facts,
    matches: &mut Matches,
    figures: &mut GroupFigures,
    findings: &mut Findings,
) {
    for (vbucket, log) in logs {
        let first = steps.partition_point(|step| step.vbucket < *vbucket);
        let end = steps.partition_point(|step| step.vbucket <= *vbucket);
        groups::judge(log, steps.get(first..end).unwrap_or_default(), facts, matches, figures, findings);
    }
}

fn judge_acts(acts: &[Act], logs: &BTreeMap<VBucketId, Log<'_>>, facts: &Facts, findings: &mut Findings) {
    let Some(vbucket) = acts.first().map(|act| act.vbucket) else { return };
    let entries = logs.get(&vbucket).map_or(&[][..], |log| log.entries);
    committed::judge_isr(entries, acts, facts, findings);
    leaders::judge_acts(acts, facts, findings);
    agreed::judge_chains(acts, findings);
    monotonic::judge_acts(acts, findings);
}

fn judge_log(log: &Log<'_>, told: &Told, facts: &Facts, coverage: &mut Coverage, findings: &mut Findings) {
    order::judge_log(log, findings);
    offsets::judge_log(log, findings);
    // A consumer group stores its progress as messages in one vbucket. The test history does not contain these
    // messages, so their offsets look empty. Do not report empty offsets of that vbucket as holes or as skipped.
    let has_unknown = facts.run.expect.unrecorded_messages
        || facts.has_group_records(log.vbucket)
        || offsets::judge_holes(log, told, findings);
    signalled::judge_log(log, told, has_unknown, facts, findings);
    leaders::judge_log(log, facts, findings);
    agreed::judge_dumps(log, findings);
    available::judge_log(log, facts, coverage, findings);
    kept::judge_log(log, told, facts, coverage, findings);
    coverage.count_epochs(log);
}

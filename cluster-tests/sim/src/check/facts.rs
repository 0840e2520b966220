//! Facts about a whole test run, which the checker collects while it reads the recorded history.
//!
//! The facts are small, so they stay in memory. The records themselves can be too many for that. So the checker divides
//! them into *partitions*, and later loads one at a time. These partitions exist only in the checker.

use std::hash::{Hash as _, Hasher as _};

use broky_proto::id::{VBucketCount, VBucketId};
use rustc_hash::FxHasher;

use super::compact::{Act, Entry, GroupStep, Step, Trace};
use super::control::ControlLog;
use super::coverage::Coverage;
use super::error::{CheckError, Fault};
use super::finding::Origin;
use super::kind::Weight;
use super::lives::Lives;
use super::memberships::Groups;
use super::names::{ClusterNo, Names};
use super::nemesis::Nemesis;
use super::options::CheckOptions;
use super::report::{Judgement, Report, Verdict};
use super::sessions::{DoneFinal, Sessions};
use super::spool::{Scratch, Spool};
use crate::history::{Nanos, Run};

/// Number of subsets into which the checker divides the records of pushes and deliveries, to load one subset at a time.
/// The hash of the message's id selects the subset.
pub(crate) const MESSAGE_PARTITIONS: usize = 64;
/// Number of subsets into which the checker divides the vbuckets, to load the records of one subset at a time.
pub(crate) const VBUCKET_PARTITIONS: usize = 32;
/// Number of subsets into which the checker divides the readers, by reader number. To limit memory, it loads the
/// records of one subset at a time.
pub(crate) const READER_PARTITIONS: usize = 4;

#[derive(Debug)]
pub(crate) struct Facts {
    pub(crate) run: Run,
    pub(crate) vbuckets: VBucketCount,
    pub(crate) options: CheckOptions,
    /// Names of the sources of records, which are usually files.
    pub(crate) sources: Vec<String>,
    /// For each cluster: the time, file and line of the first record that names the cluster.
    pub(crate) clusters_since: Vec<(Nanos, Origin)>,
    pub(crate) keys: Names,
    pub(crate) sessions: Sessions,
    pub(crate) groups: Groups,
    pub(crate) finals: Vec<DoneFinal>,
    pub(crate) lives: Lives,
    pub(crate) control: ControlLog,
    pub(crate) nemesis: Nemesis,
    /// When the run ended: the time of the `end` record. Without an `end` record, the latest time of any record.
    pub(crate) end: Nanos,
    pub(crate) counts: Counts,
}

/// Counts of records, for the report.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    /// Number of all records.
    pub records: u64,
    /// Number of pushes that clients started.
    pub pushes: u64,
    /// Number of acknowledgements that clients got.
    pub acks: u64,
    /// Number of messages that readers got, summed over all readers, including repeats.
    pub deliveries: u64,
    /// Number of gap notices that readers got. A gap notice reports missing messages.
    pub gaps: u64,
    /// Number of files that end in an incomplete line.
    pub cut_files: u64,
    /// Number of records that nodes made about their own replicas.
    pub acts: u64,
    /// Number of log appends that nodes recorded.
    pub appends: u64,
    /// Number of log hashes that nodes recorded.
    pub chains: u64,
    /// Number of pushes for which the checker did not keep the key, because its table of keys was full. The checker
    /// cannot tell which readers should get these messages.
    pub unnamed_keys: u64,
}

impl Facts {
    fn since(&self, cluster: ClusterNo) -> Nanos {
        self.clusters_since.get(usize::from(cluster.0)).map_or(Nanos(u64::MAX), |(since, _)| *since)
    }

    /// Whether a newly founded cluster took the place of `cluster` during the run. That is the case if any other
    /// cluster id has its first record after the first record of `cluster`.
    pub(crate) fn is_replaced(&self, cluster: ClusterNo) -> bool {
        let since = self.since(cluster);
        self.clusters_since.iter().any(|(other, _)| *other > since)
    }

    /// Makes the error for a record that the checker cannot use.
    pub(crate) fn unusable(&self, origin: Origin, fault: Fault) -> CheckError {
        CheckError::unusable(&self.sources, origin, fault)
    }

    /// Makes the report on this run from the results for all invariants.
    pub(crate) fn report(&self, judgements: Vec<Judgement>, coverage: Coverage) -> Report {
        let weight = judgements.iter().flat_map(|it| it.found.keys()).map(|kind| kind.weight()).max();
        let verdict = match weight {
            None | Some(Weight::Warning) => Verdict::Passed,
            Some(Weight::Invalid) => Verdict::Invalid,
            Some(Weight::Violation) => Verdict::Violated,
        };
        let run = format!("run {}, scenario {}, seed {}", self.run.run, self.run.scenario, self.run.seed);
        let Coverage { interruptions, groups, .. } = coverage;
        Report { run, verdict, judgements, interruptions, groups, counts: self.counts }
    }

    /// Whether a consumer group stores its progress in this vbucket. The broker itself writes the progress as messages,
    /// so some offsets of such a vbucket belong to no client's push.
    pub(crate) fn has_group_records(&self, vbucket: VBucketId) -> bool {
        self.groups.all().any(|(_, group)| self.vbuckets.vbucket_of(group.records) == vbucket)
    }

    /// When all faults were over. If the history has no `heal` record, the start of the run.
    pub(crate) fn healed(&self) -> Nanos {
        self.nemesis.healed().unwrap_or_default()
    }
}

/// The history's records, reduced to the fields that the checker needs. They are partitioned, so that the checker can
/// load one partition at a time.
#[derive(Debug)]
pub(crate) struct Spools {
    pub(crate) traces: Spool<Trace>,
    pub(crate) steps: Spool<Step>,
    pub(crate) group_steps: Spool<GroupStep>,
    pub(crate) acts: Spool<Act>,
    pub(crate) entries: Spool<Entry>,
}

impl Spools {
    pub(crate) fn new(options: &CheckOptions) -> Self {
        let partitions = MESSAGE_PARTITIONS + VBUCKET_PARTITIONS * (READER_PARTITIONS + 3);
        let gathered = options.gathered_bytes_max / partitions;
        let scratch = Scratch::new(options.scratch.as_deref());
        Self {
            traces: Spool::new(&scratch, "traces", MESSAGE_PARTITIONS, gathered),
            steps: Spool::new(&scratch, "steps", VBUCKET_PARTITIONS * READER_PARTITIONS, gathered),
            group_steps: Spool::new(&scratch, "group-steps", VBUCKET_PARTITIONS, gathered),
            acts: Spool::new(&scratch, "acts", VBUCKET_PARTITIONS, gathered),
            entries: Spool::new(&scratch, "entries", VBUCKET_PARTITIONS, gathered),
        }
    }

    pub(crate) fn push_trace(&mut self, trace: &Trace) -> Result<(), CheckError> {
        let mut hasher = FxHasher::default();
        trace.message.hash(&mut hasher);
        // The partition comes from the upper half of the hash, because `FxHasher` mixes the lower half less well.
        self.traces.push(usize::try_from(hasher.finish() >> 32).unwrap_or_default(), trace)
    }

    pub(crate) fn push_step(&mut self, step: &Step) -> Result<(), CheckError> {
        let reader = usize::try_from(step.reader.0).unwrap_or_default() % READER_PARTITIONS;
        self.steps.push(of_vbucket(step.vbucket) * READER_PARTITIONS + reader, step)
    }

    pub(crate) fn push_group_step(&mut self, step: &GroupStep) -> Result<(), CheckError> {
        self.group_steps.push(of_vbucket(step.vbucket), step)
    }

    pub(crate) fn push_act(&mut self, act: &Act) -> Result<(), CheckError> {
        self.acts.push(of_vbucket(act.vbucket), act)
    }

    pub(crate) fn push_entry(&mut self, entry: &Entry) -> Result<(), CheckError> {
        self.entries.push(of_vbucket(entry.vbucket), entry)
    }
}

fn of_vbucket(vbucket: VBucketId) -> usize {
    usize::from(vbucket.0) % VBUCKET_PARTITIONS
}

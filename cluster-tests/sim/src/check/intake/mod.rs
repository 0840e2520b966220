//! The checker's first pass: it reads each record once, and routes the record to the checks that need it.
//!
//! Rare records, such as process starts, stay in memory ([`Facts`]). Frequent records go into [`Spools`], which
//! overflow to disk. The checker later loads them one portion at a time. Some rules need only one record, or two
//! successive records of a session. The first pass checks these rules itself.

mod clients;
mod groups;
mod nodes;

use broky_proto::id::{VBucketCount, VBucketId};

use super::control::ControlLog;
use super::error::{CheckError, Fault};
use super::facts::{Counts, Facts, Spools};
use super::finding::{Findings, Origin};
use super::lives::Lives;
use super::memberships::Groups;
use super::names::{ClusterNo, Names};
use super::nemesis::Nemesis;
use super::options::CheckOptions;
use super::sessions::Sessions;
use crate::history::{Event, Nanos, Record, Run};

/// The maximum number of distinct cluster ids in the records of one test run.
const CLUSTERS_MAX: usize = 1 << 15;

#[derive(Debug)]
pub(crate) struct Intake {
    pub(super) options: CheckOptions,
    pub(super) sources: Vec<String>,
    heads: Heads,
    clusters: Clusters,
    keys: Names,
    sessions: Sessions,
    groups: Groups,
    lives: Lives,
    control: ControlLog,
    nemesis: Nemesis,
    last: Nanos,
    /// The highest vbucket in any record, and the file and line of that record.
    vbucket_max: Option<(VBucketId, Origin)>,
    pub(super) counts: Counts,
    findings: Findings,
    spools: Spools,
}

/// The records that describe the run: the `run` record, and the header of each history file.
#[derive(Default, Debug)]
struct Heads {
    run: Option<Run>,
    /// The run name in each history file's header, and the header's location. All files must name the same run.
    names: Vec<(String, Origin)>,
}

/// The cluster ids that the records name.
#[derive(Default, Debug)]
struct Clusters {
    names: Names,
    /// For each cluster, by its number: the time and the location of the earliest record that names the cluster.
    since: Vec<(Nanos, Origin)>,
}

/// The reason why the checker rejected a record.
enum Refusal {
    Fault(Fault),
    Check(CheckError),
}

impl From<Fault> for Refusal {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl From<CheckError> for Refusal {
    fn from(error: CheckError) -> Self {
        Self::Check(error)
    }
}

impl Intake {
    pub(crate) fn new(options: CheckOptions) -> Self {
        Self {
            sources: Vec::new(),
            heads: Heads::default(),
            clusters: Clusters::default(),
            keys: Names::default(),
            sessions: Sessions::default(),
            groups: Groups::default(),
            lives: Lives::default(),
            control: ControlLog::default(),
            nemesis: Nemesis::default(),
            last: Nanos::default(),
            vbucket_max: None,
            counts: Counts::default(),
            findings: Findings::new(options.findings_max),
            spools: Spools::new(&options),
            options,
        }
    }

    /// Reads one record, and stores its facts for the checks.
    pub(crate) fn add(&mut self, origin: Origin, record: &Record<'_>) -> Result<(), CheckError> {
        self.counts.records += 1;
        self.last = self.last.max(record.t_ns);
        self.take(origin, record.t_ns, &record.event).map_err(|refusal| match refusal {
            Refusal::Fault(fault) => CheckError::unusable(&self.sources, origin, fault),
            Refusal::Check(error) => error,
        })
    }

    /// Ends the first pass over the records, and returns its results.
    pub(crate) fn finish(mut self) -> Result<(Facts, Spools, Findings), CheckError> {
        let run = self.heads.run.ok_or(CheckError::NoRun)?;
        let foreign = self.heads.names.iter().find(|(head, _)| *head != run.run);
        if let Some((theirs, origin)) = foreign {
            let fault = Fault::ForeignRun { ours: run.run, theirs: theirs.clone() };
            return Err(CheckError::unusable(&self.sources, *origin, fault));
        }
        let Some(vbuckets) = VBucketCount::new(run.vbuckets) else {
            let origin = self.heads.names.first().map(|(_, origin)| *origin).unwrap_or(Origin { source: 0, line: 1 });
            return Err(CheckError::unusable(&self.sources, origin, Fault::VBuckets(run.vbuckets)));
        };
        if let Some((vbucket, origin)) = self.vbucket_max.filter(|(vbucket, _)| vbucket.0 >= vbuckets.get()) {
            let fault = Fault::NoSuchVBucket { vbucket: vbucket.0, vbuckets: vbuckets.get() };
            return Err(CheckError::unusable(&self.sources, origin, fault));
        }
        self.control.settle();
        let facts = Facts {
            run,
            vbuckets,
            options: self.options,
            sources: self.sources,
            clusters_since: self.clusters.since,
            keys: self.keys,
            finals: self.sessions.finals(),
            sessions: self.sessions,
            groups: self.groups,
            lives: self.lives,
            control: self.control,
            end: self.nemesis.ended().unwrap_or(self.last),
            nemesis: self.nemesis,
            counts: self.counts,
        };
        Ok((facts, self.spools, self.findings))
    }

    fn take(&mut self, origin: Origin, at: Nanos, event: &Event<'_>) -> Result<(), Refusal> {
        match event {
            Event::Run(run) => self.heads.take_run(origin, run)?,
            Event::File(head) => self.heads.names.push((head.run.clone(), origin)),
            Event::PushInvoke(invoke) => self.take_invoke(origin, at, invoke)?,
            Event::PushOk(ok) => self.take_ok(origin, at, ok)?,
            Event::PushFail(fail) => self.take_fail(origin, at, fail)?,
            Event::PushUnknown(unknown) => self.take_unknown(origin, at, unknown)?,
            Event::Subscribe(subscribe) => self.take_subscribe(origin, at, subscribe)?,
            Event::Confirmed(confirmed) => self.take_confirmed(origin, at, confirmed)?,
            Event::Deliver(deliver) => self.take_deliver(origin, at, deliver)?,
            Event::Advance(advance) => self.take_advance(origin, at, advance)?,
            Event::Gap(gap) => self.take_gap(origin, at, gap)?,
            Event::Heartbeat(heartbeat) => self.take_heartbeat(origin, at, heartbeat)?,
            Event::Close(close) => self.take_close(origin, at, close)?,
            Event::GroupJoin(join) => self.take_group_join(origin, at, join)?,
            Event::GroupDeliver(deliver) => self.take_group_deliver(origin, at, deliver)?,
            Event::GroupSettle(settle) => self.take_group_settle(origin, at, settle)?,
            Event::GroupGap(gap) => self.take_group_gap(origin, at, gap)?,
            Event::GroupSeek(seek) => self.groups.seek(at, seek),
            Event::GroupLeave(leave) => self.take_group_leave(origin, at, leave)?,
            Event::IncarnationStart(start) => self.take_incarnation(origin, at, start)?,
            Event::Meta(meta) => self.take_meta(origin, at, meta)?,
            Event::Append(append) => self.take_append(origin, at, append)?,
            Event::HwAdvance(advance) => self.take_hw(origin, at, advance)?,
            Event::Truncate(truncate) => self.take_truncate(origin, at, truncate)?,
            Event::AckSent(ack) => self.take_ack(origin, at, ack)?,
            Event::RoleChange(change) => self.take_role(origin, at, change)?,
            Event::ChainHash(chain) => self.take_chain(origin, at, chain)?,
            Event::Spawn(spawn) => self.take_spawn(at, spawn),
            Event::Exit(exit) => self.take_exit(at, exit),
            Event::Stop(stop) => self.take_stop(at, stop),
            Event::Continue(it) => self.take_continue(at, it),
            Event::Fault(fault) => self.take_fault(at, fault),
            Event::Heal(_) => self.take_heal(at),
            Event::End(_) => self.take_end(at),
        }
        Ok(())
    }

    /// Tracks the highest vbucket number in any record, and returns `vbucket` unchanged. [`Self::finish`] checks that
    /// this vbucket exists. The check must wait, because the `run` record with the number of vbuckets may be read
    /// later.
    fn vbucket(&mut self, vbucket: VBucketId, origin: Origin) -> VBucketId {
        if self.vbucket_max.is_none_or(|(highest, _)| highest < vbucket) {
            self.vbucket_max = Some((vbucket, origin));
        }
        vbucket
    }
}

impl Heads {
    fn take_run(&mut self, origin: Origin, run: &Run) -> Result<(), Refusal> {
        if self.run.is_some() {
            return Err(Fault::SecondRun.into());
        }
        self.run = Some(run.clone());
        // The `run` record must be first in `names`. If its vbucket count is invalid, `Intake::finish` takes the file
        // and line for the error from `names[0]`.
        self.names.insert(0, (run.run.clone(), origin));
        Ok(())
    }
}

impl Clusters {
    /// Returns the number of the cluster `name`, and tracks the earliest record that names this cluster.
    fn number(&mut self, name: &str, at: Nanos, origin: Origin) -> Result<ClusterNo, Refusal> {
        let number = self.names.number(name, CLUSTERS_MAX).and_then(|number| u16::try_from(number).ok());
        let number = number.ok_or(Fault::TooManyNames(CLUSTERS_MAX))?;
        match self.since.get_mut(usize::from(number)) {
            Some(since) => *since = (at, origin).min(*since),
            None => self.since.push((at, origin)),
        }
        Ok(ClusterNo(number))
    }

    fn name(&self, cluster: ClusterNo) -> &str {
        self.names.name(u32::from(cluster.0))
    }
}

/// Rejects a range that ends before it begins.
fn check_range(from: u64, to: u64) -> Result<(), Refusal> {
    if from > to { Err(Fault::Range { from, to }.into()) } else { Ok(()) }
}

//! The rules that hold in every run, and the facts by which they are judged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broky_control::End;
use broky_proto::id::{Incarnation, MapVersion, Offset, VBucketId};
use broky_ring::generation::GenerationId;
use broky_ring::map::ClusterMap;
use broky_ring::state::UsedNumbers;

use crate::forks::Forks;
use crate::world::{Deployment, World};

/// A promise of the control plane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A lineage never continues without one of its confirmed writes. So readers get a notice of each loss.
    ReportsLoss,
    /// No offset, map version or incarnation is used twice. After a split, the kept side continues above the other sides.
    UniqueNumbers,
    /// Only one cluster, in one generation, serves a deployment, and its offsets grow. A broken assumption excuses one founding.
    OneCluster,
    /// No process joins the cluster of another deployment.
    OwnCluster,
    /// No process panics, and none ends without an act of the operator.
    KeepsRunning,
    /// No running process drops the last copy of a confirmed write.
    KeepsLastCopy,
    /// A start loads a saved copy that has the last copy of a confirmed write, whatever the file's age.
    LoadsLastCopy,
    /// No time to live ends early, unless most wall clocks are wrong. The cluster clock counts a stop of all nodes.
    KeepsTime,
    /// The feature level only rises, and each registered process has it.
    KeepsLevel,
    /// A node sends its clients away soon after a cut has left it unable to serve. No other node does.
    MovesClients,
    /// While most nodes reach each other, each vbucket with enough copies among them commits again, and none of them is fenced.
    CommitsAgain,
    /// The cluster comes back when the operator follows the status.
    Returns,
}

/// A broken rule.
#[derive(Debug)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    text: String,
    time: Duration,
}

type Cluster = [u8; 16];

pub(crate) type Outcome = Result<(), Violation>;

/// A confirmed write: its index in [`Ledger::times`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Write(usize);

#[derive(Default)]
pub(crate) struct Ledger {
    /// The forks that the design allows. Such a fork must be reported, and must keep the data.
    pub(crate) forks: Forks,
    /// Set when a node with a wrong wall clock may have begun the cluster clock alone.
    pub(crate) has_lone_clock: bool,
    /// Set when a cut or a pause has hidden a running cluster clock from a process that has begun a different one.
    pub(crate) has_two_clocks: bool,
    pub(crate) refoundings: u64,
    /// The generations that the operator has backed up and given up.
    pub(crate) abandoned: Vec<String>,
    /// The numbers that their clients have seen.
    pub(crate) abandoned_numbers: UsedNumbers,
    /// The seats whose processes have ended with the advice to take another name, since the operator's latest look.
    pub(crate) refused_namesakes: BTreeSet<usize>,
    /// The seat that the operator has last started with `--join` to another cluster.
    pub(crate) introduced: Option<usize>,
    /// The time of each write.
    times: Vec<Duration>,
    /// The latest write of each lineage, by its first offset. The generation is that of the write's leader.
    lineages: BTreeMap<(Cluster, VBucketId, Offset), (Write, Offset, GenerationId)>,
    /// The time of each vbucket's latest write.
    written: BTreeMap<(Cluster, VBucketId), Duration>,
    maps: BTreeMap<(Cluster, MapVersion), Arc<ClusterMap>>,
    /// The seat and the start of each registered process, and the time of its registration.
    members: BTreeMap<(Cluster, Incarnation), (usize, Duration, Duration)>,
    owners: BTreeMap<Cluster, Deployment>,
}

impl Violation {
    pub(crate) fn new(rule: Rule, text: impl Into<String>) -> Self {
        Self { rule, text: text.into(), time: Duration::ZERO }
    }

    pub(crate) fn at(self, time: Duration) -> Self {
        Self { time, ..self }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:.3} s: {}", self.rule, self.time.as_secs_f64(), self.text)
    }
}

pub(crate) fn require(holds: bool, rule: Rule, text: impl FnOnce() -> String) -> Outcome {
    if holds { Ok(()) } else { Err(Violation::new(rule, text())) }
}

impl World {
    /// Judges the ends and the new maps of all processes.
    pub(crate) fn check_processes(&mut self) -> Outcome {
        for at in 0..self.seats.len() {
            let Some(process) = self.process(at).filter(|process| !process.is_paused()) else { continue };
            let map = process.map();
            if let Some(end) = process.end() {
                self.check_end(at, &end)?;
            } else if process.has_started() {
                let before = process.copies.map.clone();
                if before.is_none() {
                    self.note_first_reading(at);
                    self.load_saved(at, &map)?;
                }
                if !before.is_some_and(|it| Arc::ptr_eq(&it, &map)) {
                    self.check_map(at, map)?;
                }
                self.check_clock(at)?;
            } else if process.me().is_some() {
                self.note_clockless(at);
                let seat = &mut self.seats[at];
                let stop = seat.saved.as_ref().and_then(|saved| saved.stop_of(map.cluster()));
                seat.process.as_mut().unwrap().align_if_due(stop);
            }
        }
        Ok(())
    }

    fn check_map(&mut self, at: usize, map: Arc<ClusterMap>) -> Outcome {
        let now = self.now();
        let deployment = self.seats[at].deployment;
        let level = self.seats[at].config.level;
        let process = self.seats[at].process.as_mut().unwrap();
        let label = process.label.clone();
        let cluster = map.cluster().0;
        let version = map.version();
        let owner = *self.ledger.owners.entry(cluster).or_insert(deployment);
        require(owner == deployment, Rule::OwnCluster, || format!("{label} of {deployment:?} is in {owner:?}"))?;
        let me = process.me().unwrap();
        let holder = self.ledger.members.entry((cluster, me.incarnation)).or_insert((at, process.started, now));
        require((holder.0, holder.1) == (at, process.started), Rule::UniqueNumbers, || {
            format!("{label} is a second {me}")
        })?;
        let before = process.copies.map.replace(map.clone());
        let former = before.as_ref().map(|before| before.ancestry().id());
        let is_refounded = former.is_some_and(|former| former != map.ancestry().id());
        let has_level = map.level() <= level && before.as_ref().is_none_or(|before| before.level() <= map.level());
        require(has_level || !map.is_current(me), Rule::KeepsLevel, || {
            format!("{label} has a map of level {}", map.level())
        })?;
        let previous = before.map_or(version, |before| before.version());
        require(previous <= version, Rule::UniqueNumbers, || format!("the map of {label} goes back to {version}"))?;
        let known = self.ledger.maps.entry((cluster, version)).or_insert_with(|| map.clone());
        require(**known == *map, Rule::UniqueNumbers, || format!("{label} has another map of version {version}"))?;
        let has_no_place = |id: &VBucketId, _: &mut _| !map.vbucket(*id).unwrap().has_copy_at(me.node);
        let dropped: Vec<_> = process.copies.logs.extract_if(.., has_no_place).collect();
        // Within a generation, a copy ends only after a move, or when an operator has given it up.
        // A node that has left in the former generation has had such a move.
        let shows_move = |it: &Arc<ClusterMap>| it.has_left(me) && Some(it.ancestry().id()) == former;
        for (_, log) in dropped.iter().filter(|_| is_refounded && !self.ledger.maps.values().any(shows_move)) {
            self.check_dropped(at, &log.writes, "has no place in the new generation")?;
        }
        Ok(())
    }

    /// Judges and removes a process that has decided to end.
    fn check_end(&mut self, at: usize, end: &End) -> Outcome {
        let seat = &self.seats[at];
        let process = self.process(at).unwrap();
        let is_namesake = |other: usize| {
            let other_seat = &self.seats[other];
            other != at && other_seat.deployment == seat.deployment && other_seat.config.name == seat.config.name
        };
        if self.is_due_to_restart(at, end) {
            let used = process.copies.map.as_deref().filter(|_| *end == End::Abandoned).map(UsedNumbers::of);
            self.say(&format!("{} ends: {end}", process.label.clone()));
            if let Some(used) = used {
                self.ledger.abandoned_numbers = self.ledger.abandoned_numbers.union(used);
            }
            if matches!(end, End::Refused(reason) if reason.contains("another --name")) {
                self.ledger.refused_namesakes.insert(at);
            }
            self.seats[at].config.level = self.seats.iter().map(|seat| seat.config.level).max().unwrap();
            self.kill(at);
            return self.start(at);
        }
        if matches!(end, End::OtherCluster { .. }) && self.ledger.introduced == Some(at) {
            self.ledger.introduced = None;
            self.reach("the operator gives an introduced node a new folder, as its last words ask");
            self.wipe(at);
            return self.start(at);
        }
        let is_justified = matches!(end, End::Replaced { .. }) && self.has_namesake(at);
        require(is_justified, Rule::KeepsRunning, || format!("{} ends: {end}", process.label))?;
        // The operator has given up the copies by starting the namesake, but not the writes that were confirmed since.
        let members = self.ledger.members.values();
        let successors = members.filter(|(other, started, _)| is_namesake(*other) && *started > process.started);
        // The ledger may lack the process that has just replaced this one, and have only an earlier one of its seat.
        let cluster = process.map().cluster().0;
        let is_recorded = matches!(end, End::Replaced { by, .. } if self.ledger.members.contains_key(&(cluster, *by)));
        let since = successors.map(|(.., registered)| *registered).max().filter(|_| is_recorded).unwrap_or(self.now());
        let writes = process.copies.logs.values().flat_map(|log| &log.writes);
        let later: Vec<Write> = writes.filter(|write| self.ledger.times[write.0] > since + LAG_MAX).copied().collect();
        self.kill(at);
        self.seats[at].is_retired = true;
        self.reach("a namesake ends a process");
        self.check_dropped(at, &later, "ends")
    }

    /// Whether the operator has given up the process's generation, or has started a release that is too old.
    /// A refused namesake also starts again, until the other process has ended, or the operator has renamed it.
    fn is_due_to_restart(&self, at: usize, end: &End) -> bool {
        let level = self.seats[at].config.level;
        match end {
            End::Abandoned => self.ledger.abandoned.contains(&self.process(at).unwrap().status().generation),
            // A founder has its level before it has registered.
            End::Refused(reason) => {
                reason.contains("another --name") && self.has_namesake(at)
                    || self.ledger.maps.values().any(|map| map.level() > level)
                    || self.processes().any(|process| process.map().level() > level)
            }
            End::Replaced { .. }
            | End::Forgotten { .. }
            | End::Lost { .. }
            | End::Storage(_)
            | End::Retired { .. }
            | End::OtherCluster { .. }
            | End::OlderNode { .. } => false,
        }
    }

    /// Checks that running processes still have the writes that the process at `at` has dropped.
    pub(crate) fn check_dropped(&self, at: usize, writes: &[Write], cause: &str) -> Outcome {
        let lost = self.count_lost(writes);
        let name = &self.seats[at].config.name;
        require(lost == 0, Rule::KeepsLastCopy, || format!("{name} had the last copy of {lost} writes, and {cause}"))
    }

    /// The number of these writes that no running process has.
    pub(crate) fn count_lost(&self, writes: &[Write]) -> usize {
        let logs = || self.processes().flat_map(|it| it.copies.logs.values());
        writes.iter().filter(|write| !logs().any(|log| log.writes.contains(write))).count()
    }

    /// Whether an operator has replaced each member of the vbucket's ISR in `map`, within that generation.
    ///
    /// The design assumes that these processes have ended. No follower is left that could fence their leader, so its further
    /// writes count as a part of the loss that the new lineage reports.
    pub(crate) fn is_given_up(&self, map: &ClusterMap, id: VBucketId) -> bool {
        let cluster = map.cluster().0;
        let vbucket = map.vbucket(id).unwrap();
        let mut later = self.ledger.maps.range((cluster, map.version())..=(cluster, MapVersion(u64::MAX)));
        later.any(|(_, later)| {
            later.ancestry().id() == map.ancestry().id()
                && later.vbucket(id).unwrap().lineage > vbucket.lineage
                && vbucket
                    .isr
                    .iter()
                    .all(|it| later.node(it.node).is_some_and(|node| node.incarnation > it.incarnation))
        })
    }

    /// Judges and records a write at the end of `offsets`, which are those of its lineage. `log` has the earlier writes.
    pub(crate) fn confirm(
        &mut self,
        at: usize,
        map: &ClusterMap,
        id: VBucketId,
        offsets: Range<Offset>,
        log: &[Write],
    ) -> Result<Write, Violation> {
        let cluster = map.cluster().0;
        let label = &self.process(at).unwrap().label;
        let lineages = || self.ledger.lineages.range((cluster, id, Offset::ZERO)..=(cluster, id, Offset(u64::MAX)));
        if let Some((latest, ..)) = self.ledger.lineages.get(&(cluster, id, offsets.start)) {
            let text = || format!("{label} continues the lineage of vbucket {id} without its latest write");
            require(log.last() == Some(latest), Rule::ReportsLoss, text)?;
        }
        let is_used = lineages().any(|((.., base), (_, last, _))| (*base..=*last).contains(&offsets.end));
        require(!is_used, Rule::UniqueNumbers, || format!("{label} uses offset {} again", offsets.end))?;
        let generation = map.ancestry().id();
        let may_fork = |other: GenerationId| self.ledger.forks.allows(&generation.into(), &other.into());
        let is_highest = lineages().all(|(_, (_, last, other))| *last < offsets.end || may_fork(*other));
        require(is_highest, Rule::OneCluster, || format!("{label} confirms a write below an earlier one"))?;
        let others = self.seats.iter().filter(|seat| seat.deployment == self.seats[at].deployment);
        let mut maps = others.filter_map(|seat| seat.process.as_ref()?.copies.map.as_ref());
        let is_only = maps.all(|other| other.cluster().0 == cluster || may_fork(other.ancestry().id()));
        require(is_only, Rule::OneCluster, || format!("{label} confirms a write in a second cluster"))?;
        let write = Write(self.ledger.times.len());
        let now = self.now();
        self.ledger.times.push(now);
        self.ledger.written.insert((cluster, id), now);
        self.ledger.lineages.insert((cluster, id, offsets.start), (write, offsets.end, generation));
        Ok(write)
    }

    /// Whether each node of production has one ready process, all with the same map, and all vbuckets confirm writes.
    pub(crate) fn is_whole(&self) -> bool {
        let seats = self.production();
        let Some(map) = seats.iter().find_map(|at| self.process(*at)).map(crate::process::Process::map) else {
            return false;
        };
        let is_ready = |at: &usize| {
            self.process(*at).is_some_and(|process| {
                let theirs = process.map();
                (theirs.cluster(), theirs.version()) == (map.cluster(), map.version())
                    && process.has_started()
                    && !process.is_paused()
                    && process.inside(|control| control.hears_leader() && control.not_ready().is_none())
                    && process.status().split.is_empty()
            })
        };
        map.vbucket_count().is_some()
            && map.vbuckets().all(|(id, _)| self.is_written(&map, id))
            && seats.iter().all(is_ready)
    }

    /// Whether the vbucket has confirmed a write in the latest tick.
    pub(crate) fn is_written(&self, map: &ClusterMap, id: VBucketId) -> bool {
        self.ledger.written.get(&(map.cluster().0, id)) == Some(&self.now())
    }
}

/// A replaced process can confirm writes with its former followers until one of them has the new map.
const LAG_MAX: Duration = Duration::from_secs(2);

//! A running chaos test: the cluster, its clients, and the operations that a scenario may use.
//!
//! The methods that inject faults are in [`super::nemesis`], [`super::network`] and [`super::disk`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use broky_proto::id::{Member, VBucketId};
use broky_ring::map::ClusterMap;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::audits::registered;
use super::crowd::Crowd;
use super::nemesis::Log;
use super::setup::Setup;
use super::tolerance::Tolerance;
use super::verdict::Verdict;
use crate::error::HarnessError;
use crate::history::{End, Event, Heal, Nanos};
use crate::journal::{Folder, now};
use crate::launch::supervisor::{Lifetime, Supervisor};
use crate::observer::{admin, describe_except, is_full, is_settled, newest_map, pull_map, raft_leader, until_map};
use crate::proxy::Proxy;

/// Time limit for a new cluster to form.
const FOUNDED_LIMIT: Duration = Duration::from_secs(60);
/// Replies that a node sent before it was killed reach the clients within this time. So a later acknowledgement must
/// come from another node.
const LAST_WORDS: Duration = Duration::from_millis(20);
/// How long the harness waits, after the last fault, until every vbucket has a leader and all its replicas are in sync.
/// A scenario can set a longer limit, but not a shorter one.
const REST_LIMIT: Duration = Duration::from_secs(120);

/// A running cluster with its clients. Scenarios call the methods of this type to inject faults.
#[derive(Debug)]
pub struct Arena {
    /// The options of this run.
    pub setup: Setup,
    /// Starts, pauses and stops the node processes.
    pub cluster: Supervisor,
    /// The scenario's own rules and their results. The history checker applies its rules separately, after the run.
    pub verdict: Verdict,
    pub(super) crowd: Crowd,
    pub(super) log: Log,
    pub(super) random: SmallRng,
    /// The current network faults. Each entry has the kind of the fault, and the affected link or node.
    pub(super) lasting: BTreeSet<(&'static str, String)>,
    /// Indices of the nodes that the scenario removed from the cluster. The harness does not restart these nodes when
    /// it ends all faults.
    pub(super) retired: BTreeSet<usize>,
    /// The end of the fault phase.
    until: Instant,
}

/// Counts of pushed and of acknowledged messages.
#[derive(Clone, Copy, Default, Debug)]
pub struct Pushes {
    /// Messages that producers pushed.
    pub tried: usize,
    /// Messages that the broker acknowledged.
    pub acked: usize,
}

/// The data of a finished run. [`super::Outcome`] uses this data to decide whether the run passed.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) setup: Setup,
    pub(super) verdict: Verdict,
    pub(super) folder: Folder,
    pub(super) lifetimes: Vec<Lifetime>,
    /// When the run ended. The history omits later records of the nodes, because those only show the harness killing
    /// the nodes one by one.
    pub(super) ended: Nanos,
    pub(super) faults: u64,
}

impl Arena {
    /// Starts the cluster, connects all clients, and lets the producers push for the time [`Setup::warm`].
    pub(super) async fn open(setup: Setup) -> Result<Self, HarnessError> {
        let directory = setup.conditions.directory.join(setup.scenario);
        let _ = std::fs::remove_dir_all(&directory);
        let (folder, supervisor) = Folder::create(&directory.join("history"), setup.head())?;
        let mut cluster = Supervisor::start(setup.cluster_options())?;
        let log = Log::new(supervisor);
        cluster.nodes().iter().for_each(|node| log.spawned(node));
        let nodes = setup.cluster.nodes;
        let has_all = |map: &ClusterMap| map.nodes().count() == nodes && is_settled(map);
        let map = until_map(&mut cluster, "the cluster is founded and at rest", FOUNDED_LIMIT, has_all).await?;
        let crowd = Crowd::gather(&setup, &cluster, folder, map.cluster().to_string()).await?;
        let verdict = Verdict::new(setup.scenario, setup.conditions.is_timed);
        let random = SmallRng::seed_from_u64(setup.conditions.seed);
        crowd.workload.go();
        tokio::time::sleep(setup.warm).await;
        let until = Instant::now() + setup.conditions.faults_for;
        let (lasting, retired) = (BTreeSet::new(), BTreeSet::new());
        Ok(Self { setup, cluster, verdict, crowd, log, random, lasting, retired, until })
    }

    /// Whether the fault phase still lasts, so that the scenario may inject another fault.
    ///
    /// # Errors
    /// When a node's process has ended by itself.
    pub fn goes_on(&mut self) -> Result<bool, HarnessError> {
        self.cluster.check()?;
        Ok(Instant::now() < self.until)
    }

    /// Fails the run if a duration exceeds `limit`, or if `durations` is empty. `what` names the durations in the
    /// report. With `--untimed`, the harness only reports the durations.
    pub fn within(&mut self, what: &str, durations: &[Duration], limit: Duration) {
        self.verdict.bound(what, durations, 100, limit);
        self.verdict.spread(what, durations);
    }

    /// Waits for `time`. The producers continue to push.
    pub async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Waits for a random time between `from` and `to`.
    pub async fn pass_some(&mut self, from: Duration, to: Duration) {
        let time = self.random.random_range(from..=to);
        self.pass(time).await;
    }

    /// The index of a random running node.
    pub fn any(&mut self) -> usize {
        let running: Vec<usize> = self.cluster.running().map(|(at, _)| at).collect();
        let at = self.random.random_range(0..running.len().max(1));
        running.get(at).copied().unwrap_or_default()
    }

    /// The indices of the nodes that formed the cluster, without the index `at`. Nodes that joined later are not
    /// included.
    pub fn others(&self, at: usize) -> Vec<usize> {
        (0..self.setup.cluster.nodes).filter(|other| *other != at).collect()
    }

    /// A random number below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.random.random_range(0..end.max(1))
    }

    /// Requests the cluster map from all running nodes, and returns the newest one.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn map(&self) -> Result<ClusterMap, HarnessError> {
        newest_map(&self.cluster).await
    }

    /// Finds the newest cluster map, and waits until every running node has this map or a newer one. Returns the
    /// duration of the wait.
    ///
    /// # Errors
    /// When the wait takes longer than `limit`, or when a node does not answer.
    pub async fn until_all_know_the_map(&self, limit: Duration) -> Result<Duration, HarnessError> {
        let (since, newest) = (Instant::now(), self.map().await?.version());
        for (_, node) in self.cluster.running() {
            while pull_map(node.spec.peer).await?.version() < newest {
                if since.elapsed() > limit {
                    let seen = format!("{} does not know {newest}", node.name);
                    return Err(HarnessError::Late { what: "every node knows the map".to_owned(), limit, seen });
                }
                self.pass(Duration::from_millis(20)).await;
            }
        }
        Ok(since.elapsed())
    }

    /// The index of the running node that leads the most vbuckets.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn busiest(&self) -> Result<usize, HarnessError> {
        let map = self.map().await?;
        let leads = |name: &str| {
            let id = map.nodes().find(|(_, node)| node.name == name).map(|(id, _)| id);
            map.vbuckets().filter(|(_, vb)| vb.leader.is_some_and(|leader| Some(leader.node) == id)).count()
        };
        let most = self.cluster.running().max_by_key(|(_, node)| leads(&node.name));
        Ok(most.map(|(at, _)| at).unwrap_or_default())
    }

    /// For each vbucket, the indexes of the running nodes that should hold it. The preferred leader is the first.
    pub async fn replica_sets(&self) -> Result<Vec<Vec<usize>>, HarnessError> {
        let map = self.map().await?;
        let index_of =
            |id| Some(self.cluster.running().find(|(_, it)| map.node(id).is_some_and(|node| node.name == it.name))?.0);
        Ok(map.vbuckets().map(|(_, vbucket)| vbucket.target.0.iter().copied().filter_map(index_of).collect()).collect())
    }

    /// The index of the node that leads the raft group. If no node knows the raft leader, returns the index of a random
    /// running node.
    pub async fn raft_leader(&mut self) -> usize {
        let name = raft_leader(&self.cluster).await;
        let known = self.cluster.running().find(|(_, node)| Some(&node.name) == name.as_ref()).map(|(at, _)| at);
        known.unwrap_or_else(|| self.any())
    }

    /// Waits until every vbucket has a leader and all its copies are in sync. Also waits until the cluster lists all
    /// running nodes as alive. Returns the duration of the wait.
    ///
    /// # Errors
    /// When the wait takes longer than `limit`.
    pub async fn until_full(&mut self, limit: Duration) -> Result<Duration, HarnessError> {
        let (since, audits) = (Instant::now(), self.audits()?);
        let is_there = |map: &ClusterMap| has_all(map, &audits) && is_full(map);
        let map = until_map(&mut self.cluster, "every copy is in sync", limit, is_there).await?;
        self.crowd.workload.set_cluster(Some(map.cluster().to_string()));
        Ok(since.elapsed())
    }

    /// Waits until every vbucket has its copies and its leader on the nodes that the placement algorithm chose. Also
    /// waits until the cluster consists of exactly the running nodes. Returns the duration of the wait.
    ///
    /// # Errors
    /// When the wait takes longer than `limit`.
    pub async fn until_settled(&mut self, limit: Duration) -> Result<Duration, HarnessError> {
        let (since, audits) = (Instant::now(), self.audits()?);
        // Also wait until every node holds replicas. Right after a node joins, the cluster has not planned any moves to
        // it yet, so `is_settled` alone would succeed too early.
        let have_copies = |map: &ClusterMap| map.nodes().all(|(id, _)| map.copies_at(id) > 0);
        let is_there = |map: &ClusterMap| {
            map.nodes().count() == audits.len() && has_all(map, &audits) && have_copies(map) && is_settled(map)
        };
        until_map(&mut self.cluster, "every vbucket is where it belongs", limit, is_there).await?;
        Ok(since.elapsed())
    }

    /// Waits until the cluster reports that the node `at` may stop.
    ///
    /// # Errors
    /// When the wait takes longer than `limit`.
    pub async fn until_may_stop(&mut self, at: usize, limit: Duration) -> Result<(), HarnessError> {
        let name = self.cluster.node(at)?.name.clone();
        let deadline = Instant::now() + limit;
        loop {
            let asked = self.cluster.running().find(|(other, _)| *other != at).map(|(_, node)| node.spec.admin);
            let asked = asked.unwrap_or(self.cluster.node(at)?.spec.admin);
            let Err(refusal) = admin(asked, "GET", &format!("/nodes/{name}/can-stop")).await else { return Ok(()) };
            // The node leaves for good, so it needs no way back. The answer names this obstacle last.
            if refusal.to_string().contains("must not stop: it would not return") {
                return Ok(());
            }
            self.cluster.check()?;
            if Instant::now() > deadline {
                return Err(HarnessError::Late { what: format!("{name} may stop"), limit, seen: refusal.to_string() });
            }
            self.pass(Duration::from_millis(50)).await;
        }
    }

    /// Starts a task that checks continuously whether the cluster would survive the death of any single node. The node
    /// `at` supplies the cluster map.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn watch_tolerance(&self, at: usize) -> Result<Tolerance, HarnessError> {
        let node = self.cluster.node(at)?;
        Ok(Tolerance::watch(node.spec.peer, node.spec.admin))
    }

    /// Evaluates the checks that [`Arena::watch_tolerance`] started. Fails the run if the cluster was ever unable to
    /// survive the death of one node, or if no check ran.
    pub fn judge_tolerance(&mut self, tolerance: &Tolerance) {
        let (looks, faults) = tolerance.seen();
        self.verdict.rule("looked at whether one more node could be lost", looks, looks > 0);
        self.verdict.never("moment at which no further node could be lost", &faults);
    }

    /// Paths of the running nodes' audit files. In its audit file, a process records its node id, its incarnation, and
    /// the decisions of the control plane.
    fn audits(&self) -> Result<Vec<PathBuf>, HarnessError> {
        self.cluster.running().map(|(at, _)| self.cluster.audit(at)).collect()
    }

    /// Waits until every vbucket has acknowledged a new push. Ignores pushes from before this call. Returns the
    /// duration of the wait.
    ///
    /// # Errors
    /// When the wait takes longer than `limit`.
    pub async fn until_served(&self, limit: Duration) -> Result<Duration, HarnessError> {
        let since = Instant::now();
        loop {
            let served = self.crowd.workload.acked(Some(since));
            if served.len() == self.setup.cluster.vbuckets as usize {
                return Ok(since.elapsed());
            }
            if since.elapsed() > limit {
                let what = "every vbucket takes pushes".to_owned();
                let map = self.map().await?;
                let seen = describe_except(&map, |vbucket| served.contains_key(&vbucket));
                let seen = format!("{} do; {seen}", served.len());
                return Err(HarnessError::Late { what, limit, seen });
            }
            self.pass(Duration::from_millis(50)).await;
        }
    }

    /// Counts the messages that were pushed after `since`, and the messages that were acknowledged after `since`. An
    /// acknowledged message can have been pushed before `since`.
    pub fn pushes_since(&self, since: Instant) -> Pushes {
        let mut pushes = Pushes::default();
        self.crowd.workload.for_each(|attempt| {
            pushes.tried += usize::from(attempt.pushed >= since);
            pushes.acked += usize::from(attempt.acked >= Some(since));
        });
        pushes
    }

    /// Returns the time from the push to the acknowledgement, for each acknowledged message that was pushed after
    /// `since`.
    pub fn latencies(&self, since: Instant) -> Vec<Duration> {
        let mut latencies = Vec::new();
        self.crowd.workload.for_each(|attempt| {
            if attempt.pushed >= since {
                latencies.extend(attempt.acked.map(|acked| acked - attempt.pushed));
            }
        });
        latencies
    }

    /// Stops the load and waits until every push has an outcome. Returns the number of acknowledged messages by
    /// vbucket.
    ///
    /// # Errors
    /// When an outcome does not arrive in time.
    pub async fn settle(&self) -> Result<BTreeMap<VBucketId, u64>, HarnessError> {
        self.crowd.workload.settle().await?;
        Ok(self.crowd.workload.acked(None))
    }

    /// Counts the messages that the killed node `at` stored and replicated, but did not acknowledge before its death.
    /// The next leader acknowledged them.
    ///
    /// Such a message still has the epoch of the killed leader. `killed` is the time of the kill, and `before` is the
    /// cluster map from before the kill.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn outlived(&self, at: usize, killed: Instant, before: &ClusterMap) -> Result<usize, HarnessError> {
        let name = &self.cluster.node(at)?.name;
        let is_of_it = |leader: Member| before.node(leader.node).is_some_and(|node| node.name == *name);
        let mut count = 0;
        self.crowd.workload.for_each(|attempt| {
            if let Some(position) = attempt.position
                && attempt.pushed < killed
                && attempt.acked > Some(killed + LAST_WORDS)
                && let Some(vbucket) = before.vbucket(position.vbucket)
            {
                count += usize::from(vbucket.leader.is_some_and(is_of_it) && vbucket.epoch == position.epoch);
            }
        });
        Ok(count)
    }

    /// Counts the ISR changes that the control plane rejected because a proposed ISR member had restarted or died.
    pub fn came_too_late(&self) -> usize {
        super::audits::came_too_late(self.cluster.lifetimes())
    }

    /// Ends all faults. Then waits until all copies are in sync and every push has an outcome.
    pub(super) async fn heal(&mut self) -> Result<(), HarnessError> {
        self.crowd.members.stay();
        self.mend_everything()?;
        self.log.journal.note(Event::Heal(Heal {}));
        let until = self.setup.bounds.copies_within.max(REST_LIMIT);
        self.until_full(until).await?;
        // Give the subscribers time to catch up while the producers still push.
        self.pass(Duration::from_secs(2)).await;
        self.crowd.workload.settle().await
    }

    /// Ends the run and collects its results. First waits until the consumer group has settled all messages. Then reads
    /// the whole log at every running node, and closes all clients.
    pub(super) async fn close(mut self) -> Result<Done, HarnessError> {
        self.crowd.members.drain(&self.crowd.workload).await;
        self.crowd.read_everything(&self.cluster).await?;
        self.crowd.disperse().await;
        self.cluster.check()?;
        let ended = now();
        self.log.journal.note_at(ended, Event::End(End {}));
        self.log.journal.flush();
        let (folder, lifetimes) = (self.crowd.folder().clone(), self.cluster.lifetimes().to_vec());
        let faults = self.log.installed();
        // Report how many connections the fault proxy could not attribute to a process. The proxy treats them as client
        // connections, and does not block them in a network partition. If one of them came from a node, traffic may
        // have crossed the partition.
        let strangers = self.cluster.proxy().map_or(0, Proxy::strangers);
        if strangers > 0 {
            self.verdict.figure("connections of nobody known", strangers);
        }
        if self.setup.group.members > 0 {
            self.verdict.never("membership that ended with an error", &self.crowd.members.refused());
        }
        Ok(Done { setup: self.setup, verdict: self.verdict, folder, lifetimes, ended, faults })
    }
}

/// Whether the cluster map lists the current node processes as alive. `audits` are the audit files of these processes,
/// which contain their node ids and incarnations. An earlier process of the same node does not count.
pub(super) fn has_all(map: &ClusterMap, audits: &[PathBuf]) -> bool {
    audits.iter().all(|audit| registered(audit).is_some_and(|member| map.is_alive(member)))
}

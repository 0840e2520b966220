//! A process without a cluster looks for one, or founds one.
//!
//! The process contacts the addresses of `--join`, and the processes that it learns of there or that call it. It joins only a
//! cluster that `--join` names, because any other one may only have had this address before.
//!
//! The processes found a new cluster when the expected number of them have met, and none has found a cluster. Each has a random
//! boot id, and the one with the smallest id is the founder. A silent address of `--join` may be a paused survivor with all
//! data, so the founder first waits for it.
//!
//! A process that would found a cluster alone may be a restarted node without a directory. Its cluster keeps calling its
//! address, so the process first waits for such a call.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use broky_proto::id::{ClusterId, MapVersion};
use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_ring::command::Command;
use broky_ring::generation::Ancestry;
use broky_ring::lineage::dated_cluster_id;
use broky_ring::map::ClusterMap;
use tokio::time::Instant;

use super::Forming;
use super::founding::{FoundingError, Plan};
use super::meet::Met;
use crate::host::{lookup, random, unix_time};
use crate::local_node::End;
use crate::peer::DialError;
use crate::peer::links::CallError;
use crate::raft::group::GroupError;
use crate::raft::types::{GroupId, Machine};
use crate::settings;
use crate::steward::stopping::Obstacle;
use crate::sync::lock;
use crate::timing;

/// A process looks at the map of a cluster that calls it at most once in this time.
const STRANGER: Duration = Duration::from_secs(5);
const AWAITED_CALL: &str = "a call from an earlier cluster of this node, before it founds a new one";

/// The state that a process without a cluster keeps between its rounds.
#[derive(Default)]
pub(crate) struct Search {
    /// The cluster that this process tries to join, and when a node of it has last answered.
    found: Mutex<Option<(ClusterId, Instant)>>,
    /// The addresses behind each name of `--join` that has several.
    resolved: Mutex<BTreeMap<String, Vec<String>>>,
    /// For each address of `--join` that has answered: the address that the process there publishes.
    published: Mutex<BTreeMap<String, String>>,
    /// The clusters that have called without a right to this process, with the time of that verdict.
    strangers: Mutex<HashMap<ClusterId, Instant>>,
    /// Since when only silent addresses have delayed a founding.
    delayed: Mutex<Option<Instant>>,
    /// When this process could first have founded a cluster alone.
    alone_since: OnceLock<Instant>,
    /// Whether a node of some cluster has connected to this process.
    is_called: AtomicBool,
}

/// The result of one round of the search.
#[derive(Default)]
struct Round {
    /// The other processes that have answered, and have no cluster, by their boot ids.
    free: BTreeMap<bytes::Bytes, pb::Process>,
    /// The boot ids of those that have answered at an address of `--join`.
    named: BTreeSet<bytes::Bytes>,
    /// Whether one of them is about to join a cluster.
    is_any_joining: bool,
    /// Whether this process's own cluster has answered.
    has_cluster: bool,
    /// A process that is too old, and has or would found the cluster that this one seeks.
    older: Option<Met>,
    /// The addresses of `--join` that neither answer nor refuse.
    silent: BTreeSet<String>,
    /// The names of `--join` that lead to no machine.
    unresolved: BTreeSet<String>,
    /// A text for each unusable address.
    faults: Vec<String>,
}

impl Search {
    pub(super) fn found_cluster(&self) -> Option<ClusterId> {
        lock(&self.found).filter(|(_, at)| at.elapsed() < timing::PROMISE).map(|(cluster, _)| cluster)
    }

    pub(super) fn note_resolved(&self, name: &str, addresses: Vec<String>) {
        lock(&self.resolved).insert(name.to_owned(), addresses);
    }

    fn note_published(&self, met: &Met) {
        lock(&self.published).insert(met.address.clone(), met.process.address.clone());
    }

    /// The addresses of `--join`, and those behind its names.
    pub(super) fn given(&self, join: &[String]) -> BTreeSet<String> {
        join.iter().chain(lock(&self.resolved).values().flatten()).cloned().collect()
    }

    /// The least number of other processes behind `--join`. Several names can lead to the same ones.
    fn count_others(&self, join: &[String], published: &str) -> usize {
        let behind = lock(&self.published);
        let is_own = |address: &String| behind.get(address).unwrap_or(address) == published;
        let count = |addresses: &[String]| addresses.iter().filter(|it| !is_own(it)).count();
        lock(&self.resolved).values().map(|resolved| count(resolved)).fold(count(join), usize::max)
    }
}

impl Forming {
    /// One round of the search: joins a cluster, founds one, or records why this process waits.
    pub(super) async fn look(self: &Arc<Self>) {
        let given = self.search.given(&self.config.join);
        let mut round = Round::default();
        let mut meeting = self.meet_all(self.places());
        // Take each answer as it arrives. Stale DNS entries give addresses that never answer.
        while let Some(Ok((address, answer))) = meeting.join_next().await {
            round.faults.extend(self.fault_of(&address, &answer));
            match answer {
                Ok(answer) => self.handle_answer(Met::new(address, answer), &given, &mut round).await,
                Err(CallError::Dial(DialError::Io(_))) if address.parse::<SocketAddr>().is_err() => {
                    round.unresolved.extend(given.get(&address).cloned());
                }
                Err(CallError::Silent(_) | CallError::Dial(DialError::Silent(_) | DialError::Io(_))) => {
                    round.silent.extend(given.get(&address).cloned());
                }
                Err(CallError::Dial(_) | CallError::Status(_)) => {}
            }
            if self.node.generation().is_some() {
                return;
            }
        }
        if !round.has_cluster && self.search.found_cluster().is_none() {
            if let Some(older) = &round.older {
                return self.handle_older(older);
            }
            round.faults.sort();
            if self.config.join.is_empty() {
                return self.found_alone().await;
            }
            let reason = self.found_if_complete(&mut round).await;
            self.node.waiting.set(std::iter::once(reason).chain(round.faults).collect::<Vec<_>>().join("; "));
        }
    }

    /// Records that a node of some cluster has connected to this process.
    pub(crate) fn note_call(&self) {
        self.search.is_called.store(true, Ordering::Relaxed);
    }

    /// Whether this process must not found a cluster alone yet, because its earlier cluster may still call.
    fn awaits_call(&self) -> bool {
        let is_called = self.search.is_called.load(Ordering::Relaxed);
        let wait = if is_called { timing::INTRODUCTION } else { timing::FIRST_CALL };
        self.config.awaits_call && self.search.alone_since.get_or_init(Instant::now).elapsed() < wait
    }

    async fn found_alone(self: &Arc<Self>) {
        if self.awaits_call() {
            self.node.waiting.set_silently(AWAITED_CALL.to_owned());
        } else if let Err(error) = self.found_with(Vec::new()).await {
            self.node.waiting.set(format!("the founding of a cluster: {error}"));
        }
    }

    async fn handle_answer(self: &Arc<Self>, met: Met, given: &BTreeSet<String>, round: &mut Round) {
        if given.contains(&met.address) {
            self.search.note_published(&met);
        }
        if *met.process.boot == self.node.boot.0 || !self.config.matches_name(&met.process) {
            return;
        }
        if self.config.is_too_old(&met.process) {
            return self.handle_older_answer(met, given, round).await;
        }
        let Some((cluster, ancestry)) = &met.generation else {
            round.is_any_joining |= met.answer.is_joining;
            round.named.extend(given.contains(&met.address).then(|| met.process.boot.clone()));
            round.free.insert(met.process.boot.clone(), met.process);
            return;
        };
        let is_promised = self.groups.by_id(&ancestry.id().0).is_some();
        if given.contains(&met.address) || is_promised || self.is_invited(*cluster, &met).await {
            round.has_cluster = true;
            *lock(&self.search.found) = Some((*cluster, Instant::now()));
            if !met.answer.has_leader {
                let address = &met.address;
                self.node
                    .waiting
                    .set(format!("the cluster at {address}: it has no leader that could register this node"));
            }
            self.join_at(&met.address, ancestry.id()).await;
        } else {
            round.faults.push(format!("a node of another cluster is at {}, which --join does not name", met.address));
        }
    }

    /// An older process takes part in no founding. If it would only join, the new cluster refuses it later.
    async fn handle_older_answer(self: &Arc<Self>, met: Met, given: &BTreeSet<String>, round: &mut Round) {
        round.is_any_joining |= met.answer.is_joining;
        round.faults.push(format!("node {} is older than 0.7.0: start it with this release", met.process.name));
        let concerns_me = if met.answer.cluster.is_empty() {
            settings::would_found(&met.process) && !self.config.join.is_empty()
        } else if given.contains(&met.address) {
            true
        } else if let Some(map) = self.gossip.fetch_bare_map(&met.address).await {
            // The cluster of a stranger can still call the address that this process has taken over.
            self.belongs_to(&map, &met.process.cluster_name)
        } else {
            // It may be this process's own cluster, so found none in this round.
            round.has_cluster = true;
            false
        };
        if concerns_me {
            round.older = Some(met);
        }
    }

    /// Whether this process belongs to a cluster that it has not reached through `--join`.
    async fn is_invited(self: &Arc<Self>, cluster: ClusterId, met: &Met) -> bool {
        // A deliberate bug that tests the simulation.
        if self.search.found_cluster() == Some(cluster) || Bug::JoinAnyCaller.is_planted() {
            return true;
        }
        lock(&self.search.strangers).retain(|_, at| at.elapsed() < STRANGER);
        if lock(&self.search.strangers).contains_key(&cluster) {
            return false;
        }
        let mut map = ClusterMap::default();
        let Ok(diff) = self.gossip.fetch_map(&met.address, MapVersion(0)).await else { return false };
        let is_invited = map.merge(diff).is_ok() && self.belongs_to(&map, &met.process.cluster_name);
        if !is_invited {
            lock(&self.search.strangers).insert(cluster, Instant::now());
        }
        is_invited
    }

    /// Whether a cluster with this map and this name may take this process in, although no address of `--join` answers for it.
    ///
    /// The map must have this node at this address. A cluster that has only lost the address could have that too. So `--join`
    /// must name another node of the map, or no other process at all. Or both must have the same `--cluster`.
    fn belongs_to(&self, map: &ClusterMap, cluster_name: &str) -> bool {
        let crate::config::ControlConfig { name, addresses, join, .. } = &*self.config;
        let others = || map.nodes().map(|(_, node)| &node.addresses.peer).filter(|peer| **peer != addresses.peer);
        map.known_as(name).is_some_and(|(_, node)| node.addresses.peer == addresses.peer)
            && (others().any(|peer| join.contains(peer) || lock(&self.search.published).values().any(|it| it == peer))
                || self.search.count_others(join, &addresses.peer) == 0
                || !cluster_name.is_empty() && cluster_name == self.config.cluster_name)
    }

    /// Asks the node at `address` for its [obstacle](Self::obstacle_to_return).
    pub(crate) async fn ask_obstacle_to_return(self: &Arc<Self>, address: &str) -> Option<Obstacle> {
        if address == self.config.addresses.peer {
            return self.obstacle_to_return().await.map(|reason| Obstacle::NoReturn { reason });
        }
        let call = |mut client: crate::peer::Client| async move { client.foresee(pb::ForeseeRequest {}).await };
        match self.peers.ask(address, timing::CALL * 4, call).await {
            Ok(answer) if answer.obstacle.is_empty() => None,
            Ok(answer) => Some(Obstacle::NoReturn { reason: answer.obstacle }),
            Err(_) => Some(Obstacle::UnknownReturn),
        }
    }

    /// Why a restart of this node, with the same settings, would not lead back to its cluster. `None` if it would.
    pub(crate) async fn obstacle_to_return(self: &Arc<Self>) -> Option<String> {
        let crate::config::ControlConfig { join, data_dir, expect, cluster_name, .. } = &*self.config;
        if data_dir.is_some() {
            return None;
        }
        if join.is_empty() {
            return Some(
                "it has neither --join nor --data-dir, and founds a second cluster if no node calls it in time"
                    .to_owned(),
            );
        }
        let mut addresses = BTreeSet::from_iter(join.iter().cloned());
        let deadline = Instant::now() + timing::DIAL;
        for given in join {
            let resolved = tokio::time::timeout_at(deadline, lookup(given)).await.unwrap_or_default();
            addresses.extend(resolved.iter().map(ToString::to_string));
        }
        let mut meeting = self.meet_all(addresses);
        while let Some(Ok((address, answer))) = meeting.join_next().await {
            let Ok(met) = answer.map(|answer| Met::new(address, answer)) else { continue };
            self.search.note_published(&met);
            if *met.process.boot != self.node.boot.0 && met.generation.is_some() {
                return None;
            }
        }
        let is_called = *expect != Some(1) && self.belongs_to(&self.node.map(), cluster_name);
        (!is_called).then(|| "its --join names no other node of the cluster".to_owned())
    }

    /// Founds a cluster if all of these hold:
    ///
    /// - At least `--expect` nodes have met, all with different names.
    /// - Their settings are equal.
    /// - No address of `--join` is silent, or the wait for it is over.
    /// - This process has the smallest boot id of those with `--expect`.
    ///
    /// Returns the reason why this process waits.
    async fn found_if_complete(self: &Arc<Self>, round: &mut Round) -> String {
        let delayed = lock(&self.search.delayed).take().unwrap_or_else(Instant::now);
        let Some(expect) = self.config.expect else {
            return "a cluster at the addresses of --join (with --expect N one would be founded)".to_owned();
        };
        if round.is_any_joining {
            return "another node to join the cluster that it has found".to_owned();
        }
        let others: Vec<pb::Process> = round.free.values().cloned().collect();
        let names: BTreeSet<&str> =
            others.iter().map(|process| process.name.as_str()).chain([self.config.name.as_str()]).collect();
        let mine = settings::of(&self.config);
        let differences: Vec<String> = others.iter().flat_map(|other| settings::differences(&mine, other)).collect();
        let is_agreed = differences.is_empty();
        round.faults.extend(differences);
        if names.len() < usize::from(expect) {
            return format!("{} of {expect} nodes have met: {names:?}", names.len());
        }
        if !is_agreed {
            return "all nodes of a new cluster need the same settings".to_owned();
        }
        if names.len() <= others.len() {
            return format!("{} processes have the names {names:?}: names must differ", others.len() + 1);
        }
        // A name that DNS does not know yet may belong to any process that has answered elsewhere.
        let answered = if round.silent.is_empty() { others.len() } else { round.named.len() };
        let silent = &round.silent | &round.unresolved;
        if !silent.is_empty() && answered < self.search.count_others(&self.config.join, &self.config.addresses.peer) {
            *lock(&self.search.delayed) = Some(delayed);
            if delayed.elapsed() < timing::SILENT_SURVIVOR {
                let seconds = timing::SILENT_SURVIVOR.as_secs();
                return format!("{silent:?}, which may have a cluster; after {seconds} s, {names:?} found a new one");
            }
        }
        if others.is_empty() && self.awaits_call() {
            return AWAITED_CALL.to_owned();
        }
        let mut rivals = others.iter().filter(|process| settings::would_found(process));
        if rivals.all(|process| process.boot.as_ref() > self.node.boot.0.as_slice()) {
            round.faults.extend(self.found_with(others.clone()).await.err().map(|error| error.to_string()));
        }
        format!("the founding of a cluster by {names:?}")
    }

    async fn found_with(self: &Arc<Self>, others: Vec<pb::Process>) -> Result<(), FoundingError> {
        if self.groups.promised().is_some() {
            return Ok(());
        }
        let random = || random().map_err(GroupError::System);
        let cluster = dated_cluster_id(random()?, unix_time());
        let found = Command::Found {
            cluster: self.config.ancestor.map_or(cluster, |ancestor| ancestor.cluster),
            vbuckets: self.config.vbuckets,
            shards: self.config.shards,
            copies: self.config.copies,
            expect: self.config.expect.unwrap_or(1),
        };
        let Some(seed) = Machine::founded(found) else {
            self.node.end(End::Refused("the number of copies is out of range".to_owned()));
            return Ok(());
        };
        let seed = self.config.ancestor.into_iter().fold(seed, Machine::following);
        self.found(Plan { ancestry: Ancestry::of(GroupId(random()?)), seed, others, previous: None }).await
    }
}

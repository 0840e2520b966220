//! Watches for the end of this process's generation, and for rivals of it.
//!
//! A process without a raft leader meets all processes that it knows. It follows a later generation if
//! [`broky_ring::generation`] allows that, and founds one if [`broky_ring::majority`] says so. A process with a leader meets only
//! those that are no living nodes of its map, because a rival would be among them. These calls also lead a restarted node
//! without `--join` back to its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::MapVersion;
use broky_proto::peer::Reply;
use broky_ring::generation::Relation;
use broky_ring::level::Level;
use broky_ring::majority::{self, Answer, PATIENCE, Place, Verdict};
use broky_ring::map::{ClusterMap, Liveness};
use broky_ring::member::BootId;
use broky_ring::state::Bequest;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Forming;
use super::founding::{FoundingError, Plan};
use super::meet::Met;
use crate::host::{random, unix_time};
use crate::ids::member;
use crate::peer::DialError;
use crate::peer::links::CallError;
use crate::peer::locations::is_name;
use crate::raft::group::GroupError;
use crate::raft::types::{GroupId, LogId, Machine};
use crate::sync::lock;
use crate::timing;

/// Voters that are a quorum elect a leader within this time.
const ELECTIONS: Duration = Duration::from_secs(20);

/// Runs until the node stops.
pub(crate) async fn keep_watching(forming: Arc<Forming>) {
    let mut leaderless: Option<Instant> = None;
    let mut searched = Instant::now();
    let mut last_entry = None;
    while !forming.node.has_ended() {
        let has_departed = forming.node.map().departed().next().is_some();
        tokio::select! {
            () = forming.groups.quiet.rest(timing::HEARTBEAT) => {}
            () = timing::rest(timing::SEARCH), if forming.is_split() || has_departed => {}
            () = forming.succession.changed.notified() => {}
        }
        if forming.node.generation().is_none() {
            continue;
        }
        // Only a raft leader changes the log. A new one does that before it has heard its quorum.
        if std::mem::replace(&mut last_entry, forming.last_entry()) != last_entry {
            leaderless = None;
        }
        if forming.groups.has_leader() {
            leaderless = None;
            forming.succession.end_wait();
            forming.surpass_if_due().await;
            // A beat can come a moment before the full interval is over.
            if searched.elapsed() + timing::HEARTBEAT / 2 >= timing::SEARCH {
                searched = Instant::now();
                forming.look_around(None).await;
            }
        } else if forming.groups.joined().is_none() || leaderless.get_or_insert_with(Instant::now).elapsed() >= PATIENCE
        {
            forming.look_around(Some(leaderless.map_or(Duration::ZERO, |since| since.elapsed()))).await;
        }
    }
}

impl Forming {
    /// `leaderless` is the time without a raft leader, if there is none.
    async fn look_around(self: &Arc<Self>, leaderless: Option<Duration>) {
        let is_leaderless = leaderless.is_some();
        let generation = self.node.generation();
        let last_entry = self.last_entry();
        for (_, node) in self.node.map().nodes() {
            lock(&self.rivals).absentees.remove(&node.addresses.peer);
        }
        let mut meeting = self.meet_around(is_leaderless);
        let mut usable = Vec::new();
        let mut rivals = Vec::new();
        while let Some(Ok(met)) = meeting.join_next().await {
            let Some(met) = met.filter(|met| *met.process.boot != self.node.boot.0) else { continue };
            lock(&self.rivals).note_answer(&met);
            let own = self.own_description();
            // An older process of a node counts as no answer, so the survivors of a lost majority await that node.
            let is_of_node =
                met.answer.cluster == own.answer.cluster || self.node.node_called(&met.process.name).is_some();
            if self.config.is_too_old(&met.process) && is_of_node && self.config.matches_name(&met.process) {
                self.warn_of_older(&met);
                continue;
            }
            // `--join` can spell an address differently than the map. A founder that has not registered is still absent.
            if met.answer.cluster == own.answer.cluster && self.node.node_called(&met.process.name).is_some() {
                lock(&self.rivals).absentees.remove(&met.address);
            }
            let relation = own.standpoint().zip(met.standpoint());
            match relation.map(|((ours, own), (theirs, other))| (ours == theirs).then(|| own.relation_to(&other))) {
                None | Some(Some(Relation::Same)) => usable.push(met),
                Some(Some(Relation::Follow)) => return self.follow(&met).await,
                // Only the absent process knows whether it has returned since. If so, it reports the split.
                Some(Some(Relation::Split)) if self.has_left_earlier(&met) => {}
                Some(Some(Relation::Split)) => {
                    if self.is_descendant(&met) {
                        self.follow(&met).await;
                    }
                    rivals.push(met);
                }
                Some(None) if self.judge_twin(&met) => rivals.push(met),
                Some(Some(Relation::Followed) | None) => {}
            }
        }
        rivals.iter().for_each(|met| lock(&self.rivals).note_rival(met));
        if self.node.generation() != generation {
            return;
        }
        self.report_split(&rivals).await;
        // After a new entry, this process's log would only seem to be newer than those in the answers.
        let was_led = self.groups.has_leader() || self.last_entry() != last_entry;
        if is_leaderless && self.groups.promised().is_none() && !was_led {
            self.succeed_if_due(usable, leaderless > Some(self.peers.patience().limit_for_all(ELECTIONS))).await;
        }
    }

    fn last_entry(&self) -> Option<LogId> {
        self.groups.joined()?.log.last()
    }

    fn meet_around(self: &Arc<Self>, is_leaderless: bool) -> JoinSet<Option<Met>> {
        let map = self.node.map();
        let is_living = |address: &String| {
            map.nodes().any(|(_, node)| node.addresses.peer == *address && node.liveness == Liveness::Alive)
        };
        let mut addresses: BTreeSet<String> = match is_leaderless {
            true => self.places().into_iter().chain(self.nodes().into_iter().map(|node| node.address)).collect(),
            false => {
                let nodes = map.nodes().chain(map.departed()).map(|(_, node)| node.addresses.peer.clone());
                nodes.chain(self.config.join.iter().cloned()).filter(|address| !is_living(address)).collect()
            }
        };
        addresses.extend(lock(&self.rivals).addresses());
        let meet = |address: String| {
            let forming = self.clone();
            async move {
                let introduced = if is_leaderless { Some(forming.peers.try_introduce(&address).await) } else { None };
                let answer = match introduced {
                    None | Some(Err(CallError::Dial(DialError::Reply(Reply::OtherCluster)))) => {
                        forming.peers.visit(&address, Vec::new()).await
                    }
                    // The silence can be that of the name's former host, while a process of another cluster has the name.
                    Some(Err(CallError::Silent(_) | CallError::Dial(DialError::Silent(_)))) if is_name(&address) => {
                        forming.peers.visit(&address, Vec::new()).await
                    }
                    Some(answer) => answer,
                };
                Some(Met::new(address, answer.ok()?))
            }
        };
        addresses.into_iter().map(meet).collect()
    }

    fn own_description(&self) -> Met {
        Met::new(self.config.addresses.peer.clone(), self.introduction())
    }

    /// The places of all other processes that may have copies or votes of this generation.
    fn nodes(&self) -> BTreeSet<Place> {
        let map = self.node.map();
        let mut nodes: BTreeSet<Place> = map
            .nodes()
            .map(|(_, node)| Place { name: node.name.clone(), address: node.addresses.peer.clone() })
            .collect();
        let members = self.groups.joined().into_iter().flat_map(|group| group.members());
        let unregistered = members.filter(|peer| self.node.node_called(&peer.name).is_none());
        nodes.extend(unregistered.map(|peer| Place { name: peer.name, address: peer.address }));
        nodes.extend(self.succession.founders());
        nodes.retain(|node| node.address != self.config.addresses.peer);
        nodes
    }

    fn judge_twin(&self, met: &Met) -> bool {
        self.config.matches_name(&met.process) && lock(&self.rivals).judge_twin(&self.node.map(), met)
    }

    /// Whether `met` is still in an earlier generation, which its node has left.
    fn has_left_earlier(&self, met: &Met) -> bool {
        let Some((_, theirs)) = &met.generation else { return false };
        self.node.map().left_before_end_of(theirs.id(), &met.process.name).is_some()
    }

    fn is_descendant(&self, met: &Met) -> bool {
        met.generation.as_ref().zip(self.node.generation()).is_some_and(|((_, theirs), own)| theirs.contains(own))
    }

    /// Leaves this process's generation for that of `met`, if it may. [`super::join`] then registers the process there.
    async fn follow(self: &Arc<Self>, met: &Met) {
        let Some((_, ancestry)) = &met.generation else { return };
        let Ok(diff) = self.gossip.fetch_map(&met.address, MapVersion(0)).await else { return };
        let mut map = ClusterMap::default();
        if diff.ancestry.id() != ancestry.id() || map.merge(diff).is_err() {
            return;
        }
        let _changing = self.groups.changing.lock().await;
        let own = self.own_description();
        let relation = own.standpoint().zip(met.standpoint()).map(|((_, own), (_, other))| own.relation_to(&other));
        let is_released = map.has_released(&self.config.name, &self.node.map());
        if !(relation == Some(Relation::Follow) || is_released) || self.node.has_ended() {
            return;
        }
        tracing::info!(generation = %ancestry.id(), "the cluster continues in another generation");
        if let Some(promised) = self.groups.take_promised(|group| group.id != ancestry.id()) {
            promised.retire().await;
        }
        self.groups.leave().await;
        self.node.enter(&Arc::new(map));
        self.succession.store().await;
        self.groups.search.notify_one();
    }

    /// Founds the next generation, if the majority is lost and this process is the one to do that. `usable` has the answers of
    /// this generation, and of processes without a cluster. `is_overdue` means that [`ELECTIONS`] has passed without a leader.
    async fn succeed_if_due(self: &Arc<Self>, usable: Vec<Met>, is_overdue: bool) {
        let own = self.own_description();
        // A process that has stored entries of the first founding votes, although it has no cluster yet.
        let survivor = |met: &Met| (met.answer.group == own.answer.group).then(|| met.survivor());
        let answer = |met: &Met| Answer {
            place: Place { name: met.process.name.clone(), address: met.process.address.clone() },
            is_at_place: met.is_at_published_address(),
            survivor: survivor(met).filter(|_| met.generation.is_some() || self.groups.joined().is_some()),
        };
        let answers: Vec<_> = usable.iter().map(answer).collect();
        // One process may answer at several addresses.
        let survivors: BTreeMap<_, &Met> =
            usable.iter().filter(|met| met.generation.is_some()).map(|met| (&met.process.boot, met)).collect();
        let survivors: Vec<&Met> = survivors.into_values().collect();
        if let Some(ahead) = survivors.iter().find(|met| met.answer.map_version > own.answer.map_version) {
            // The newer map may have more nodes.
            return drop(self.gossip.pull_map(&ahead.address).await);
        }
        let mut gone: Vec<String> = survivors.iter().chain([&&own]).flat_map(|met| met.answer.gone.clone()).collect();
        let mut nodes = self.nodes();
        nodes.retain(|node| !gone.contains(&node.name));
        // A node that already runs on another machine keeps its places, because it may bring a saved file.
        gone.retain(|name| usable.iter().chain([&own]).all(|met| met.process.name != *name));
        let mut voters = self.groups.joined().map(|group| group.voter_sets()).unwrap_or_default();
        // The log of a learner can show a quorum that the older logs of the voters do not allow.
        let me = own.survivor();
        let is_newest = survivors.iter().all(|met| met.survivor().last < me.last);
        if is_overdue && is_newest && !voters.iter().any(|set| set.contains(&me.id)) {
            voters.clear();
        }
        match majority::decide(me, &voters, &nodes, &answers) {
            Verdict::Stay => drop(self.succession.set_awaited(&[])),
            Verdict::Await(unaccounted) => {
                if self.succession.set_awaited(&unaccounted) {
                    tracing::warn!(
                        ?unaccounted,
                        "the raft group has lost its majority; nothing can be decided before these return"
                    );
                }
            }
            Verdict::Found => {
                let levels = usable.iter().map(|met| Level(met.process.level));
                let level =
                    levels.filter(|level| *level >= self.config.oldest_level).fold(self.config.level, Level::min);
                if let Err(error) = self.found_generation(&own, &survivors, &gone, level).await {
                    tracing::info!(%error, "the raft group was not re-founded yet");
                }
            }
        }
    }

    async fn found_generation(
        self: &Arc<Self>,
        own: &Met,
        others: &[&Met],
        gone: &[String],
        level: Level,
    ) -> Result<(), FoundingError> {
        let all = || others.iter().copied().chain([own]);
        let identity =
            |met: &Met| Some((member(met.answer.member.as_ref()?), BootId((*met.process.boot).try_into().ok()?)));
        let map = self.node.map();
        let bequest = Bequest {
            map: &map,
            survivors: &all().filter_map(identity).collect::<Vec<_>>(),
            consents: &all().flat_map(|met| met.consents.clone()).collect::<Vec<_>>(),
            gone,
            level,
            id: GroupId(random().map_err(GroupError::System)?),
            unix_time: unix_time(),
        };
        let applied = self.groups.joined().map(|group| group.replicated.with(Machine::clone));
        let seed = applied.unwrap_or_default().refounded(&bequest);
        let plan = Plan {
            ancestry: seed.state().map().ancestry().clone(),
            seed,
            others: others.iter().map(|met| met.process.clone()).collect(),
            previous: Some((map.ancestry().id(), own.survivor().last, map.version())),
        };
        self.found(plan).await?;
        tracing::warn!(
            survivors = others.len() + 1,
            has_log = own.answer.last.is_some(),
            "a majority was lost: every vbucket continues from its best copy, in a new generation"
        );
        Ok(())
    }
}

//! Finding a cluster, founding one, and registering in it.
//!
//! A process without a cluster contacts the addresses of `--join`, and the addresses that the answering nodes know.
//! When one of these nodes is in a cluster, the process asks to join that cluster. The nodes form a new cluster only
//! when the expected number of them have met, and no node is in a cluster. Each process has a random boot id, and the
//! process with the smallest one founds the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use broky_proto::id::ClusterId;
use broky_proto::peer_v1 as pb;
use broky_ring::command::{Command, Outcome};
use broky_ring::lineage::dated_cluster_id;
use broky_ring::map::MapDiff;
use broky_ring::member::{Addresses, Zone};
use broky_ring::state::RegisterRefusal;
use tokio::task::JoinSet;

use super::founding::{FoundingError, Plan};
use super::{settings, waiting};
use crate::End;
use crate::host::{random, unix_time};
use crate::ids::{group_id, member, random_raft_id};
use crate::peer::links::CallError;
use crate::raft::group::{GroupError, RaftGroup};
use crate::raft::types::{Answer, Machine, RaftId, Request};
use crate::shared::Shared;
use crate::timing;

/// A registered process waits this long before it checks again whether it is still registered.
const SETTLED: std::time::Duration = std::time::Duration::from_secs(1);
/// A process that searches for a cluster contacts at most this many addresses per round.
const ADDRESSES_MAX: usize = 64;

/// Keeps this process registered in a cluster, until it has to end. When the cluster has founded a new raft group, the
/// process registers again, under a new raft id.
pub(crate) async fn keep_seeking(shared: Arc<Shared>) {
    // Keep this raft id until a join succeeds. The answer to a successful request may get lost, and the repeated
    // request must name the same id.
    let Ok(mut raft) = random_raft_id() else {
        return shared.node.end(End::Storage("no randomness".to_owned()));
    };
    while !shared.node.has_ended() {
        let is_settled = match shared.groups.joined() {
            Some(group) if shared.is_registered(&group) => true,
            Some(group) => {
                shared.register(&group).await;
                false
            }
            None => {
                if shared.look(raft).await
                    && let Ok(fresh) = random_raft_id()
                {
                    raft = fresh;
                }
                false
            }
        };
        let known = shared.known_addresses();
        shared.links.forget_unknown(&known);
        shared.locations().forget_unknown(&known);
        tokio::select! {
            () = shared.groups.search.notified() => {}
            () = shared.quiet.rest(SETTLED), if is_settled => {}
            () = timing::rest(timing::MEET), if !is_settled => {}
        }
    }
}

impl Shared {
    /// Whether this process has a node id, and the cluster state lists its current raft id for that node. A process
    /// that has just joined may have no cluster state yet. Then the node id alone is enough.
    fn is_registered(&self, group: &RaftGroup) -> bool {
        let known =
            |me| group.replicated.with(|machine| !machine.is_seeded() || machine.raft_id(me) == Some(group.raft_id));
        self.node.me().is_some_and(|me| known(me.node))
    }

    /// Wakes the search for a cluster when this process is not registered.
    pub(crate) fn check_registration(&self, group: &RaftGroup) {
        if !self.is_registered(group) {
            self.groups.search.notify_one();
        }
    }

    /// Registers this process in the cluster of its raft group.
    async fn register(self: &Arc<Self>, group: &Arc<RaftGroup>) {
        // Publish the newest map first: `publish` ends this process if an operator has removed its node from the
        // cluster. Without this step, a removed node would register again, as a new node.
        let newest = group.replicated.map().borrow().clone();
        self.node.publish(&newest);
        if self.node.has_ended() {
            return;
        }
        if !group.is_leader() {
            if group.living_leader().is_none() {
                self.node.waiting.set("a majority of the raft voters");
            }
            if !self.may_rejoin(group).await {
                return;
            }
            let (_, leader) = group.leader().unzip();
            let places = leader.into_iter().map(|leader| leader.address).chain(self.places());
            for address in places.collect::<Vec<_>>() {
                if self.join_at(&address, group.raft_id).await {
                    return;
                }
            }
            return;
        }
        if !group.is_seeded() || !self.may_rejoin(group).await {
            return;
        }
        let crate::ControlConfig { name, addresses, zone, predecessors, .. } = &self.config;
        let command =
            Command::register(name.clone(), self.node.boot, addresses.clone(), zone.clone(), predecessors.clone());
        match group.write(Request::Register { command, raft: group.raft_id }).await {
            Ok(Answer::Outcome(Outcome::Register(Ok(registration)))) => {
                let map = group.replicated.map().borrow().clone();
                self.node.publish(&map);
                self.node.registered(registration.member);
                group.steward_due.notify_one();
            }
            Ok(Answer::Outcome(Outcome::Register(Err(RegisterRefusal::Replaced { current })))) => {
                self.node.end(End::Replaced { name: self.config.name.clone(), by: current });
            }
            Ok(Answer::Outcome(Outcome::Register(Err(refusal)))) => self.node.end(End::Refused(refusal.to_string())),
            Ok(Answer::Outcome(_) | Answer::None | Answer::Seeded) => {}
            Err(error) => tracing::debug!(%error, "not registered yet"),
        }
    }

    /// Looks for a cluster to join, or for enough other nodes to found a cluster. Returns true when this process has
    /// joined a cluster.
    async fn look(self: &Arc<Self>, raft: RaftId) -> bool {
        // A process that was in a cluster looks for that cluster, and must not found another cluster.
        let may_found = self.node.me().is_none();
        if self.config.join.is_empty() && may_found {
            if let Err(error) = self.found_with(Vec::new()).await {
                self.node.waiting.set(format!("the founding of a cluster: {error}"));
            }
            return false;
        }
        let mut meeting = JoinSet::new();
        for address in self.places() {
            let shared = self.clone();
            meeting.spawn(async move { (shared.try_introduce(&address).await, address) });
        }
        let (mut answers, mut faults) = (Vec::new(), Vec::new());
        // Take each answer as it arrives. Stale DNS entries give addresses that never answer.
        while let Some(Ok((answer, address))) = meeting.join_next().await {
            faults.extend(self.fault_of(&address, &answer));
            let Ok(answer) = answer else { continue };
            if !answer.cluster.is_empty() && self.join_answerer(&answer, &address, raft).await {
                return true;
            }
            answers.push((answer, address));
        }
        faults.sort();
        if may_found && answers.iter().all(|(answer, _)| answer.cluster.is_empty()) {
            self.found_if_complete(&answers, faults).await;
        }
        false
    }

    /// Asks to join the cluster of the process that has answered at `address`. Returns true when this process is
    /// registered.
    async fn join_answerer(self: &Arc<Self>, answer: &pb::MeetResponse, address: &str, raft: RaftId) -> bool {
        if !answer.has_leader {
            self.node.waiting.set(format!("the cluster at {address}: it has no leader that could register this node"));
        }
        // A process that helped to found the cluster's raft group is already a voter there. It must join under the raft
        // id of that voter, because a new raft id would have no vote for a while.
        let raft = self.groups.by_id(&answer.group).map_or(raft, |group| group.raft_id);
        self.join_at(address, raft).await
    }

    /// Founds a cluster if all of these hold:
    ///
    /// - At least `--expect` nodes have met, all with different names.
    /// - Their settings are equal.
    /// - This process has the smallest boot id.
    ///
    /// `faults` has an error text for each unusable address of `--join` or of a peer. The node shows these texts while it waits for
    /// a cluster.
    async fn found_if_complete(self: &Arc<Self>, answers: &[(pb::MeetResponse, String)], mut faults: Vec<String>) {
        let wait_for = |reason: String, faults: Vec<String>| {
            self.node.waiting.set(std::iter::once(reason).chain(faults).collect::<Vec<_>>().join("; "));
        };
        let Some(expect) = self.config.expect else {
            let reason = "a cluster at the addresses of --join (with --expect N one would be founded)";
            return wait_for(reason.to_owned(), faults);
        };
        // Count only the processes that have just answered. The other known processes may have ended.
        let met: BTreeSet<_> =
            answers.iter().filter_map(|(answer, _)| answer.me.as_ref()).map(|process| process.boot.clone()).collect();
        let others: Vec<pb::Process> =
            self.known_peers.recent().into_iter().filter(|process| met.contains(&process.boot)).collect();
        let names: BTreeSet<&str> =
            others.iter().map(|process| process.name.as_str()).chain([self.config.name.as_str()]).collect();
        let mine = settings::of(&self.config);
        let differences: Vec<String> = others.iter().flat_map(|other| settings::differences(&mine, other)).collect();
        let is_agreed = differences.is_empty();
        faults.extend(differences);
        if names.len() < usize::from(expect) {
            return wait_for(format!("{} of {expect} nodes have met: {names:?}", names.len()), faults);
        }
        if !is_agreed {
            return wait_for("all nodes of a new cluster need the same settings".to_owned(), faults);
        }
        let is_first = others.iter().all(|process| process.boot.as_ref() > self.node.boot.0.as_slice());
        if is_first && names.len() == others.len() + 1 {
            faults.extend(self.found_with(others.clone()).await.err().map(|error| error.to_string()));
        }
        wait_for(format!("the founding of a cluster by {names:?}"), faults);
    }

    async fn found_with(self: &Arc<Self>, others: Vec<pb::Process>) -> Result<(), FoundingError> {
        if self.groups.promised().is_some() {
            return Ok(());
        }
        let random = random().map_err(GroupError::System)?;
        let cluster = match others.iter().all(settings::knows_dated_ids) {
            true => dated_cluster_id(random, unix_time()),
            false => ClusterId(random),
        };
        let cluster = self.config.ancestor.map_or(cluster, |ancestor| ancestor.cluster);
        let found = Command::Found {
            cluster,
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
        self.found(Plan { cluster, seed, others, previous: None }).await
    }

    /// All peer addresses that this process knows. They come from `--join`, the cluster map, recently contacted
    /// processes, and the address lists that peers sent recently.
    fn known_addresses(&self) -> BTreeSet<String> {
        let map = self.node.map();
        let known = map.nodes().map(|(_, node)| node.addresses.peer.clone());
        let met = self.known_peers.recent().into_iter().map(|process| process.address);
        self.config.join.iter().cloned().chain(known).chain(met).chain(self.known_peers.reported()).collect()
    }

    /// Addresses of processes that may know a cluster.
    pub(crate) fn places(&self) -> Vec<String> {
        let others = self.known_addresses().into_iter().filter(|address| *address != self.config.addresses.peer);
        others.take(ADDRESSES_MAX).collect()
    }

    /// Asks the node at `address` to register this process. When that node names the raft leader, asks the leader.
    /// Returns true when this process is registered.
    async fn join_at(self: &Arc<Self>, address: &str, raft: RaftId) -> bool {
        let Ok(mut answer) = self.ask_to_join(address, raft).await else { return false };
        if answer.joining() == pb::Joining::Redirect {
            match self.ask_to_join(&answer.leader, raft).await {
                Ok(of_leader) => answer = of_leader,
                Err(error @ CallError::Dial(_)) => {
                    self.node.waiting.set(waiting::unreachable_address("the raft leader", &answer.leader, &error));
                    return false;
                }
                Err(CallError::Status(_) | CallError::Silent(_)) => return false,
            }
        }
        match answer.joining() {
            pb::Joining::Done => return self.joined(&answer, raft).await.is_some(),
            pb::Joining::Replaced => {
                let by = broky_proto::id::Incarnation(answer.reason.parse().unwrap_or_default());
                self.node.end(End::Replaced { name: self.config.name.clone(), by });
            }
            pb::Joining::Refused => self.node.end(End::Refused(answer.reason)),
            pb::Joining::Redirect | pb::Joining::Later | pb::Joining::Unspecified => {}
        }
        false
    }

    async fn ask_to_join(self: &Arc<Self>, address: &str, raft: RaftId) -> Result<pb::JoinResponse, CallError> {
        let Addresses { client, peer, admin } = self.config.addresses.clone();
        let Zone(zone) = self.config.zone.clone();
        let request = pb::JoinRequest {
            me: Some(self.process()),
            addresses: Some(pb::Addresses { client, peer, admin }),
            zone,
            raft: raft.0,
            predecessors: self.config.predecessors.iter().map(|boot| boot.0.to_vec().into()).collect(),
            group: self.groups.joined().map(|group| group.id.0.to_vec()).unwrap_or_default().into(),
        };
        let call = |mut client: crate::Client| async move { client.join(request).await };
        self.ask(address, timing::COMMIT + timing::CALL, call).await
    }

    /// Handles the raft leader's answer to a successful join. `None` when the answer is invalid, or when this process
    /// cannot take part in the raft group.
    async fn joined(self: &Arc<Self>, answer: &pb::JoinResponse, raft: RaftId) -> Option<()> {
        let id = group_id(&answer.group)?;
        let cluster = ClusterId::from_bytes(&answer.cluster)?;
        let map: MapDiff = postcard::from_bytes(&answer.map).ok()?;
        let me = member(&answer.member?);
        if let Some(group) = self.groups.joined()
            && (group.id != id || group.raft_id != raft)
        {
            return None;
        }
        if self.groups.joined().is_none() && !self.take_part(cluster, id, raft).await {
            return None;
        }
        if let Err(error) = self.node.adopt(map) {
            tracing::warn!(%error, "the cluster's map does not fit");
        }
        self.handle_clocks(answer.clocks.as_ref());
        let overruled = settings::overruled(&self.config, &self.node.map());
        if !overruled.is_empty() {
            tracing::info!(settings = overruled.join(", "), "the settings of the cluster apply");
        }
        // Raft's entries arrive on a connection that the raft leader opens. Until then, the node cannot start.
        let address = &self.config.addresses.peer;
        self.node.waiting.set_silently(format!(
            "a connection from the raft leader to {address}; if it cannot resolve or reach that, change --advertise"
        ));
        self.node.registered(me);
        self.node.check_standing();
        Some(())
    }

    /// Starts this process's raft instance for the group `id`, or reuses a running one, and makes that group the
    /// current one. After a storage error, returns false. It also ends the node, unless the node may hold
    /// messages and the error comes from the disk.
    async fn take_part(self: &Arc<Self>, cluster: ClusterId, id: crate::raft::types::GroupId, raft: RaftId) -> bool {
        let _changing = self.groups.changing.lock().await;
        let group = match self.groups.take_promised(|_| true) {
            // Reuse the local raft instance. This process started it earlier, when it accepted the founder's invitation
            // to this raft group.
            Some(promised) if promised.id == id => Ok(promised),
            other => {
                if let Some(other) = other {
                    other.retire().await;
                }
                RaftGroup::create(self, cluster, id, raft, None).await
            }
        };
        match group {
            Ok(group) => {
                self.groups.join(group);
                true
            }
            Err(GroupError::Store(error)) if error.is_disk() && self.node.me().is_some() => {
                self.node.waiting.set(format!("room on the disk for a new control log: {error}"));
                // Each attempt to join adds an entry to the cluster's log.
                tokio::time::sleep(SETTLED).await;
                false
            }
            Err(error) => {
                self.node.end(End::storage(&error));
                false
            }
        }
    }
}

//! Registration: a process asks the raft leader of its generation for an incarnation, and takes part in the raft group.
//!
//! A process keeps its incarnation for life. When it follows a later generation, it registers there again, under a new raft id.
//! So it does when it was cut off for so long that its node has left the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::{Incarnation, MapVersion, Member};
use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_ring::command::Command;
use broky_ring::level::Level;
use broky_ring::map::ClusterMap;
use broky_ring::member::{Addresses, BootId, Zone};
use broky_ring::saved;
use broky_ring::state::RegisterRefusal;

use super::Forming;
use super::meet::Met;
use super::waiting;
use super::waiting::unreachable_address;
use crate::gossip::pull::{decode_map, origin_of};
use crate::ids::{generation_id, member, pb_member};
use crate::local_node::End;
use crate::peer::links::CallError;
use crate::raft::group::{GroupError, RaftGroup};
use crate::raft::ids::random_raft_id;
use crate::raft::types::{GroupId, RaftId};
use crate::raft::write::Admission;
use crate::settings;
use crate::steward::voters::has_its_vote;
use crate::sync::lock;
use crate::timing;

/// A registered process waits this long before it checks again whether it is still registered.
const SETTLED: Duration = Duration::from_secs(1);
/// A process that searches for a cluster contacts at most this many addresses per round.
const ADDRESSES_MAX: usize = 64;

/// Keeps this process registered in a cluster, until it has to end.
pub(crate) async fn keep_registered(forming: Arc<Forming>) {
    forming.check_directory().await;
    loop {
        forming.raise_low_level().await;
        if forming.node.has_ended() {
            return;
        }
        forming.leave_former_group().await;
        let is_settled = forming.groups.joined().is_some_and(|group| group.has_registered(forming.node.me()));
        match (forming.groups.joined(), forming.node.generation()) {
            (Some(_), _) if is_settled => {}
            (Some(group), _) => forming.register(&group).await,
            (None, Some(generation)) => forming.find_group(generation).await,
            (None, None) => forming.look().await,
        }
        forming.peers.forget_unknown(&forming.known_addresses());
        tokio::select! {
            () = forming.groups.search.notified() => {}
            () = forming.groups.quiet.rest(SETTLED), if is_settled => {}
            () = timing::rest(timing::MEET), if !is_settled => {}
        }
    }
}

impl Forming {
    /// Stops raft when this node has left the cluster. The group sends it no entries any more, so only gossip shows that.
    async fn leave_former_group(&self) {
        let is_behind = |group: Arc<RaftGroup>| group.replicated.map().borrow().version() < self.node.map().version();
        let is_due = || self.node.has_left() && self.groups.joined().is_some_and(is_behind);
        if !is_due() {
            return;
        }
        let _changing = self.groups.changing.lock().await;
        if is_due() {
            tracing::warn!("this node was unreachable for so long that it has left the cluster: it joins again");
            self.groups.leave().await;
        }
    }

    /// Registers this process in the cluster of its raft group.
    async fn register(self: &Arc<Self>, group: &Arc<RaftGroup>) {
        if group.living_leader().is_none() {
            self.node.waiting.set("a majority of the raft voters");
        }
        if !self.may_rejoin().await {
            return;
        }
        if group.is_leader() {
            let answer = self.handle_join(self.join_request(group.id, group.raft_id)).await;
            return self.handle_joining(answer, group.id, group.raft_id).await;
        }
        match group.leader().filter(|_| group.living_leader().is_some()) {
            Some((_, leader)) => self.join_at(&self.groups.address_of(group.id, &leader), group.id).await,
            // The group may have removed this member, and then sends it nothing.
            None => self.find_group(group.id).await,
        }
    }

    /// Asks the first process that hears a raft leader of this generation for a registration.
    async fn find_group(self: &Arc<Self>, generation: GroupId) {
        let mut meeting = self.meet_all(self.places());
        while let Some(Ok((address, answer))) = meeting.join_next().await {
            let Ok(met) = answer.map(|answer| Met::new(address, answer)) else { continue };
            if met.answer.has_leader && generation_id(&met.answer.group) == Some(generation) && self.may_rejoin().await
            {
                return self.join_at(&met.address, generation).await;
            }
        }
    }

    /// All peer addresses that this process knows. They come from `--join`, the cluster map, recently contacted
    /// processes, and the address lists that peers sent recently.
    fn known_addresses(&self) -> BTreeSet<String> {
        let map = self.node.map();
        let known = map.nodes().map(|(_, node)| node.addresses.peer.clone());
        let met = self.peers.known().recent().into_iter().map(|process| process.address);
        let given = self.search.given(&self.config.join);
        given.into_iter().chain(known).chain(met).chain(self.peers.known().reported()).collect()
    }

    /// Addresses of processes that may know a cluster.
    pub(super) fn places(&self) -> Vec<String> {
        let others = self.known_addresses().into_iter().filter(|address| *address != self.config.addresses.peer);
        others.take(ADDRESSES_MAX).collect()
    }

    /// Asks the node at `address` to register this process in a generation. When that node names the raft leader, asks the
    /// leader.
    pub(super) async fn join_at(self: &Arc<Self>, address: &str, generation: GroupId) {
        if !self.is_level_high_enough(address, generation).await {
            return;
        }
        let Some(raft) = self.raft_id_for(generation) else {
            return self.node.end(End::Storage("no randomness".to_owned()));
        };
        let Ok(mut answer) = self.ask_to_join(address, generation, raft).await else { return };
        if answer.joining() == pb::Joining::Redirect {
            match self.ask_to_join(&answer.leader, generation, raft).await {
                Ok(of_leader) => answer = of_leader,
                Err(error @ CallError::Dial(_)) => {
                    return self.node.waiting.set(unreachable_address("the raft leader", &answer.leader, &error));
                }
                Err(CallError::Status(_) | CallError::Silent(_)) => return,
            }
        }
        self.handle_joining(answer, generation, raft).await;
    }

    /// The raft id under which this process asks to join. A founder keeps the id with which it votes. A new id stays until a
    /// raft instance has it, because the answer to a successful request may get lost.
    fn raft_id_for(&self, generation: GroupId) -> Option<RaftId> {
        if let Some(group) = self.groups.by_id(&generation.0) {
            return Some(group.raft_id);
        }
        let mut unused = lock(&self.unused_raft_id);
        *unused = unused.or_else(|| random_raft_id().ok());
        *unused
    }

    fn join_request(&self, generation: GroupId, raft: RaftId) -> pb::JoinRequest {
        let Addresses { client, peer, admin } = self.config.addresses.clone();
        let Zone(zone) = self.config.zone.clone();
        pb::JoinRequest {
            me: Some(self.peers.process()),
            addresses: Some(pb::Addresses { client, peer, admin }),
            zone,
            raft: raft.0,
            predecessors: self.config.predecessors.iter().map(|boot| boot.0.to_vec().into()).collect(),
            saved_generation: self.config.saved_generation.map(|id| id.0.to_vec()).unwrap_or_default().into(),
            group: generation.0.to_vec().into(),
        }
    }

    async fn ask_to_join(
        self: &Arc<Self>,
        address: &str,
        id: GroupId,
        raft: RaftId,
    ) -> Result<pb::JoinResponse, CallError> {
        let request = self.join_request(id, raft);
        let call = |mut client: crate::peer::Client| async move { client.join(request).await };
        self.peers.ask(address, timing::COMMIT + timing::CALL, call).await
    }

    async fn handle_joining(self: &Arc<Self>, answer: pb::JoinResponse, generation: GroupId, raft: RaftId) {
        match answer.joining() {
            pb::Joining::Done if generation_id(&answer.group) == Some(generation) => {
                self.joined(&answer, generation, raft).await;
            }
            pb::Joining::Replaced => {
                let by = Incarnation(answer.reason.parse().unwrap_or_default());
                self.node.end(End::Replaced { name: self.config.name.clone(), by });
            }
            pb::Joining::Refused => self.node.end(End::Refused(answer.reason)),
            pb::Joining::Later if !answer.reason.is_empty() => self.node.waiting.set(answer.reason),
            pb::Joining::Done | pb::Joining::Redirect | pb::Joining::Later | pb::Joining::Unspecified => {}
        }
    }

    /// Handles the raft leader's answer to a successful join. `None` when the answer is invalid or outdated, or when this
    /// process cannot take part in the raft group.
    async fn joined(self: &Arc<Self>, answer: &pb::JoinResponse, id: GroupId, raft: RaftId) -> Option<()> {
        let mut map = ClusterMap::default();
        map.merge(decode_map(&answer.map, answer.origin.as_ref())?).ok()?;
        let me = member(&answer.member?);
        let changing = self.groups.changing.lock().await;
        // While the answer was under way, this process may have followed another generation, or left its raft instance.
        if self.node.generation().is_some_and(|own| own != id) || self.raft_id_for(id) != Some(raft) {
            return None;
        }
        // A founder without a log has lost the boot id of an absent process. The map would show that process as replaced.
        if self.node.has_left() {
            self.node.registered(me);
        }
        if self.node.has_ended() {
            return None;
        }
        if self.groups.joined().is_none()
            && let Err(error) = self.take_part(&map, raft).await
        {
            drop(changing);
            self.handle_group_error(&error).await;
            return None;
        }
        self.succession.clear().await;
        self.node.enter(&Arc::new(map));
        self.gossip.handle_clocks(answer.clocks.as_ref());
        let overruled = settings::overruled(&self.config, &self.node.map());
        if !overruled.is_empty() {
            tracing::info!(settings = overruled.join(", "), "the settings of the cluster apply");
        }
        // Raft's entries arrive on a connection that the raft leader opens. Until then, the node cannot start.
        self.node.waiting.set_silently(waiting::for_raft_leader(&self.config.addresses.peer));
        self.node.registered(me);
        self.node.check_standing();
        Some(())
    }

    /// Starts this process's raft instance for the generation of `map`, or reuses the one that a promise has started.
    async fn take_part(self: &Arc<Self>, map: &ClusterMap, raft: RaftId) -> Result<(), GroupError> {
        let group = match self.groups.take_promised(|_| true) {
            Some(promised) if promised.id == map.ancestry().id() => promised,
            other => {
                if let Some(other) = other {
                    other.retire().await;
                }
                RaftGroup::create(&self.groups, map.cluster(), map.ancestry(), raft, None).await?
            }
        };
        *lock(&self.unused_raft_id) = None;
        self.groups.join(group);
        Ok(())
    }

    /// Ends this process, unless it may hold messages and the error comes from the disk.
    async fn handle_group_error(&self, error: &GroupError) {
        match error {
            GroupError::Store(error) if error.is_disk() && self.node.me().is_some() => {
                self.node.waiting.set(format!("room on the disk for a new control log: {error}"));
                // Each attempt to join adds an entry to the cluster's log.
                tokio::time::sleep(SETTLED).await;
            }
            GroupError::Store(_) | GroupError::Raft(_) | GroupError::System(_) => self.node.end(End::storage(error)),
        }
    }

    /// Handles a request for a registration.
    pub(crate) async fn handle_join(self: &Arc<Self>, request: pb::JoinRequest) -> pb::JoinResponse {
        let answer = |joining: pb::Joining| pb::JoinResponse { joining: joining.into(), ..Default::default() };
        let because = |joining, reason: String| pb::JoinResponse { reason, ..answer(joining) };
        let Some((process, command)) = request.me.as_ref().zip(registration(&request, &self.node.map())) else {
            return because(pb::Joining::Refused, "malformed".to_owned());
        };
        if !self.config.matches_name(process) {
            return because(
                pb::Joining::Later,
                waiting::other_name(&self.config.addresses.peer, &self.config.cluster_name),
            );
        }
        let level = self.node.map().level();
        // No raft leader is needed for this verdict. Below the oldest level, the cluster may still belong to the older release.
        if self.config.is_too_old(process) && level >= self.config.oldest_level {
            return because(pb::Joining::Refused, too_old(process, level));
        }
        self.peers.locate(process);
        self.peers.known().meet(process.clone());
        let is_wanted = |group: &Arc<RaftGroup>| *request.group == group.id.0;
        let Some(group) = self.groups.joined().filter(|group| group.is_seeded() && is_wanted(group)) else {
            return answer(pb::Joining::Later);
        };
        if !group.is_leader() {
            return match group.leader().filter(|_| group.living_leader().is_some()) {
                Some((_, leader)) => pb::JoinResponse {
                    leader: self.groups.address_of(group.id, &leader),
                    ..answer(pb::Joining::Redirect)
                },
                None => answer(pb::Joining::Later),
            };
        }
        // The raft leader first raises the level: see `oldest`.
        if level < self.config.oldest_level {
            return answer(pb::Joining::Later);
        }
        if let Some(reason) = self.irreplaceable_namesake(&group, &command).await {
            return because(pb::Joining::Refused, reason);
        }
        let is_own = *process.boot == self.node.boot.0;
        let reason_to_wait = |command: &Command| needed_namesake(&group, command, is_own);
        match group.register(command, RaftId(request.raft), Level(process.level), reason_to_wait).await {
            Ok(Admission::Registered(member)) => {
                group.steward_due.notify_one();
                self.monitor.evidence().note_heard(member);
                self.monitor.evidence().heard().note_level(member, Level(process.level));
                self.raise_first_level(&group).await;
                let map = group.replicated.with(|machine| machine.state().map().diff(MapVersion(0)));
                pb::JoinResponse {
                    cluster: group.cluster.0.to_vec().into(),
                    group: group.id.0.to_vec().into(),
                    member: Some(pb_member(member)),
                    map: postcard::to_vec(&(&map, &map.losses)).unwrap_or_default().into(),
                    origin: Some(origin_of(&map)),
                    clocks: self.gossip.own_clocks(),
                    ..answer(pb::Joining::Done)
                }
            }
            Ok(Admission::Refused(RegisterRefusal::Replaced { current })) => {
                because(pb::Joining::Replaced, current.to_string())
            }
            Ok(Admission::Refused(refusal)) => because(pb::Joining::Refused, refusal.to_string()),
            Ok(Admission::TooOld(needed)) => because(pb::Joining::Refused, too_old(process, needed)),
            Ok(Admission::Later(reason)) => because(pb::Joining::Later, reason),
            Err(_) => answer(pb::Joining::Later),
        }
    }

    /// The reason to refuse a registration: the running process of its name has a last copy that no other node can take over.
    async fn irreplaceable_namesake(self: &Arc<Self>, group: &RaftGroup, registration: &Command) -> Option<String> {
        let node = group.replicated.with(|machine| {
            let state = machine.state();
            let namesake = state.living_namesake(registration).filter(|it| state.is_irreplaceable(*it))?;
            state.map().node(namesake.node).cloned()
        })?;
        let address = node.addresses.peer;
        // The map may not show yet that the process has died. Its successor then only waits.
        if address != self.config.addresses.peer {
            self.peers.introduce(&address).await?.me.filter(|process| process.name == node.name)?;
        }
        Some(format!(
            "the running node at {address} also has the name {:?}, and the only copy of some data. Give this node another --name",
            node.name
        ))
    }

    /// Gives a new cluster its feature level before its last founder can be ready. A node that fails before the steward's next
    /// round would otherwise keep the newer features from all clients.
    async fn raise_first_level(&self, group: &RaftGroup) {
        let registered = group.replicated.with(|machine| machine.peers().len());
        if self.node.map().level() > self.config.oldest_level || registered != group.members().len() {
            return;
        }
        let common = |map: &ClusterMap| {
            let (node, own) = map.known_as(&self.config.name)?;
            let me = Member { node, incarnation: own.incarnation };
            self.monitor.evidence().heard().common_level(map, me, self.config.level)
        };
        // The steward repeats a failed proposal.
        let _ = group.raise(common).await;
    }
}

fn too_old(process: &pb::Process, needed: Level) -> String {
    format!(
        "its release is too old: it has the feature level {}, and the cluster has {needed}. Start it with the release of the \
         other nodes, and the same data directory",
        process.level
    )
}

/// The reason why a registration may not yet replace the living process of its name: that would cost a last copy, or could cost
/// the majority while the votes of an earlier change are missing.
///
/// `is_own` means that the raft leader registers itself. Its namesake is then the process whose control log it continues, and
/// no other node may be there to declare that one dead.
fn needed_namesake(group: &RaftGroup, registration: &Command, is_own: bool) -> Option<String> {
    let metrics = group.metrics();
    group.replicated.with(|machine| {
        let (state, peers) = (machine.state(), machine.peers());
        let namesake = state.living_namesake(registration)?;
        let has_vote = |id: &RaftId| has_its_vote(*id, state.map(), &peers, metrics.membership_config.membership());
        let awaits_copy = state.has_last_copy(namesake) && !(is_own && state.is_irreplaceable(namesake));
        let is_needed = awaits_copy || !peers.keys().all(has_vote);
        let node = state.map().node(namesake.node).filter(|_| is_needed)?;
        Some(format!(
            "other nodes to take over the copies and the vote of {:?} at {}, which this process then replaces; a further \
             node needs another --name",
            node.name, node.addresses.peer
        ))
    })
}

/// The command that registers the process that has sent this join request. `None` when the request is malformed.
fn registration(request: &pb::JoinRequest, map: &ClusterMap) -> Option<Command> {
    let process = request.me.as_ref()?;
    let addresses = request.addresses.clone()?;
    let boot = |bytes: &bytes::Bytes| bytes.as_ref().try_into().ok().map(BootId);
    // The file of another side of a split does not load, so its process must not inherit a place in an ISR.
    let may_inherit =
        saved::continues(map, generation_id(&request.saved_generation)) || Bug::InheritAcrossSplit.is_planted();
    let predecessors = if may_inherit { &request.predecessors[..] } else { &[] };
    Some(Command::register(
        process.name.clone(),
        boot(&process.boot)?,
        Addresses { client: addresses.client, peer: addresses.peer, admin: addresses.admin },
        Zone(request.zone.clone()),
        predecessors.iter().map(boot).collect::<Option<_>>()?,
    ))
}

//! Creates a raft group, and ensures that only one of several competing attempts succeeds.
//!
//! Such an attempt is a *founding*, and the process that starts it is the *founder*. It asks all participants, and then
//! initializes the group. The first elected leader writes the initial cluster state, the *seed*, into the raft log.
//!
//! **For a new cluster**, each participant *promises* to take part in no other founding, and starts its raft instance. Promises
//! expire, and a founder may be paused after it has collected them. So all participants vote from the first entry, and of two
//! foundings with the same participants at most one can commit. A promise ends in these cases:
//!
//! - Its log is empty, and the founder cancels it or it expires.
//! - So many participants have left that the others are no majority.
//! - Its process has found a cluster to join.
//!
//! **For a new generation**, each survivor *consents*: it leaves the old group, and remembers the new one. The founder is the
//! only first voter, so the founding needs no further answer. The survivors and the restarted nodes then join as usual.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::{ClusterId, MapVersion};
use broky_proto::peer_v1 as pb;
use broky_ring::generation::{Ancestry, Founding};
use broky_ring::loss::Losses;
use broky_ring::majority::Place;
use thiserror::Error;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Forming;
use super::waiting::unreachable_address;
use crate::ids::generation_id;
use crate::raft::group::{GroupError, RaftGroup};
use crate::raft::groups::Promised;
use crate::raft::ids::{log_id, pb_log_id, random_raft_id};
use crate::raft::types::{GroupId, LogId, Machine, Peer, RaftId};
use crate::sync::lock;
use crate::timing;

/// The input for creating a raft group.
pub(crate) struct Plan {
    pub(crate) ancestry: Ancestry,
    pub(crate) seed: Machine,
    /// All participants of the founding except this process.
    pub(crate) others: Vec<pb::Process>,
    /// The generation that the new one replaces, with this process's last log entry and map version there. `None` for a new
    /// cluster.
    pub(crate) previous: Option<(GroupId, Option<LogId>, MapVersion)>,
}

/// Why no group was founded. The founder then releases the participants from their promises.
#[derive(Debug, Error)]
pub(crate) enum FoundingError {
    #[error("{name} does not take part: {reason}")]
    Refused { name: String, reason: String },
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error("raft: {0}")]
    Raft(String),
    #[error("the seed cannot be encoded")]
    Seed,
}

/// Why a process does not take part in a founding.
#[derive(Debug, Error)]
enum Refusal {
    #[error("promised to another founding")]
    Promised,
    #[error("in a cluster already")]
    Founded,
    #[error("its --join or --cluster leads elsewhere")]
    Stranger,
    #[error("about to end")]
    Ending,
    #[error("still led")]
    Led,
    #[error("knows more than the founder")]
    Newer,
    #[error("its release cannot run beside one before 0.7.0: start all nodes with the same release")]
    OlderFounder,
    #[error("malformed")]
    Malformed,
    #[error("{0}")]
    Group(#[from] GroupError),
}

impl Forming {
    /// Founds the planned raft group. Returns when raft is initialized. The cluster exists only later, when raft has
    /// applied the initial cluster state (`Plan::seed`).
    pub(crate) async fn found(self: &Arc<Self>, plan: Plan) -> Result<(), FoundingError> {
        let id = plan.ancestry.id();
        let seed = (&plan.seed, plan.seed.state().map().losses());
        let mut request = pb::PromiseRequest {
            group: id.0.to_vec().into(),
            cluster: plan.seed.state().map().cluster().0.to_vec().into(),
            founder: Some(self.peers.process()),
            seed: postcard::to_vec(&seed).map_err(|_| FoundingError::Seed)?.into(),
            ..Default::default()
        };
        if let Some((previous, last, MapVersion(map_version))) = plan.previous {
            request.previous = previous.0.to_vec().into();
            request.last = last.map(pb_log_id);
            request.map_version = map_version;
            request.ancestry = postcard::to_vec(&plan.ancestry).map_err(|_| FoundingError::Seed)?.into();
        }
        let founded = self.collect_and_initialize(&plan, id, &request).await;
        if founded.is_err() {
            self.release(id).await;
        }
        // After a consent, a release makes a survivor look for the new generation.
        if founded.is_err() || plan.previous.is_some() {
            let release = pb::PromiseRequest { seed: bytes::Bytes::new(), release: true, ..request };
            self.ask_promises(&plan.others, &release).await;
        }
        founded
    }

    async fn collect_and_initialize(
        self: &Arc<Self>,
        plan: &Plan,
        id: GroupId,
        request: &pb::PromiseRequest,
    ) -> Result<(), FoundingError> {
        let name = self.config.name.clone();
        let mine = self.promise(request).await;
        let mine = mine.map_err(|refusal| FoundingError::Refused { name, reason: refusal.to_string() })?;
        let mut voters = BTreeMap::new();
        for (process, answer) in self.ask_promises(&plan.others, request).await {
            let name = process.name.clone();
            match answer {
                Some(answer) if answer.granted && plan.previous.is_some() => {}
                Some(answer) if answer.granted => {
                    voters.insert(RaftId(answer.raft), Peer { name, address: process.address });
                }
                Some(answer) => return Err(FoundingError::Refused { name, reason: answer.reason }),
                None => return Err(FoundingError::Refused { name, reason: "no answer".to_owned() }),
            }
        }
        voters.insert(mine, Peer { name: self.config.name.clone(), address: self.config.addresses.peer.clone() });
        let _changing = self.groups.changing.lock().await;
        let group = self.groups.by_id(&id.0).ok_or(FoundingError::Raft("the promise has expired".to_owned()))?;
        tracing::info!(group = %id, voters = voters.len(), cluster = %group.cluster, "founding");
        group.raft.initialize(voters).await.map_err(|error| FoundingError::Raft(error.to_string()))
    }

    /// Sends `request` to all `others` at the same time. Returns each process with its answer, or with `None` when it
    /// did not answer.
    async fn ask_promises(
        self: &Arc<Self>,
        others: &[pb::Process],
        request: &pb::PromiseRequest,
    ) -> Vec<(pb::Process, Option<pb::PromiseResponse>)> {
        let mut asking = JoinSet::new();
        for process in others.iter().cloned() {
            let (forming, request) = (self.clone(), request.clone());
            asking.spawn(async move {
                let call = |mut client: crate::peer::Client| async move { client.promise(request).await };
                let answer = forming.peers.ask(&process.address, timing::CALL * 2, call).await.ok();
                (process, answer)
            });
        }
        asking.join_all().await
    }

    /// Handles a founder's request: for a promise, for a consent, or for the end of one.
    pub(crate) async fn handle_promise(self: &Arc<Self>, request: pb::PromiseRequest) -> pb::PromiseResponse {
        if request.release {
            if let Some(id) = generation_id(&request.group) {
                self.release(id).await;
            }
            self.succession.changed.notify_one();
            return pb::PromiseResponse::default();
        }
        let founder = request.founder.clone().unwrap_or_default();
        if self.config.is_too_old(&founder) {
            return pb::PromiseResponse { reason: Refusal::OlderFounder.to_string(), ..Default::default() };
        }
        // A founder that its voters cannot reach would lead a cluster in which no other node can register.
        if request.previous.is_empty()
            && let Err(error) = self.peers.try_introduce(&founder.address).await
        {
            let reason = unreachable_address(&format!("node {}", founder.name), &founder.address, &error);
            return pb::PromiseResponse { reason, ..Default::default() };
        }
        let granted = match postcard::from_bytes::<Ancestry>(&request.ancestry) {
            Ok(ancestry) => self.consent(&request, ancestry.newest()).await.map(|()| RaftId::default()),
            Err(_) => self.promise(&request).await,
        };
        match granted {
            Ok(raft) => pb::PromiseResponse { granted: true, raft: raft.0, reason: String::new() },
            Err(refusal) => pb::PromiseResponse { reason: refusal.to_string(), ..Default::default() },
        }
    }

    /// Leaves the raft group for good, so that it cannot decide beside the new generation.
    async fn consent(self: &Arc<Self>, request: &pb::PromiseRequest, founding: Founding) -> Result<(), Refusal> {
        let _changing = self.groups.changing.lock().await;
        if self.groups.promised().is_some() {
            return Err(Refusal::Promised);
        }
        self.check_founding(request)?;
        if self.node.map().version() > MapVersion(request.map_version) {
            return Err(Refusal::Newer);
        }
        let pb::Process { name, address, .. } = request.founder.clone().unwrap_or_default();
        tracing::info!(founder = name, generation = %founding.id, "a survivor founds the next generation");
        self.succession.consent(founding, Place { name, address });
        self.groups.leave().await;
        self.succession.store().await;
        Ok(())
    }

    /// Checks that this process may take part in a founding.
    fn check_founding(&self, request: &pb::PromiseRequest) -> Result<(), Refusal> {
        // A new control log would lead the next process back to a side that an operator has given up.
        if self.node.has_ended() {
            return Err(Refusal::Ending);
        }
        let Some(generation) = self.node.generation() else {
            let wanted = ClusterId::from_bytes(&request.cluster).filter(|_| !request.previous.is_empty());
            let is_named = request.founder.as_ref().is_some_and(|founder| self.config.matches_name(founder));
            return if is_named && self.search.found_cluster() == wanted { Ok(()) } else { Err(Refusal::Stranger) };
        };
        if generation_id(&request.previous) != Some(generation) {
            return Err(Refusal::Founded);
        }
        if self.groups.has_leader() {
            return Err(Refusal::Led);
        }
        let last = self.groups.joined().and_then(|group| group.log.last());
        if last > request.last.map(log_id) { Err(Refusal::Newer) } else { Ok(()) }
    }

    /// Promises that this process takes part in a founding. Returns the raft id of this process in the new group.
    /// [`Refusal`] lists the reasons against a promise.
    async fn promise(self: &Arc<Self>, request: &pb::PromiseRequest) -> Result<RaftId, Refusal> {
        let id = generation_id(&request.group).ok_or(Refusal::Malformed)?;
        let cluster = ClusterId::from_bytes(&request.cluster).ok_or(Refusal::Malformed)?;
        let (seed, losses) = postcard::from_bytes::<(Machine, Losses)>(&request.seed).or(Err(Refusal::Malformed))?;
        let seed = seed.with_losses(losses);
        let _changing = self.groups.changing.lock().await;
        if let Some(Promised { group, .. }) = self.groups.promised() {
            return if group.id == id { Ok(group.raft_id) } else { Err(Refusal::Promised) };
        }
        self.check_founding(request)?;
        // Only the founder of a later generation names an ancestry here. The other survivors consent instead.
        let ancestry = postcard::from_bytes(&request.ancestry).unwrap_or_else(|_| Ancestry::of(id));
        let raft_id = random_raft_id().map_err(GroupError::System)?;
        let group = match RaftGroup::create(&self.groups, cluster, &ancestry, raft_id, Some(seed)).await {
            Ok(group) => group,
            Err(error) => {
                // This process cannot store raft's state, so it cannot join any new raft group. Exit if it is in no
                // cluster yet. A member of a cluster keeps running, because it may hold the last replica of some
                // messages.
                if self.node.generation().is_none() {
                    self.node.end(crate::local_node::End::storage(&error));
                }
                return Err(error.into());
            }
        };
        if request.previous.is_empty() {
            lock(&self.rivals).absentees = self.config.join.iter().cloned().collect();
        }
        self.groups.promise(group);
        tokio::spawn(self.clone().keep_promise(id));
        Ok(raft_id)
    }

    /// Waits until this process's promise to help create the raft group `id` expires. Then cancels the promise if the
    /// group's log is empty, or the founding has failed. Repeats this check for as long as the promise exists.
    async fn keep_promise(self: Arc<Self>, id: GroupId) {
        loop {
            let Some(promised) = self.groups.promised().filter(|promised| promised.group.id == id) else {
                return;
            };
            tokio::time::sleep_until(promised.expires.max(Instant::now() + timing::MEET)).await;
            if !promised.group.log.has_entries() || self.is_abandoned(&promised.group).await {
                self.release(id).await;
            }
        }
    }

    /// Cancels this process's promise to help create the raft group `id`, and deletes the group's database. Once the
    /// group's log has an entry, this happens only if the founding has failed.
    async fn release(self: &Arc<Self>, id: GroupId) {
        let _changing = self.groups.changing.lock().await;
        let Some(group) = self.groups.take_promised(|group| group.id == id) else { return };
        // Stop raft before checking whether its log is empty. Otherwise raft could accept an entry right after the
        // check, and this process would delete an entry that it has acknowledged.
        group.halt().await;
        if !group.log.has_entries() || self.is_abandoned(&group).await {
            group.retire().await;
            return;
        }
        match group.resume(&self.groups).await {
            Ok(group) => self.groups.promise(group),
            Err(error) => self.node.end(crate::local_node::End::storage(&error)),
        }
    }

    /// Whether the creation of the raft group `group` has failed permanently: raft has not applied the seed, and the voters that
    /// are left are no majority. A silent participant counts as left in it, because it may continue later.
    async fn is_abandoned(self: &Arc<Self>, group: &Arc<RaftGroup>) -> bool {
        let metrics = group.metrics();
        let membership = metrics.membership_config.membership();
        let mut voting = 0;
        for (id, peer) in membership.voter_ids().filter_map(|id| Some((id, membership.get_node(&id)?))) {
            let is_outside = |answer: pb::MeetResponse| *answer.group != group.id.0 || answer.raft != id.0;
            let has_left = id != group.raft_id && self.peers.introduce(&peer.address).await.is_some_and(is_outside);
            voting += usize::from(!has_left);
        }
        !group.is_seeded() && voting <= membership.voter_ids().count() / 2
    }
}

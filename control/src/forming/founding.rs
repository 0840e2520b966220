//! Creates a raft group, and ensures that only one of several competing attempts succeeds.
//!
//! Such an attempt is a *founding*, and the process that starts it is the *founder*. The steps are:
//!
//! 1. The founder draws a random group id. It asks every other participant to *promise* that it takes part in no other
//!    founding.
//! 2. Each process that promises draws a random id for itself as a member of the new group.
//! 3. When all have promised, the founder initializes the group, with all participants as voters.
//! 4. The first elected leader writes the initial cluster state, the *seed*, into the raft log.
//!
//! Promises alone are not enough, because they expire. A founder may collect all promises, and then be paused. When it
//! continues, the participants may already be in a second founding.
//!
//! That is why all participants are voters from the first log entry: a founding commits nothing without a majority of
//! them. A process that has accepted an entry of one founding does not take part in another one. So of two foundings
//! with the same participants, at most one can commit.
//!
//! If a founding does not succeed, a participant's own log of the new group decides when its promise ends:
//!
//! - If the log is empty, the promise ends when the founder cancels it, or when it expires.
//! - If the log has an entry, the promise ends only when every other participant has answered that it is not in this
//!   founding.

use std::collections::BTreeMap;
use std::sync::Arc;

use broky_proto::id::ClusterId;
use broky_proto::peer_v1 as pb;
use thiserror::Error;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::waiting::unreachable_address;
use crate::host::random;
use crate::ids::{group_id, log_id, pb_log_id, random_raft_id};
use crate::peer::links::CallError;
use crate::raft::group::{GroupError, RaftGroup};
use crate::raft::groups::Promised;
use crate::raft::types::{GroupId, LogId, Machine, Peer, RaftId};
use crate::shared::Shared;
use crate::timing;

/// The input for creating a raft group: its cluster, its initial state (`seed`), and its participants.
pub(crate) struct Plan {
    pub(crate) cluster: ClusterId,
    pub(crate) seed: Machine,
    /// All participants of the founding except this process.
    pub(crate) others: Vec<pb::Process>,
    /// The raft group that the new one replaces after a loss of the majority. Holds the old group's id, and the id of
    /// the last entry in this process's log of that group. `None` for a new cluster.
    pub(crate) previous: Option<(GroupId, Option<LogId>)>,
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
    #[error("still led")]
    Led,
    #[error("knows more than the founder")]
    Newer,
    #[error("malformed")]
    Malformed,
    #[error("{0}")]
    Group(#[from] GroupError),
}

impl Shared {
    /// Founds the planned raft group. Returns when raft is initialized. The cluster exists only later, when raft has
    /// applied the initial cluster state (`Plan::seed`).
    pub(crate) async fn found(self: &Arc<Self>, plan: Plan) -> Result<(), FoundingError> {
        let id = GroupId(random().map_err(GroupError::System)?);
        let (previous, last) = plan.previous.unzip();
        let request = pb::PromiseRequest {
            group: id.0.to_vec().into(),
            cluster: plan.cluster.0.to_vec().into(),
            founder: Some(self.process()),
            seed: postcard::to_stdvec(&plan.seed).map_err(|_| FoundingError::Seed)?.into(),
            previous: previous.map(|previous| previous.0.to_vec()).unwrap_or_default().into(),
            last: last.flatten().map(pb_log_id),
            release: false,
        };
        let founded = self.collect_and_initialize(&plan, id, &request).await;
        if founded.is_err() {
            let release = pb::PromiseRequest { seed: bytes::Bytes::new(), release: true, ..request };
            self.ask_promises(&plan.others, &release).await;
            self.release(id).await;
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
                Some(answer) if answer.granted => {
                    voters.insert(RaftId(answer.raft), Peer { name, address: process.address });
                }
                Some(answer) => return Err(FoundingError::Refused { name, reason: answer.reason }),
                None => return Err(FoundingError::Refused { name, reason: "no answer".to_owned() }),
            }
        }
        // At first, all participants are voters. Each takes part in one founding only, so two competing foundings
        // cannot both get a majority. Later the raft leader reduces the number of voters (`crate::steward`).
        voters.insert(mine, Peer { name: self.config.name.clone(), address: self.config.addresses.peer.clone() });
        let _changing = self.groups.changing.lock().await;
        let group = self.groups.by_id(&id.0).ok_or(FoundingError::Raft("the promise has expired".to_owned()))?;
        tracing::info!(group = %id, voters = voters.len(), cluster = %plan.cluster, "founding");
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
            let (shared, request) = (self.clone(), request.clone());
            asking.spawn(async move {
                let call = |mut client: crate::Client| async move { client.promise(request).await };
                let answer = shared.ask(&process.address, timing::CALL * 2, call).await.ok();
                (process, answer)
            });
        }
        asking.join_all().await
    }

    /// Handles a founder's request. The request asks for a promise to take part in a founding, or releases this process
    /// from its promise.
    pub(crate) async fn handle_promise(self: &Arc<Self>, request: pb::PromiseRequest) -> pb::PromiseResponse {
        if request.release {
            if let Some(id) = group_id(&request.group) {
                self.release(id).await;
            }
            return pb::PromiseResponse::default();
        }
        // A founder that its voters cannot reach would lead a cluster in which no other node can register.
        if let Some(founder) = request.founder.as_ref().filter(|_| request.previous.is_empty())
            && let Err(error) = self.try_introduce(&founder.address).await
        {
            let reason = unreachable_address(&format!("node {}", founder.name), &founder.address, &error);
            return pb::PromiseResponse { reason, ..Default::default() };
        }
        match self.promise(&request).await {
            Ok(raft) => pb::PromiseResponse { granted: true, raft: raft.0, reason: String::new() },
            Err(refusal) => pb::PromiseResponse { reason: refusal.to_string(), ..Default::default() },
        }
    }

    /// Promises that this process takes part in a founding. Returns the raft id of this process in the new group.
    /// [`Refusal`] lists the reasons against a promise.
    async fn promise(self: &Arc<Self>, request: &pb::PromiseRequest) -> Result<RaftId, Refusal> {
        let id = group_id(&request.group).ok_or(Refusal::Malformed)?;
        let cluster = ClusterId::from_bytes(&request.cluster).ok_or(Refusal::Malformed)?;
        let seed: Machine = postcard::from_bytes(&request.seed).map_err(|_| Refusal::Malformed)?;
        let _changing = self.groups.changing.lock().await;
        if let Some(Promised { group, .. }) = self.groups.promised() {
            return if group.id == id { Ok(group.raft_id) } else { Err(Refusal::Promised) };
        }
        if let Some(group) = self.groups.joined() {
            if group.cluster != cluster || group_id(&request.previous) != Some(group.id) {
                return Err(Refusal::Founded);
            }
            if group.living_leader().is_some() {
                return Err(Refusal::Led);
            }
            if group.log.last() > request.last.map(log_id) {
                return Err(Refusal::Newer);
            }
        }
        let raft_id = random_raft_id().map_err(GroupError::System)?;
        let group = match RaftGroup::create(self, cluster, id, raft_id, Some(seed)).await {
            Ok(group) => group,
            Err(error) => {
                // This process cannot store raft's state, so it cannot join any new raft group. Exit if it is in no
                // cluster yet. A member of a cluster keeps running, because it may hold the last replica of some
                // messages.
                if self.groups.joined().is_none() && self.node.me().is_none() {
                    self.node.end(crate::End::storage(&error));
                }
                return Err(error.into());
            }
        };
        self.groups.promise(group);
        tokio::spawn(self.clone().keep_promise(id));
        Ok(raft_id)
    }

    /// Waits until this process's promise to help create the raft group `id` expires. Then cancels the promise if the
    /// group's log is empty, or all other participants have left. Repeats this check for as long as the promise exists.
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
    /// group's log has an entry, this happens only if all other participants have left.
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
        match group.resume(self).await {
            Ok(group) => self.groups.promise(group),
            Err(error) => self.node.end(crate::End::storage(&error)),
        }
    }

    /// Whether the creation of the raft group `group` has failed permanently. Both conditions must hold:
    ///
    /// - Raft has not applied the initial cluster state.
    /// - Every other participant answers that it is no longer in `group`. Silence is not enough, because a paused
    ///   participant may continue later.
    async fn is_abandoned(self: &Arc<Self>, group: &Arc<RaftGroup>) -> bool {
        if group.is_seeded() {
            return false;
        }
        let metrics = group.metrics();
        for (id, peer) in metrics.membership_config.membership().nodes().filter(|(id, _)| **id != group.raft_id) {
            let address = self.known_peers.latest(&peer.name).map_or(peer.address.clone(), |process| process.address);
            match self.introduce(&address).await {
                Some(answer) if *answer.group != group.id.0 || answer.raft != id.0 => {}
                Some(_) | None => return false,
            }
        }
        true
    }

    /// Sends this process's description to the process at `address`, and returns the description of that process.
    /// `None` when no process answers.
    pub(crate) async fn introduce(self: &Arc<Self>, address: &str) -> Option<pb::MeetResponse> {
        self.try_introduce(address).await.ok()
    }

    /// Like [`introduce`](Self::introduce), but returns the error when the process does not answer.
    pub(crate) async fn try_introduce(self: &Arc<Self>, address: &str) -> Result<pb::MeetResponse, CallError> {
        // Describe this process after the dial, which can show it its own socket.
        let call = |mut client: crate::Client| async move {
            client.meet(pb::MeetRequest { me: Some(self.process()), known: self.known_peers.recent() }).await
        };
        let answer = self.ask(address, timing::CALL, call).await?;
        if let Some(process) = &answer.me {
            self.known_peers.meet(process.clone());
        }
        // An address of `--join` can belong to a load balancer, which leads the next connection to another node.
        let is_balanced = answer.me.as_ref().is_some_and(|process| process.address != address);
        if is_balanced && !answer.has_leader && self.config.join.iter().any(|given| given == address) {
            self.links.close(address);
        }
        self.known_peers.note_known(&answer.known);
        answer.me.iter().chain(&answer.located).for_each(|process| self.locate(process));
        Ok(answer)
    }
}

//! Sends raft's requests to the other members of a raft group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{LogIdOptionExt as _, RaftNetwork, RaftNetworkFactory};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::groups::Groups;
use super::types::{GroupId, Peer, RaftId, TypeConfig, Vote};
use crate::ids::pb_member;
use crate::peer::DialError;
use crate::peer::links::{CallError, Use};
use crate::timing;

/// Creates a [`Route`] to each member of one raft group.
pub(crate) struct Network {
    pub(crate) groups: Arc<Groups>,
    pub(crate) group: GroupId,
    pub(crate) me: RaftId,
}

/// Sends raft's requests from this process to one member of a raft group.
pub(crate) struct Route {
    groups: Arc<Groups>,
    group: GroupId,
    from: RaftId,
    to: RaftId,
    peer: Peer,
    /// Whether the log already says that the member has lost confirmed entries.
    is_reverted: bool,
}

/// Why a raft request to another member failed.
#[derive(Debug, Error)]
enum Failure {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("refused: {0:?}")]
    Refused(pb::RaftRefusal),
    #[error("the answer cannot be read")]
    Malformed,
    #[error("the member lacks entries that it has confirmed")]
    Reverted,
    #[error("the member is a candidate that cannot call")]
    MuteCandidate,
}

impl Failure {
    /// Whether an immediate retry would fail again.
    fn is_lasting(&self) -> bool {
        match self {
            Self::Call(CallError::Status(_) | CallError::Silent(_) | CallError::Dial(DialError::Silent(_))) => false,
            Self::Call(CallError::Dial(_))
            | Self::Refused(_)
            | Self::Malformed
            | Self::Reverted
            | Self::MuteCandidate => true,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Route;

    async fn new_client(&mut self, target: RaftId, node: &Peer) -> Route {
        Route {
            groups: self.groups.clone(),
            group: self.group,
            from: self.me,
            to: target,
            peer: node.clone(),
            is_reverted: false,
        }
    }
}

impl Route {
    /// Sends a raft request, and waits for the answer. The time limit is `usual`, or longer while the member answers
    /// slowly. A timeout starts a search for a connection through a third node.
    async fn send<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: pb::RaftKind,
        request: &Q,
        usual: Duration,
    ) -> Result<A, Failure> {
        let request = pb::RaftRequest {
            group: self.group.0.to_vec().into(),
            from: self.from.0,
            to: self.to.0,
            kind: kind.into(),
            payload: postcard::to_vec(request).map_err(|_| Failure::Malformed)?.into(),
            has_quorum: self.has_quorum(),
        };
        let address = self.groups.address_of(self.group, &self.peer);
        let call = |mut client: crate::peer::Client| async move { client.raft(request).await };
        let response = self.groups.peers.ask_for(Use::Raft, &address, usual, call).await?;
        match response.refusal() {
            pb::RaftRefusal::None => postcard::from_bytes(&response.payload).map_err(|_| Failure::Malformed),
            refusal => Err(Failure::Refused(refusal)),
        }
    }

    /// Whether the member reports that it cannot dial this process.
    async fn cannot_call(&self) -> bool {
        let Some((me, address)) = self.groups.node.node_called(&self.groups.config.name) else { return false };
        let request = pb::ProbeRequest { member: Some(pb_member(me)), address };
        let call = |mut client: crate::peer::Client| async move { client.probe(request).await };
        let answer =
            self.groups.peers.ask(&self.groups.address_of(self.group, &self.peer), timing::PROBE * 2, call).await;
        answer.is_ok_and(|response| response.reach() == pb::Reach::Silent)
    }

    /// Whether this process leads the raft group and reaches a majority of the voters.
    fn has_quorum(&self) -> bool {
        let group = self.groups.by_id(&self.group.0);
        group.is_some_and(|group| group.living_leader() == Some(self.from))
    }

    /// The index up to which the member has confirmed the log to this process, as the leader with `vote`.
    fn confirmed(&self, vote: Vote) -> Option<u64> {
        let metrics = self.groups.by_id(&self.group.0)?.raft.metrics();
        let metrics = metrics.borrow();
        metrics.replication.as_ref().filter(|_| metrics.vote == vote)?.get(&self.to)?.index()
    }
}

fn rpc_error<E: std::error::Error>(failure: &Failure) -> RPCError<RaftId, Peer, E> {
    if failure.is_lasting() {
        RPCError::Unreachable(Unreachable::new(failure))
    } else {
        RPCError::Network(NetworkError::new(failure))
    }
}

impl RaftNetwork<TypeConfig> for Route {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftId>, RPCError<RaftId, Peer, RaftError<RaftId>>> {
        let confirmed = self.confirmed(rpc.vote);
        let mut sent = self.send(pb::RaftKind::Append, &rpc, option.soft_ttl()).await;
        // openraft panics when a member lacks an entry that it has confirmed. A deliberate bug tests the simulation with that.
        let lacks_confirmed =
            matches!(sent, Ok(AppendEntriesResponse::Conflict)) && rpc.prev_log_id.index() <= confirmed;
        if lacks_confirmed && !Bug::KeepRevertedLog.is_planted() {
            let told = self.send::<(), ()>(pb::RaftKind::Reverted, &(), option.soft_ttl()).await;
            if !std::mem::replace(&mut self.is_reverted, true) {
                let is_told = told.is_ok();
                tracing::warn!(
                    node = self.peer.name,
                    is_told,
                    "the control log of a node went back: it must join with an empty one"
                );
            }
            sent = Err(Failure::Reverted);
        }
        // A voter that cannot call raises its term again and again, and would unseat each new leader. Dropping its answer is as
        // safe as a lost packet.
        if let Ok(AppendEntriesResponse::HigherVote(vote)) = &sent
            && !vote.is_committed()
            && vote.leader_id.voted_for() == Some(self.to)
            && self.cannot_call().await
        {
            sent = Err(Failure::MuteCandidate);
        }
        sent.map_err(|failure| rpc_error(&failure))
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<RaftId>, RPCError<RaftId, Peer, RaftError<RaftId, InstallSnapshotError>>> {
        let sent: Result<Result<_, InstallSnapshotError>, _> =
            self.send(pb::RaftKind::Snapshot, &rpc, option.soft_ttl()).await;
        match sent {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(RPCError::RemoteError(RemoteError::new(self.to, RaftError::APIError(error)))),
            Err(failure) => Err(rpc_error(&failure)),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftId>, RPCError<RaftId, Peer, RaftError<RaftId>>> {
        let group = self.groups.by_id(&self.group.0);
        group.iter().for_each(|group| group.is_outrun.store(false, Ordering::Relaxed));
        let sent: Result<VoteResponse<RaftId>, _> = self.send(pb::RaftKind::Vote, &rpc, option.soft_ttl()).await;
        if let (Some(group), Ok(response)) = (group, &sent) {
            group.is_outrun.fetch_or(response.last_log_id > rpc.last_log_id, Ordering::Relaxed);
            let is_rival = response.vote > rpc.vote && response.vote.leader_id.voted_for() == Some(self.to);
            let is_outdated = response.last_log_id < rpc.last_log_id && !response.vote.is_committed();
            group.lacks_only_term.fetch_or(is_rival && is_outdated, Ordering::Relaxed);
        }
        sent.map_err(|failure| rpc_error(&failure))
    }

    fn backoff(&self) -> Backoff {
        let longer = |time: &Duration| Some((*time * 2).min(timing::RAFT_BACKOFF_MAX));
        Backoff::new(std::iter::successors(Some(timing::RAFT_BACKOFF), longer))
    }
}

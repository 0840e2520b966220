//! The description that a process gives of itself in the answer to `Meet`.

use std::sync::Arc;

use broky_proto::id::{ClusterId, MapVersion};
use broky_proto::peer_v1 as pb;
use broky_ring::generation::{Ancestry, Founding, Standpoint};
use broky_ring::majority::Survivor;
use tokio::task::JoinSet;

use super::Forming;
use crate::ids::pb_member;
use crate::peer::links::CallError;
use crate::raft::ids::{log_id, pb_log_id};
use crate::raft::types::{LogId, RaftId};

/// A decoded answer to `Meet`.
pub(super) struct Met {
    /// The address at which the process has answered.
    pub(super) address: String,
    pub(super) process: pb::Process,
    /// `None` when the process is in no cluster. An answer of a release that is [too old](super::oldest) may lack it too.
    pub(super) generation: Option<(ClusterId, Ancestry)>,
    pub(super) consents: Vec<Founding>,
    pub(super) answer: pb::MeetResponse,
}

impl Met {
    pub(super) fn new(address: String, answer: pb::MeetResponse) -> Self {
        let ancestry = postcard::from_bytes(&answer.ancestry).ok();
        Self {
            address,
            process: answer.me.clone().unwrap_or_default(),
            generation: ClusterId::from_bytes(&answer.cluster).zip(ancestry),
            consents: postcard::from_bytes(&answer.consents).unwrap_or_default(),
            answer,
        }
    }

    pub(super) fn standpoint(&self) -> Option<(ClusterId, Standpoint<'_>)> {
        let (cluster, ancestry) = self.generation.as_ref()?;
        let standpoint = Standpoint {
            ancestry,
            consents: &self.consents,
            has_copies: self.answer.member.is_some() || self.answer.has_saved_copies,
            has_leader: self.answer.has_leader,
        };
        Some((*cluster, standpoint))
    }

    pub(super) fn survivor(&self) -> Survivor<RaftId, Option<LogId>> {
        let pb::MeetResponse { raft, last, has_leader, .. } = self.answer;
        Survivor { id: RaftId(raft), last: last.map(log_id), has_leader }
    }

    pub(super) fn is_at_published_address(&self) -> bool {
        self.address == self.process.address
    }
}

impl Forming {
    /// Handles a peer's `Meet` request.
    pub(crate) fn handle_meet(self: &Arc<Self>, request: pb::MeetRequest) -> pb::MeetResponse {
        if let Some(process) = request.me.filter(|process| self.config.matches_name(process)) {
            self.peers.locate(&process);
            self.peers.known().meet(process);
            self.peers.known().note_known(&request.known);
            self.note_split(request.split);
        }
        self.introduction()
    }

    /// Describes this process, its generation, and the processes that it knows.
    pub(super) fn introduction(&self) -> pb::MeetResponse {
        let map = self.node.map();
        let generation = self.node.generation();
        let group = self.groups.joined();
        // The promise to take part in a founding binds only after this process has stored a log entry of that group.
        let promised = self.groups.promised().map(|promised| promised.group);
        let bound = promised.filter(|group| generation.is_none() && group.log.has_entries());
        let [a, b, c, d, e, f, g, h, ..] = self.node.boot.0;
        let unused_id = RaftId(u64::from_be_bytes([a, b, c, d, e, f, g, h]));
        let RaftId(raft) = group.as_ref().or(bound.as_ref()).map_or(unused_id, |group| group.raft_id);
        let MapVersion(map_version) = map.version();
        let has_leader = self.groups.has_leader();
        pb::MeetResponse {
            me: Some(self.peers.process()),
            known: self.peers.known().recent(),
            located: self.peers.locations().processes(),
            cluster: self.node.cluster().map(|cluster| cluster.0.to_vec()).unwrap_or_default().into(),
            group: generation.or(bound.map(|group| group.id)).map(|id| id.0.to_vec()).unwrap_or_default().into(),
            raft,
            last: group.and_then(|group| group.log.last()).map(pb_log_id),
            has_leader,
            ancestry: postcard::to_vec(map.ancestry()).unwrap_or_default().into(),
            consents: postcard::to_vec(&self.succession.consents()).unwrap_or_default().into(),
            member: self.node.me().map(pb_member),
            map_version,
            gone: self.succession.gone(),
            is_joining: generation.is_none() && self.search.found_cluster().is_some(),
            side: self.side(has_leader),
            has_saved_copies: !self.config.predecessors.is_empty() || self.config.saved_generation.is_some(),
        }
    }

    /// Sends `Meet` to all addresses at once.
    pub(super) fn meet_all(
        self: &Arc<Self>,
        addresses: impl IntoIterator<Item = String>,
    ) -> JoinSet<(String, Result<pb::MeetResponse, CallError>)> {
        let meet = |address: String| {
            let forming = self.clone();
            async move {
                let answer = forming.peers.try_introduce(&address).await;
                (address, answer)
            }
        };
        addresses.into_iter().map(meet).collect()
    }
}

//! Handles the control plane's requests from peers.

use std::net::SocketAddr;
use std::sync::Arc;

use broky_proto::id::{MapVersion, Member};
use broky_proto::peer::{Hello, Purpose, Reply};
use broky_proto::peer_v1 as pb;
use broky_proto::peer_v1::control_server::Control;
use broky_ring::level::Level;
use broky_ring::map::MapDiff;
use openraft::error::RaftError;
use serde::Serialize;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::gossip::pull::origin_of;
use crate::host::Connection;
use crate::ids::{generation_id, member};
use crate::liveness::evidence::{NoAnswer, Suspicion};
use crate::liveness::pulse;
use crate::local_node::standing;
use crate::parts::Parts;
use crate::peer::{DialError, Gate};
use crate::raft::group::RaftGroup;
use crate::raft::propose::ProposeError;
use crate::raft::types::RaftId;

/// Handles the requests that peers send to the control plane of this node.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) parts: Arc<Parts>,
    /// When a peer's request shows that the peer has a newer map, the server sends the peer's address here. The gossip
    /// task then pulls the map from that peer.
    pub(crate) ahead: watch::Sender<Option<String>>,
}

type Answered<T> = Result<Response<T>, Status>;

fn encode(value: &impl Serialize) -> Result<bytes::Bytes, Status> {
    postcard::to_vec(value).map(Into::into).map_err(|_| Status::internal("cannot be encoded"))
}

fn decode<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    postcard::from_bytes(bytes).map_err(|_| Status::invalid_argument("cannot be decoded"))
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

#[tonic::async_trait]
impl Control for Server {
    async fn raft(&self, request: Request<pb::RaftRequest>) -> Answered<pb::RaftResponse> {
        let request = request.into_inner();
        let refuse = |refusal: pb::RaftRefusal| {
            Ok(Response::new(pb::RaftResponse { refusal: refusal.into(), payload: bytes::Bytes::new() }))
        };
        let Some(group) = self.parts.groups.by_id(&request.group) else { return refuse(pb::RaftRefusal::OtherGroup) };
        if group.raft_id.0 != request.to {
            return refuse(pb::RaftRefusal::NotMe);
        }
        if request.has_quorum {
            group.note_led();
        }
        if group.is_stalled() {
            if request.has_quorum {
                group.note_leader_while_stalled(RaftId(request.from));
            }
            // Senders pause after this refusal. After an error status, they would retry at once.
            return refuse(pb::RaftRefusal::NotMe);
        }
        let payload = match request.kind() {
            pb::RaftKind::Append => {
                encode(&group.raft.append_entries(decode(&request.payload)?).await.map_err(stopped)?)?
            }
            pb::RaftKind::Vote => {
                // Reject vote requests from processes outside the raft group. A removed member may not know of its
                // removal, and keep starting elections. Their higher terms would unseat the leader again and again.
                if !is_member(&group, RaftId(request.from)) {
                    return refuse(pb::RaftRefusal::UnknownSender);
                }
                encode(&group.raft.vote(decode(&request.payload)?).await.map_err(stopped)?)?
            }
            pb::RaftKind::Snapshot => match group.raft.install_snapshot(decode(&request.payload)?).await {
                Ok(response) => encode(&Ok::<_, openraft::error::InstallSnapshotError>(response))?,
                Err(RaftError::APIError(error)) => {
                    encode(&Err::<openraft::raft::InstallSnapshotResponse<RaftId>, _>(error))?
                }
                Err(RaftError::Fatal(error)) => return Err(stopped(error)),
            },
            pb::RaftKind::Reverted => {
                // The leader closes the connection when it has waited too long, and that would cancel this handler.
                let parts = self.parts.clone();
                tokio::spawn(async move { parts.groups.discard(&group).await });
                bytes::Bytes::new()
            }
            pb::RaftKind::Unspecified => return Err(Status::invalid_argument("no kind")),
        };
        Ok(Response::new(pb::RaftResponse { refusal: pb::RaftRefusal::None.into(), payload }))
    }

    async fn propose(&self, request: Request<pb::ProposeRequest>) -> Answered<pb::ProposeResponse> {
        let request = request.into_inner();
        let group = self.parts.groups.joined().filter(|group| group.id.0 == *request.group && group.is_leader());
        let written = match group {
            Some(group) => group.write(decode(&request.request)?).await,
            None => Err(ProposeError::NoLeader),
        };
        let (proposal, answer) = match written {
            Ok(answer) => (pb::Proposal::Applied, encode(&answer)?),
            Err(ProposeError::NoLeader) => (pb::Proposal::NotLeader, bytes::Bytes::new()),
            Err(ProposeError::Unknown) => (pb::Proposal::Unknown, bytes::Bytes::new()),
        };
        Ok(Response::new(pb::ProposeResponse { proposal: proposal.into(), answer }))
    }

    async fn meet(&self, request: Request<pb::MeetRequest>) -> Answered<pb::MeetResponse> {
        Ok(Response::new(self.parts.forming.handle_meet(request.into_inner())))
    }

    async fn foresee(&self, _: Request<pb::ForeseeRequest>) -> Answered<pb::ForeseeResponse> {
        Ok(Response::new(pb::ForeseeResponse {
            obstacle: self.parts.forming.obstacle_to_return().await.unwrap_or_default(),
        }))
    }

    async fn stalls(&self, _: Request<pb::StallsRequest>) -> Answered<pb::StallsResponse> {
        Ok(Response::new(self.parts.monitor.stalls().answer()))
    }

    async fn echo(&self, request: Request<pb::Padding>) -> Answered<pb::Padding> {
        Ok(Response::new(request.into_inner()))
    }

    async fn keep(&self, request: Request<pb::KeepRequest>) -> Answered<pb::KeepResponse> {
        Ok(Response::new(self.parts.forming.handle_keep(&request.into_inner())))
    }

    async fn abandon(&self, request: Request<pb::AbandonRequest>) -> Answered<pb::AbandonResponse> {
        self.parts.forming.handle_abandon(&request.into_inner().generation);
        Ok(Response::new(pb::AbandonResponse {}))
    }

    async fn promise(&self, request: Request<pb::PromiseRequest>) -> Answered<pb::PromiseResponse> {
        // A broken connection cancels a handler, but must not interrupt a change of this process's raft groups.
        let parts = self.parts.clone();
        let handling = tokio::spawn(async move { parts.forming.handle_promise(request.into_inner()).await });
        handling.await.map(Response::new).map_err(stopped)
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Answered<pb::JoinResponse> {
        Ok(Response::new(self.parts.forming.handle_join(request.into_inner()).await))
    }

    async fn heartbeat(&self, request: Request<pb::HeartbeatRequest>) -> Answered<pb::HeartbeatResponse> {
        let request = request.into_inner();
        let from = member(&request.me.unwrap_or_default());
        let map = self.parts.node.map();
        // An older process may have been paused while the level rose. It stays fenced.
        let is_too_old = Level(request.level) < self.parts.config.oldest_level;
        let is_stranger = is_too_old || generation_id(&request.generation) != Some(map.ancestry().id());
        let standing = match standing(&map, from) {
            _ if is_stranger => pb::Standing::NotLeader,
            pb::Standing::Ok if !self.parts.groups.joined().is_some_and(|group| group.is_leader()) => {
                pb::Standing::NotLeader
            }
            standing => standing,
        };
        if standing == pb::Standing::Ok {
            self.parts.monitor.evidence().note_heard(from);
            self.parts.monitor.evidence().heard().note_level(from, Level(request.level));
            let now = tokio::time::Instant::now();
            self.parts.monitor.evidence().heard().note_promptness(from, request.was_prompt, now);
            for heard in &request.heard {
                self.parts.monitor.evidence().heard().note_data(member(heard), now - crate::timing::HEARTBEAT);
            }
            let reports = [(request.refused, NoAnswer::Refused), (request.silent, NoAnswer::Silent)];
            for (members, how) in reports {
                for about in members.iter().map(member).filter(|about| *about != from).take(REPORTS_MAX) {
                    self.parts.monitor.evidence().suspect(Suspicion { member: about, how, by: Some(from) });
                }
            }
        }
        let MapVersion(map_version) = map.version();
        Ok(Response::new(pb::HeartbeatResponse { standing: standing.into(), map_version }))
    }

    async fn succeed(&self, request: Request<pb::SucceedRequest>) -> Answered<pb::SucceedResponse> {
        self.parts.duties.succeed(&request.into_inner());
        Ok(Response::new(pb::SucceedResponse {}))
    }

    async fn pull_map(&self, request: Request<pb::PullMapRequest>) -> Answered<pb::PullMapResponse> {
        let request = request.into_inner();
        self.parts.gossip.handle_clocks(request.clocks.as_ref());
        let since = MapVersion(request.since);
        let map = self.parts.node.map();
        if since > map.version() && !request.address.is_empty() {
            self.ahead.send_replace(Some(request.address));
        }
        let diff: MapDiff = map.diff(since);
        let origin = Some(origin_of(&diff));
        let diff = encode(&(&diff, &diff.losses))?;
        let gossip = &self.parts.gossip;
        Ok(Response::new(pb::PullMapResponse { diff, clocks: gossip.own_clocks(), origin, vote: gossip.own_vote() }))
    }

    async fn report(&self, request: Request<pb::ReportRequest>) -> Answered<pb::ReportResponse> {
        let report = match self.parts.reporter.get() {
            Some(reporter) => reporter(request.into_inner().question).await,
            None => None,
        };
        Ok(Response::new(pb::ReportResponse { report: report.unwrap_or_default() }))
    }

    async fn probe(&self, request: Request<pb::ProbeRequest>) -> Answered<pb::ProbeResponse> {
        let request = request.into_inner();
        let about = member(&request.member.unwrap_or_default());
        // Probe only addresses of the map. Otherwise a peer could use this node as a port scanner.
        let is_known = self.parts.node.map().nodes().any(|(_, node)| node.addresses.peer == request.address);
        if !is_known {
            return Err(Status::not_found("no node has this address"));
        }
        let reach = match self.parts.peers.probe(about, &request.address).await {
            Ok(()) => pb::Reach::Ok,
            Err(error) if error.is_gone() => pb::Reach::Refused,
            Err(DialError::Silent(_)) => pb::Reach::Silent,
            // An I/O error, such as a missing route or a failed name lookup, may be this node's own fault. So ignore
            // the error if the probed process is the raft leader and has just contacted this node.
            Err(DialError::Io(_)) if self.parts.monitor.hears(about) => pb::Reach::Ok,
            Err(DialError::Io(_)) => pb::Reach::Silent,
            // All other errors mean that some process answers at the address. That may be the probed process, so report
            // it as reachable.
            Err(_) => pb::Reach::Ok,
        };
        Ok(Response::new(pb::ProbeResponse { reach: reach.into() }))
    }
}

impl Gate for Parts {
    fn admit(&self, hello: &Hello) -> Reply {
        let ours = self.node.cluster();
        if let (Some(ours), Some(theirs)) = (ours, hello.cluster)
            && ours != theirs
        {
            return Reply::OtherCluster;
        }
        if ours.is_none() && hello.cluster.is_some() {
            self.forming.note_call();
        }
        let map = self.node.map();
        let is_possible = match (hello.purpose, hello.to) {
            (Purpose::Control | Purpose::Data, None) => true,
            (Purpose::Control | Purpose::Data | Purpose::Pulse | Purpose::Shared, to) => to == self.node.me(),
            (Purpose::Detour, to) => to.is_some_and(|to| map.is_current(to)),
        };
        if !is_possible {
            return Reply::NotMe;
        }
        let Some(from) = hello.from.filter(|_| ours.is_some()) else {
            // The sender is not registered, or this node has no cluster yet. Accept only control connections, which
            // processes need to found or join a cluster.
            return if hello.purpose == Purpose::Control { Reply::Ok } else { Reply::OtherCluster };
        };
        match standing(&map, from) {
            pb::Standing::Replaced => {
                Reply::Replaced(map.node(from.node).map(|node| node.incarnation).unwrap_or_default())
            }
            pb::Standing::Forgotten => Reply::Forgotten,
            pb::Standing::Ok | pb::Standing::NotLeader | pb::Standing::Unspecified => Reply::Ok,
        }
    }

    async fn answer_pulses(self: Arc<Self>, stream: Connection) {
        pulse::answer_pulses(self.monitor.clone(), stream).await;
    }

    fn place_of(&self, member: Member) -> Option<String> {
        let map = self.node.map();
        let node = map.node(member.node).filter(|node| node.incarnation == member.incarnation)?;
        Some(self.peers.locations().of(&node.addresses.peer).unwrap_or_else(|| node.addresses.peer.clone()))
    }

    fn note_local(&self, local: SocketAddr) {
        self.peers.locations().note_local(local);
    }
}

/// How many unreachable peers one heartbeat may report at most.
const REPORTS_MAX: usize = 64;

/// Whether the raft id `from` belongs to a member of the group. A process that does not know the members yet accepts
/// every sender.
fn is_member(group: &RaftGroup, from: RaftId) -> bool {
    let metrics = group.metrics();
    let membership = metrics.membership_config.membership();
    membership.nodes().next().is_none() || membership.get_node(&from).is_some()
}

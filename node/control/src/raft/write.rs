//! The raft leader appends entries to the control log.

use std::time::Duration;

use broky_proto::id::Member;
use broky_ring::command::{Command, Outcome};
use broky_ring::level::Level;
use broky_ring::map::ClusterMap;
use broky_ring::state::RegisterRefusal;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{LogIdOptionExt as _, ServerState};
use tokio::sync::MutexGuard;

use super::group::RaftGroup;
use super::propose::ProposeError;
use super::store::LogStore;
use super::types::{Answer, Metrics, Raft, RaftId, Request};
use crate::timing;

/// A raft leader that hears no quorum appends nothing while this many entries are not applied.
const UNHEARD_ENTRIES_MAX: u64 = 3;

/// The answer to a registration.
pub(crate) enum Admission {
    Registered(Member),
    Refused(RegisterRefusal),
    /// The cluster has this higher feature level.
    TooOld(Level),
    /// The process must ask again, for this reason.
    Later(String),
}

impl RaftGroup {
    /// Appends an entry to the log, and waits for the entry's outcome. Only the raft leader can do this.
    ///
    /// A command that can begin a lineage follows its [preparation](broky_ring::state::ClusterState::preparation).
    pub(crate) async fn write(&self, request: Request) -> Result<Answer, ProposeError> {
        let (Request::Command(command) | Request::Register { command, .. }) = &request else {
            return self.append(request).await;
        };
        if !command.may_begin_lineage() {
            return self.append(request).await;
        }
        let _planning = self.begin_planning().await?;
        self.append_prepared(command, request.clone()).await
    }

    /// Registers a process of this feature level under a raft id, unless `reason_to_wait` finds one. No other registration comes
    /// in between.
    pub(crate) async fn register(
        &self,
        command: Command,
        raft: RaftId,
        level: Level,
        reason_to_wait: impl FnOnce(&Command) -> Option<String>,
    ) -> Result<Admission, ProposeError> {
        let _planning = self.begin_planning().await?;
        let needed = self.replicated.with(|machine| machine.state().map().level());
        if level < needed {
            return Ok(Admission::TooOld(needed));
        }
        if let Some(reason) = reason_to_wait(&command) {
            return Ok(Admission::Later(reason));
        }
        match self.append_prepared(&command, Request::Register { command: command.clone(), raft }).await? {
            Answer::Outcome(Outcome::Register(Ok(registration))) => Ok(Admission::Registered(registration.member)),
            Answer::Outcome(Outcome::Register(Err(refusal))) => Ok(Admission::Refused(refusal)),
            Answer::Outcome(_) | Answer::None | Answer::Seeded => Err(ProposeError::Unknown),
        }
    }

    /// Raises the cluster's level to the one that `common` finds for all nodes of a map. No registration comes in between.
    /// Returns false when that level is not higher.
    pub(crate) async fn raise(&self, common: impl Fn(&ClusterMap) -> Option<Level>) -> Result<bool, ProposeError> {
        let higher = || {
            let map = self.replicated.map().borrow().clone();
            common(&map).filter(|level| *level > map.level())
        };
        if higher().is_none() {
            return Ok(false);
        }
        let _planning = self.begin_planning().await?;
        let Some(level) = higher() else { return Ok(false) };
        self.append(Request::Command(Command::Raise { level })).await?;
        tracing::info!(%level, "all nodes have a new feature level: older ones cannot join any more");
        Ok(true)
    }

    /// The caller holds [`Self::planning`].
    async fn append_prepared(&self, command: &Command, request: Request) -> Result<Answer, ProposeError> {
        let preparation = || self.replicated.with(|machine| machine.state().preparation(command));
        let steps = preparation();
        let is_prepared = steps.is_empty();
        for step in steps {
            self.append(Request::Command(step)).await.or(Err(ProposeError::NoLeader))?;
        }
        // An eviction or a drain can come between the steps. The proposer then retries.
        if !is_prepared && preparation().iter().any(|step| matches!(step, Command::Reassign { .. })) {
            return Err(ProposeError::NoLeader);
        }
        self.append(request).await
    }

    /// Takes [`Self::planning`], and waits until the state has the entries so far. A new leader may not have applied them yet.
    async fn begin_planning(&self) -> Result<MutexGuard<'_, ()>, ProposeError> {
        self.check_lead()?;
        let beginning = async {
            let planning = self.planning.lock().await;
            let last = self.log.last().index();
            let is_ready = |it: &Metrics| it.last_applied.index() >= last || it.state != ServerState::Leader;
            self.raft.metrics().wait_for(is_ready).await.ok()?;
            Some(planning)
        };
        let limit = self.patience.limit_for_all(timing::COMMIT);
        tokio::time::timeout(limit, beginning).await.ok().flatten().ok_or(ProposeError::NoLeader)
    }

    async fn append(&self, request: Request) -> Result<Answer, ProposeError> {
        self.check_lead()?;
        write(&self.raft, &self.log, request, self.patience.limit_for_all(timing::COMMIT)).await
    }

    fn check_lead(&self) -> Result<(), ProposeError> {
        if self.is_stalled() || self.is_without_quorum() { Err(ProposeError::NoLeader) } else { Ok(()) }
    }

    /// Whether more entries would only lengthen the log. A new leader has not heard its quorum yet, so it may append a few.
    fn is_without_quorum(&self) -> bool {
        let metrics = self.metrics();
        let unapplied = metrics.last_log_index.unwrap_or(0).saturating_sub(metrics.last_applied.index().unwrap_or(0));
        unapplied >= UNHEARD_ENTRIES_MAX && self.living_leader().is_none()
    }
}

async fn write(raft: &Raft, log: &LogStore, request: Request, limit: Duration) -> Result<Answer, ProposeError> {
    let truncations = log.truncations();
    match tokio::time::timeout(limit, raft.client_write(request)).await {
        Ok(Ok(response)) => Ok(response.data),
        // `ForwardToLeader` from openraft has two meanings:
        // - The entry was never appended, so the proposal has certainly failed.
        // - The entry was appended, and a new leader then truncated the local log. Another voter may still hold the
        //   entry and commit it later, so the outcome is unknown.
        //
        // An unchanged count of truncations proves the first case.
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) if log.truncations() == truncations => {
            Err(ProposeError::NoLeader)
        }
        Ok(Err(RaftError::APIError(_) | RaftError::Fatal(_))) | Err(_) => Err(ProposeError::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use broky_proto::id::{ClusterId, NodeId};
    use openraft::error::{InstallSnapshotError, RPCError, Unreachable};
    use openraft::network::RPCOption;
    use openraft::raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
        VoteResponse,
    };
    use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftNetwork, RaftNetworkFactory};

    use super::*;
    use crate::raft::group::raft_config;
    use crate::raft::store::{Header, MachineStore, Store};
    use crate::raft::types::{GroupId, Peer, TypeConfig, Vote};

    const DEADLINE: Duration = Duration::from_secs(30);

    /// A fake network for a raft leader under test. The other members grant every vote, and accept no log entries.
    struct Voters;

    type Failed<E> = RPCError<RaftId, Peer, RaftError<RaftId, E>>;

    fn unreachable<E: std::error::Error>() -> Failed<E> {
        RPCError::Unreachable(Unreachable::new(&std::io::Error::other("cut off")))
    }

    impl RaftNetworkFactory<TypeConfig> for Voters {
        type Network = Self;

        async fn new_client(&mut self, _: RaftId, _: &Peer) -> Self {
            Self
        }
    }

    impl RaftNetwork<TypeConfig> for Voters {
        async fn append_entries(
            &mut self,
            _: AppendEntriesRequest<TypeConfig>,
            _: RPCOption,
        ) -> Result<AppendEntriesResponse<RaftId>, RPCError<RaftId, Peer, RaftError<RaftId>>> {
            Err(unreachable())
        }

        async fn install_snapshot(
            &mut self,
            _: InstallSnapshotRequest<TypeConfig>,
            _: RPCOption,
        ) -> Result<InstallSnapshotResponse<RaftId>, Failed<InstallSnapshotError>> {
            Err(unreachable())
        }

        async fn vote(
            &mut self,
            request: VoteRequest<RaftId>,
            _: RPCOption,
        ) -> Result<VoteResponse<RaftId>, RPCError<RaftId, Peer, RaftError<RaftId>>> {
            Ok(VoteResponse { vote: request.vote, vote_granted: true, last_log_id: None })
        }
    }

    async fn member() -> (Raft, LogStore) {
        let header = Header::new(ClusterId([1; 16]), GroupId([2; 16]), RaftId(1), "a".to_owned());
        let store = Store::create(None, &header).unwrap();
        let (log, machine) = (LogStore::new(store.clone()), MachineStore::load(store, None).unwrap());
        let raft = Raft::new(RaftId(1), Arc::new(raft_config()), Voters, log.clone(), machine).await.unwrap();
        (raft, log)
    }

    fn request() -> Request {
        Request::Command(Command::Undrain { node: NodeId(1) })
    }

    #[tokio::test]
    async fn proposal_that_a_new_leader_cuts_from_the_log_may_be_committed_later() {
        let (raft, log) = member().await;
        let voters: BTreeMap<RaftId, Peer> = (1..=3).map(|id| (RaftId(id), Peer::default())).collect();
        raft.initialize(voters).await.unwrap();
        raft.wait(Some(DEADLINE)).state(ServerState::Leader, "it is elected").await.unwrap();
        // The log will hold the membership at index 0, the first entry of the leader at 1, and the proposal at 2.
        let proposed = 2;
        let usurp = async {
            while log.last().index() < Some(proposed) {
                tokio::task::yield_now().await;
            }
            let appended = log.behind(None).unwrap();
            let term = raft.metrics().borrow().current_term + 1;
            let leader = CommittedLeaderId::new(term, RaftId(2));
            let entry = |index| Entry { log_id: LogId::new(leader, index), payload: EntryPayload::Blank };
            let entries = AppendEntriesRequest {
                vote: Vote::new_committed(term, RaftId(2)),
                prev_log_id: appended.iter().map(|entry| entry.log_id).find(|id| id.index + 1 == proposed),
                entries: vec![entry(proposed)],
                leader_commit: None,
            };
            raft.append_entries(entries).await.unwrap()
        };
        let (outcome, _) = tokio::join!(write(&raft, &log, request(), DEADLINE), usurp);
        assert_eq!(outcome, Err(ProposeError::Unknown));
    }

    #[tokio::test]
    async fn proposal_to_a_member_that_does_not_lead_is_never_committed() {
        let (raft, log) = member().await;
        assert_eq!(write(&raft, &log, request(), DEADLINE).await, Err(ProposeError::NoLeader));
    }
}

//! Transfers the leadership of the raft group to another voter, when the leader is being drained, set aside or blocked.
//!
//! openraft 0.9 has no operation for this, so the leader asks all other voters at once to begin an election. Asking
//! only one is not enough: a voter that has recently heard a leader rejects every candidate, until it has been a
//! candidate itself.
//!
//! The leader chooses one voter as its successor. That voter has the whole log, so raft allows the others to vote for
//! it. Only the successor repeats its election, until there is a new leader. The old leader proposes nothing in the
//! meantime, and learns from raft that it no longer leads.

use std::sync::Arc;
use std::time::Duration;

use broky_proto::peer_v1 as pb;
use openraft::LogIdOptionExt as _;

use super::Duties;
use crate::liveness::resignation::ask_for_election;
use crate::raft::group::RaftGroup;
use crate::raft::types::{Metrics, RaftId};
use crate::timing;

/// The pause between two elections that the chosen successor starts during a handover.
const PERIOD: Duration = Duration::from_millis(100);
/// The chosen successor starts at most this many elections per request. If all fail, raft begins further ones by its own timeout.
const ELECTIONS_MAX: u32 = 10;

impl Duties {
    /// Hands over the lead of the raft group: asks the other voters to elect a member for which `candidates` is true.
    /// Waits until another process leads, but not much longer than a second.
    pub(crate) async fn resign(self: &Arc<Self>, group: &RaftGroup, candidates: impl Fn(&RaftId) -> bool) {
        let metrics = group.metrics();
        // Choose a successor that has the whole log, because a voter rejects a candidate whose log is behind its own.
        let Some(successor) = with_whole_log(&metrics).find(|id| candidates(id)) else {
            return tokio::time::sleep(timing::RETRY).await;
        };
        tracing::info!("this node is being drained, set aside or blocked: another one is to lead the raft group");
        ask_for_election(&self.peers, group, successor).await;
        group.wait_for_successor(metrics.vote, PERIOD * ELECTIONS_MAX).await;
    }

    /// Starts a raft election at the request of a raft leader that resigns. If this process is the chosen
    /// successor, it retries until a new leader is known, up to [`ELECTIONS_MAX`] elections in total.
    pub(crate) fn succeed(&self, request: &pb::SucceedRequest) {
        let (old, successor) = (RaftId(request.leader), RaftId(request.successor));
        let Some(group) = self.groups.joined().filter(|group| group.id.0 == *request.group) else { return };
        let vote = group.metrics().vote;
        // A blocked leader may not learn of the election. Its further requests would unseat the winner.
        if vote.leader_id.voted_for() == Some(old) {
            let count = if group.raft_id == successor { ELECTIONS_MAX } else { 1 };
            tokio::spawn(async move { group.campaign(vote, count, PERIOD).await });
        }
    }
}

/// The members of the raft group that have replicated the raft leader's whole log.
fn with_whole_log(metrics: &Metrics) -> impl Iterator<Item = RaftId> {
    let has_all = |(id, matched): (&RaftId, &Option<crate::raft::types::LogId>)| {
        (matched.index() >= metrics.last_log_index).then_some(*id)
    };
    metrics.replication.iter().flatten().filter_map(has_all)
}

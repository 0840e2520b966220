//! A raft leader asks the other voters to elect its successor.

use std::sync::Arc;

use broky_proto::peer_v1 as pb;
use tokio::task::JoinSet;

use crate::peer::Peers;
use crate::peer::links::Use;
use crate::raft::group::RaftGroup;
use crate::raft::types::RaftId;
use crate::timing;

/// Hands over the lead of a raft leader that can commit nothing. So no voter may have its whole log.
pub(super) async fn give_up_lead(peers: &Arc<Peers>, group: &RaftGroup) {
    let matched = group.metrics().replication.unwrap_or_default();
    let others = group.voters().into_iter().filter(|id| *id != group.raft_id);
    if let Some(successor) = others.max_by_key(|id| matched.get(id).copied().flatten()) {
        ask_for_election(peers, group, successor).await;
    }
}

pub(crate) async fn ask_for_election(peers: &Arc<Peers>, group: &RaftGroup, successor: RaftId) {
    let metrics = group.metrics();
    let membership = metrics.membership_config.membership();
    let mut asking = JoinSet::new();
    for peer in membership.voter_ids().filter(|id| *id != group.raft_id).filter_map(|id| membership.get_node(&id)) {
        let request =
            pb::SucceedRequest { group: group.id.0.to_vec().into(), leader: group.raft_id.0, successor: successor.0 };
        let (peers, address) = (peers.clone(), peer.address.clone());
        asking.spawn(async move {
            let call = |mut client: crate::peer::Client| async move { client.succeed(request).await };
            // Ignore an error, because the handover can succeed without this voter.
            let _ = peers.ask_for(Use::Small, &address, timing::CALL, call).await;
        });
    }
    asking.join_all().await;
}

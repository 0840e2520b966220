//! Replaces a raft group that has lost its majority for good.
//!
//! A member without a raft leader asks all known processes for their state. [`broky_ring::majority`] decides from the
//! answers whether this process founds a new group, and this module carries out that decision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broky_proto::peer_v1 as pb;
use broky_ring::majority::{self, PATIENCE, Standing, Survivor, Verdict};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::founding::Plan;
use crate::ids::log_id;
use crate::raft::group::RaftGroup;
use crate::raft::types::{LogId, RaftId};
use crate::shared::{Shared, lock};
use crate::timing;

type Answer = majority::Answer<RaftId, Option<LogId>>;

/// Founds a new raft group when the current one has lost its majority for good. Runs until the node stops.
pub(crate) async fn keep_ready(shared: Arc<Shared>) {
    let mut leaderless: Option<Instant> = None;
    while !shared.node.has_ended() {
        shared.quiet.rest(timing::HEARTBEAT).await;
        let group = shared.groups.joined().filter(|group| group.is_seeded() && group.living_leader().is_none());
        let Some(group) = group.filter(|_| shared.groups.promised().is_none()) else {
            leaderless = None;
            lock(&shared.awaited_voters).clear();
            continue;
        };
        let since = *leaderless.get_or_insert_with(Instant::now);
        if since.elapsed() < PATIENCE {
            continue;
        }
        let (processes, answers): (Vec<_>, Vec<_>) = meet_all(&shared, &group).await.into_iter().unzip();
        let me = Survivor {
            id: group.raft_id,
            last: group.log.last(),
            has_leader: false,
            knew_every_decision: shared.knew_every_decision(&group),
        };
        match majority::decide(&shared.config.name, me, &group.named_voters(), &answers) {
            Verdict::Stay => {}
            Verdict::Leave => {
                tracing::info!(group = %group.id, "the cluster continues in another raft group");
                shared.groups.leave(group.id).await;
            }
            Verdict::Await(unaccounted) => {
                let mut awaited = lock(&shared.awaited_voters);
                if *awaited != unaccounted {
                    tracing::warn!(
                        ?unaccounted,
                        "the raft group has lost its majority; nothing can be decided before these return"
                    );
                    *awaited = unaccounted;
                }
            }
            Verdict::Found { others, is_in_doubt } => {
                let others = others.into_iter().filter_map(|at| processes.get(at).cloned()).collect();
                found(&shared, &group, me.last, others, is_in_doubt).await;
            }
        }
    }
}

/// Founds a new raft group with the processes `others`. `last` is the newest log entry of this process.
async fn found(
    shared: &Arc<Shared>,
    group: &RaftGroup,
    last: Option<LogId>,
    others: Vec<pb::Process>,
    is_in_doubt: bool,
) {
    let Ok(machine) = group.newest_state() else { return };
    if is_in_doubt {
        let known = shared.describe_contact(group);
        tracing::warn!(
            known,
            "no survivor was in contact when the majority was lost: every vbucket begins a new lineage"
        );
    }
    let heard = shared.node.map();
    let is_outdated = !is_in_doubt && machine.state().may_be_outdated(&heard);
    if is_outdated {
        tracing::warn!("the survivors may lack a decision of the lost majority: every vbucket begins a new lineage");
    }
    let seed = machine.refounded(is_in_doubt || is_outdated, heard.version());
    let plan = Plan { cluster: group.cluster, seed, others, previous: Some((group.id, last)) };
    if let Err(error) = shared.found(plan).await {
        tracing::info!(%error, "the raft group was not re-founded yet");
    }
}

/// Sends a `Meet` request to every raft group member, every node of the cluster map, and every process that was
/// recently in contact. Returns their answers.
///
/// A process that has just restarted also asks at `--join`, because the published names may not lead to the others.
async fn meet_all(shared: &Arc<Shared>, group: &Arc<RaftGroup>) -> Vec<(pb::Process, Answer)> {
    let metrics = group.metrics();
    let members = metrics.membership_config.membership().nodes().map(|(_, peer)| peer.address.clone());
    let map = shared.node.map();
    let nodes = map.nodes().map(|(_, node)| node.addresses.peer.clone());
    let met = shared.known_peers.recent().into_iter().map(|process| process.address);
    let given = shared.node.me().is_none().then(|| shared.places()).into_iter().flatten();
    let addresses: BTreeSet<String> = members.chain(nodes).chain(met).chain(given).collect();
    let mut meeting = JoinSet::new();
    for address in addresses.into_iter().filter(|address| *address != shared.config.addresses.peer) {
        let shared = shared.clone();
        meeting.spawn(async move { shared.introduce(&address).await });
    }
    let answers = meeting.join_all().await.into_iter().flatten().filter_map(|answer| {
        let standing = if *answer.group == group.id.0 {
            Standing::Member(Survivor {
                id: RaftId(answer.raft),
                last: answer.last.map(log_id),
                has_leader: answer.has_leader,
                knew_every_decision: answer.knew_every_decision,
            })
        } else if *answer.cluster == group.cluster.0 && answer.has_leader {
            Standing::Elsewhere
        } else {
            Standing::Outside
        };
        let process = answer.me?;
        let name = process.name.clone();
        Some((process, Answer { name, standing }))
    });
    // One process may answer at several addresses. Keep one answer of each process.
    let unique: BTreeMap<_, _> = answers.map(|answer| (answer.0.boot.to_vec(), answer)).collect();
    unique.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_log_is_the_one_that_raft_would_elect() {
        let last = |term, leader, index| Some(log_id(pb::LogId { term, leader, index }));
        // openraft allows two leaders in one term, and the leader with the higher id supersedes the other. So the log
        // from leader 9 is newer than the longer log from leader 3.
        assert!(last(2, 9, 10) > last(2, 3, 12));
        assert!(last(3, 1, 4) > last(2, 9, 10));
    }
}

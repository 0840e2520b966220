//! Replaces a raft group that has lost its majority for good.
//!
//! Without a disk, a process that restarts does not know how it voted before. So it returns under a new raft id, and
//! the old id never votes again. When most voters die at once, the group can therefore never elect a leader again. But
//! each surviving member still has a copy of the cluster state. The survivor with the newest log founds a new group
//! from its copy.
//!
//! If the old group could still elect a leader, two groups would control one cluster. To rule that out, the founder
//! needs an answer for *every* old voter, not only for a majority. Either the voter itself answers, or a newer process
//! with the same node name answers, which proves that the voter is dead. These processes and all other answering
//! members join the new group, and thereby leave the old one. A learner that did not answer leaves the old group later,
//! when it finds the new one.
//!
//! Raft log entries that only dead members had stored are lost. Leader epochs and process incarnations derive from raft
//! log indices, and must stay unique. So the new group skips every index that the old group can have used.
//!
//! If no survivor was in contact with a raft leader when the majority was lost, the survivors may lack acknowledged
//! messages ([`super::contact`]). In that case every vbucket begins a new lineage at higher offsets, and readers are
//! notified of the loss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::peer_v1 as pb;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::founding::Plan;
use crate::ids::log_id;
use crate::raft::group::RaftGroup;
use crate::raft::types::{LogId, Peer, RaftId};
use crate::shared::Shared;
use crate::timing;

/// When the raft group has had no leader for this long, this process begins to look for the other survivors.
const PATIENCE: Duration = Duration::from_millis(500);

/// Founds a new raft group when the current one has lost its majority for good. Runs until the node stops.
pub(crate) async fn keep_ready(shared: Arc<Shared>) {
    let (mut leaderless, mut awaited): (Option<Instant>, _) = (None, Vec::new());
    while !shared.node.has_ended() {
        shared.quiet.rest(timing::HEARTBEAT).await;
        let group = shared.groups.joined().filter(|group| group.is_seeded() && group.living_leader().is_none());
        let Some(group) = group.filter(|_| shared.groups.promised().is_none()) else {
            leaderless = None;
            awaited.clear();
            continue;
        };
        let since = *leaderless.get_or_insert_with(Instant::now);
        if since.elapsed() < PATIENCE {
            continue;
        }
        let answers = meet_all(&shared, &group).await;
        if answers.iter().any(|answer| answer.is_elsewhere) {
            tracing::info!(group = %group.id, "the cluster continues in another raft group");
            shared.groups.leave(group.id).await;
        } else if let Some(plan) = plan(&shared, &group, &answers, &mut awaited)
            && let Err(error) = shared.found(plan).await
        {
            tracing::info!(%error, "the raft group was not re-founded yet");
        }
    }
}

/// The state that another process reports in its answer to a `Meet` request.
#[derive(Clone, Debug)]
struct Answer {
    process: pb::Process,
    /// The id of the answering process in its own raft group.
    raft: RaftId,
    /// Whether the answering process is in our raft group.
    is_in_group: bool,
    /// Whether the answering process is in another raft group of this cluster, and that group has a leader.
    is_elsewhere: bool,
    /// The newest log entry that the process has.
    last: Option<LogId>,
    /// Whether the answering process is in our raft group, and is in contact with a leader of that group.
    has_leader: bool,
    knew_every_decision: bool,
}

/// The plan for a new raft group. `None` unless the old group has lost its majority for good and this process has the
/// newest log. `awaited` has the missing voters that the log has already named.
fn plan(shared: &Arc<Shared>, group: &RaftGroup, answers: &[Answer], awaited: &mut Vec<String>) -> Option<Plan> {
    let metrics = group.metrics();
    let membership = metrics.membership_config.membership();
    if answers.iter().any(|answer| answer.has_leader) {
        return None;
    }
    let mine = group.log.last();
    let members: BTreeMap<RaftId, &Answer> =
        answers.iter().filter(|answer| answer.is_in_group).map(|answer| (answer.raft, answer)).collect();
    let lives = |id: &RaftId| *id == group.raft_id || members.contains_key(id);
    let has_quorum = membership
        .get_joint_config()
        .iter()
        .all(|voters| voters.iter().filter(|id| lives(id)).count() > voters.len() / 2);
    if has_quorum {
        return None;
    }
    let missing: Vec<&Peer> =
        membership.voter_ids().filter(|id| !lives(id)).filter_map(|id| membership.get_node(&id)).collect();
    let unaccounted = unaccounted(&missing, &shared.config.name, answers);
    if !unaccounted.is_empty() {
        if *awaited != unaccounted {
            tracing::warn!(
                ?unaccounted,
                "the raft group has lost its majority; nothing can be decided before these return"
            );
            *awaited = unaccounted.into_iter().map(str::to_owned).collect();
        }
        return None;
    }
    if !is_newest(mine, group.raft_id, members.values().copied()) {
        return None;
    }
    let heirs = missing.iter().filter_map(|peer| heir(&peer.name, answers)).filter(|heir| !heir.is_in_group);
    let others = members.values().copied().chain(heirs).map(|answer| answer.process.clone()).collect();
    let machine = group.newest_state().ok()?;
    // This process has the newest log of all survivors. So if any survivor had every entry that the old raft group
    // committed, this process has them all too.
    let knew_every_decision =
        shared.knew_every_decision(group) || members.values().any(|answer| answer.knew_every_decision);
    if !knew_every_decision {
        let known = shared.describe_contact(group);
        tracing::warn!(
            known,
            "no survivor was in contact when the majority was lost: every vbucket begins a new lineage"
        );
    }
    let seed = machine.refounded(!knew_every_decision);
    Some(Plan { cluster: group.cluster, seed, others, previous: Some((group.id, mine)) })
}

/// Whether this process has the newest log, in raft's order. Among processes with equal logs, the smallest raft id
/// wins.
fn is_newest<'a>(mine: Option<LogId>, me: RaftId, mut others: impl Iterator<Item = &'a Answer>) -> bool {
    others.all(|other| (other.last, me) <= (mine, other.raft))
}

/// Finds the answer of a process with the node name `name`. Callers pass the name of a missing voter, to find the
/// process that has replaced that voter. The new process may already be a learner of the raft group.
fn heir<'a>(name: &str, answers: &'a [Answer]) -> Option<&'a Answer> {
    answers.iter().find(|answer| answer.process.name == name)
}

/// The node names of the `missing` voters that may still be alive. A voter is certainly dead when a newer process has
/// the same node name. That can be a process in `answers`, or this process, which has the node name `me`.
fn unaccounted<'a>(missing: &[&'a Peer], me: &str, answers: &[Answer]) -> Vec<&'a str> {
    let names = missing.iter().map(|peer| peer.name.as_str());
    names.filter(|name| *name != me && heir(name, answers).is_none()).collect()
}

/// Sends a `Meet` request to every raft group member, every node of the cluster map, and every process that was
/// recently in contact. Returns their answers.
///
/// A process that has just restarted also asks at `--join`, because the published names may not lead to the others.
async fn meet_all(shared: &Arc<Shared>, group: &Arc<RaftGroup>) -> Vec<Answer> {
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
        let is_in_group = *answer.group == group.id.0;
        let (raft, last) = (RaftId(answer.raft), answer.last.map(log_id));
        let is_ours = *answer.cluster == group.cluster.0;
        Some(Answer {
            process: answer.me?,
            raft,
            is_in_group,
            is_elsewhere: is_ours && !is_in_group && answer.has_leader,
            last,
            has_leader: is_in_group && answer.has_leader,
            knew_every_decision: answer.knew_every_decision,
        })
    });
    // One process may answer at several addresses. Keep one answer of each process.
    let unique: BTreeMap<_, _> = answers.map(|answer| (answer.process.boot.to_vec(), answer)).collect();
    unique.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(name: &str) -> Answer {
        Answer {
            process: pb::Process { name: name.to_owned(), ..pb::Process::default() },
            raft: RaftId(1),
            is_in_group: false,
            is_elsewhere: false,
            last: None,
            has_leader: false,
            knew_every_decision: false,
        }
    }

    #[test]
    fn newest_log_is_the_one_that_raft_would_elect() {
        let last = |term, leader, index| Some(log_id(pb::LogId { term, leader, index }));
        let is_newest = |mine: Option<LogId>, me, other: Option<LogId>| {
            is_newest(mine, RaftId(me), [Answer { last: other, raft: RaftId(5), ..answer("b") }].iter())
        };
        // openraft allows two leaders in one term, and the leader with the higher id supersedes the other. So the log
        // from leader 9 is newer than the longer log from leader 3.
        assert!(is_newest(last(2, 9, 10), 7, last(2, 3, 12)));
        assert!(!is_newest(last(2, 3, 12), 7, last(2, 9, 10)));
        assert!(is_newest(last(3, 1, 4), 7, last(2, 9, 10)));
        // When the logs are equal, the process with the smaller id counts as the newest.
        assert!(is_newest(last(2, 9, 10), 4, last(2, 9, 10)) && !is_newest(last(2, 9, 10), 6, last(2, 9, 10)));
    }

    #[test]
    fn any_newer_process_of_its_node_proves_a_voter_dead() {
        let peer = |name: &str| Peer { name: name.to_owned(), address: String::new() };
        let [a, b, c] = ["a", "b", "c"].map(peer);
        let missing = [&a, &b, &c];
        assert_eq!(unaccounted(&missing, "d", &[answer("b")]), ["a", "c"]);
        // Now this process is itself the restarted node a, and already a learner. That proves the old voter of node a
        // dead, although no answer has that name.
        assert_eq!(unaccounted(&missing, "a", &[answer("b")]), ["c"]);
        assert!(unaccounted(&missing, "a", &[answer("b"), answer("c")]).is_empty());
    }
}

//! The voters replace a raft leader that cannot call them, or that loses large packets.
//!
//! Such a leader may commit nothing, so it cannot [fence itself](super::one_way). It still answers probes, so the voters do not
//! find it silent. Raft's own time-out takes up to 4 s, and the successor would only then begin its echoes.
//!
//! So outside quiet mode, each voter sends echoes to the leader, and judges it as the leader judges the others. Raft's messages
//! take the place of heartbeats. After a verdict, the voter begins an election, and asks the successor to fence the old leader.
//!
//! The hard case is a rule at the voter itself, which makes the leader look blocked. So the voter first tests its calls with the
//! other voters, in both directions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broky_proto::id::Member;
use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_ring::command::Command;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Monitor;
use super::detector::{count_agreeing, second_opinions};
use super::heard::Beats;
use super::heartbeat::elect_successor;
use super::one_way::{ECHO_PAUSE, Echoes, Fastest, Verdict, call_one, echo, judge};
use crate::peer::links::Use;
use crate::raft::group::RaftGroup;
use crate::raft::types::RaftId;
use crate::timing;

/// A process, and its peer address.
type Callee = (Member, String);

/// The latest raft leader that this process knows. It stays during an election, so that a failed one is repeated.
struct Tested {
    raft: RaftId,
    leader: Callee,
    echoes: Echoes,
    fastest: Fastest,
}

/// Tests the raft leader again and again, while this process is another voter. Never returns.
pub(crate) async fn keep_testing(monitor: Arc<Monitor>, group: Arc<RaftGroup>) {
    let mut tested: Option<Tested> = None;
    loop {
        if !tested.as_ref().is_some_and(|tested| tested.echoes.has_failed_once()) {
            monitor.groups.quiet.rest(ECHO_PAUSE).await;
        }
        if group.is_leader() || !group.voters().contains(&group.raft_id) {
            tested = None;
        } else if let Some((raft, peer)) = group.leader()
            && tested.as_ref().is_none_or(|tested| tested.raft != raft)
        {
            let leader = monitor.node.node_called(&peer.name).filter(|_| raft != group.raft_id);
            tested = leader.map(|leader| Tested { raft, leader, echoes: Echoes::Slow, fastest: Fastest::UNKNOWN });
        }
        let Some(tested) = &mut tested else {
            monitor.loses_large_echoes.store(false, Ordering::Relaxed);
            continue;
        };
        let (member, address) = &tested.leader;
        tested.echoes = call_one(&monitor, *member, address, tested.echoes, &mut tested.fastest).await;
        monitor.loses_large_echoes.store(tested.echoes.pass_only_small(), Ordering::Relaxed);
        if is_blocked(&monitor, &group, tested).await && !Bug::TrustAnyByte.is_planted() {
            replace(&monitor, &group, tested).await;
        }
    }
}

async fn is_blocked(monitor: &Arc<Monitor>, group: &RaftGroup, tested: &Tested) -> bool {
    let now = Instant::now();
    let Some(latest) = group.leaderless().and_then(|time| now.checked_sub(time)) else { return false };
    let limit = monitor.peers.patience().limit_for_all(timing::ONE_WAY);
    let verdict = judge(tested.echoes, Beats { latest, prompt_since: None }, limit, now);
    let needs_probes = match verdict {
        Verdict::Connected | Verdict::Unclear => return false,
        // A leader with a full or slow disk sends no raft messages either. It can dial, and keeps its replicas.
        Verdict::CannotCall => true,
        Verdict::CannotBeCalled => false,
    };
    let Some(me) = monitor.node.node_called(&monitor.config.name) else { return false };
    let metrics = group.metrics();
    let membership = metrics.membership_config.membership();
    let voters = group.voters();
    let peers = voters.iter().filter(|id| **id != tested.raft).filter_map(|id| membership.get_node(id));
    let mut checks = JoinSet::new();
    for voter in peers.filter_map(|peer| monitor.node.node_called(&peer.name)) {
        let monitor = monitor.clone();
        let me = me.clone();
        let leader = tested.leader.clone();
        checks.spawn(async move {
            (voter == me || is_connected(&monitor, &me, &voter).await)
                && (!needs_probes || probes(&monitor, &leader, &voter, &[pb::Reach::Silent, pb::Reach::Refused]).await)
        });
    }
    let majority = voters.len() / 2 + 1;
    count_agreeing(checks, majority).await == majority
}

/// Whether the large calls of this process reach `voter`, and that voter can dial this process.
async fn is_connected(monitor: &Arc<Monitor>, me: &Callee, voter: &Callee) -> bool {
    echo(monitor, Use::Echo, &voter.1).await.is_ok() && probes(monitor, voter, me, &[pb::Reach::Ok]).await
}

/// Whether `caller` dials `callee` with one of these results.
async fn probes(monitor: &Arc<Monitor>, caller: &Callee, callee: &Callee, results: &'static [pb::Reach]) -> bool {
    second_opinions(monitor, callee.0, &callee.1, vec![caller.clone()], results, 1).await == 1
}

async fn replace(monitor: &Monitor, group: &RaftGroup, tested: &Tested) {
    let member = tested.leader.0;
    elect_successor(monitor, group, tested.raft, group.metrics().vote).await;
    let map = monitor.node.map();
    if map.is_alive(member) && group.leader().is_some_and(|(leader, _)| leader != tested.raft) {
        tracing::warn!(
            node = map.name_of(member.node),
            "the former raft leader is dead: it runs, but only some calls pass; check its firewall and its MTU"
        );
        // After a failure, the successor's own echoes find the rule.
        let _ = monitor.groups.propose(Command::Fence { member }).await;
    }
}

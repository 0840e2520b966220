//! Dials the other nodes while the raft leader is silent, and publishes what [`broky_ring::reach`] decides.

use std::sync::Arc;

use broky_proto::id::{Member, NodeId};
use broky_ring::map::ClusterMap;
use broky_ring::reach::Reach;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Monitor;
use crate::sync::lock;
use crate::timing;

/// Runs until this process has to end.
pub(crate) async fn keep_judging(monitor: Arc<Monitor>) {
    while !monitor.node.has_ended() {
        timing::rest(timing::HEARTBEAT).await;
        let verdict = tokio::select! {
            biased;
            () = until_led(&monitor) => None,
            // The verdict rests on time-outs, so it must not count a pause of this process.
            () = until_paused() => continue,
            verdict = judge(&monitor) => verdict.filter(|_| !is_led(&monitor)),
        };
        publish(&monitor, verdict);
        if monitor.cut_off.borrow().is_none() {
            monitor.groups.quiet.until_over().await;
        }
    }
}

/// Whether this process and a raft leader hear each other.
fn is_led(monitor: &Monitor) -> bool {
    let Some(group) = monitor.groups.joined() else { return false };
    let limit = monitor.peers.patience().limit_for_all(timing::SILENCE);
    let is_heard = lock(&monitor.unanswered).is_none_or(|since| since.elapsed() < limit);
    group.leader_within(timing::SILENCE).is_some() && (is_heard || group.is_leader() || monitor.groups.quiet.is_on())
}

async fn until_led(monitor: &Monitor) {
    while !is_led(monitor) {
        timing::rest(timing::HEARTBEAT).await;
    }
}

async fn until_paused() {
    loop {
        let begun = Instant::now();
        timing::rest(timing::HEARTBEAT).await;
        if begun.elapsed() > timing::PAUSED {
            return;
        }
    }
}

/// The reach of this process, if it is cut off.
async fn judge(monitor: &Monitor) -> Option<Reach> {
    let me = monitor.node.me()?;
    let map = monitor.node.map();
    let voters = voters(monitor, &map);
    let asks_all = monitor.cut_off.borrow().is_some() || !holders_have_majority(&map, &voters);
    let mut dials = JoinSet::new();
    for (id, node) in map.nodes().filter(|(id, _)| *id != me.node) {
        let is_voter = voters.iter().any(|set| set.contains(&Some(id)));
        // During a mere election, all nodes must not dial all others.
        if is_voter || asks_all {
            let peers = monitor.peers.clone();
            let member = Member { node: id, incarnation: node.incarnation };
            let address = node.addresses.peer.clone();
            dials.spawn(async move { (member, is_voter, peers.check_presence(member, &address).await) });
        }
    }
    let mut reach = Reach { members: [me].into(), has_silent_voter: false };
    while let Some(Ok((member, is_voter, answer))) = dials.join_next().await {
        match answer {
            Ok(()) => _ = reach.members.insert(member),
            Err(error) => reach.has_silent_voter |= is_voter && !error.is_gone(),
        }
        if !reach.is_cut_off(&map, &voters) {
            return None;
        }
    }
    // A saturated link can drop each dial, while its data still arrives.
    reach.members.extend(monitor.peers.dialler().data_links.heard_within(timing::SILENCE));
    reach.is_cut_off(&map, &voters).then_some(reach)
}

/// Whether most voters are in an ISR. Otherwise a minority can have all in-sync copies, so the other nodes matter too.
fn holders_have_majority(map: &ClusterMap, voters: &[Vec<Option<NodeId>>]) -> bool {
    let is_holder = |node: &&NodeId| map.vbuckets().flat_map(|(_, it)| &it.isr).any(|it| it.node == **node);
    voters.iter().all(|set| 2 * set.iter().flatten().filter(is_holder).count() > set.len())
}

/// Between two raft groups, the living nodes count as the voters.
fn voters(monitor: &Monitor, map: &ClusterMap) -> Vec<Vec<Option<NodeId>>> {
    let names = monitor.groups.joined().map(|group| group.voter_names()).unwrap_or_default();
    if names.is_empty() {
        return vec![map.nodes().filter_map(|(id, _)| map.alive(id)).map(|member| Some(member.node)).collect()];
    }
    let node = |name: &String| map.nodes().find(|(_, node)| node.name == *name).map(|(id, _)| id);
    names.iter().map(|set| set.iter().map(node).collect()).collect()
}

fn publish(monitor: &Monitor, verdict: Option<Reach>) {
    let before = monitor.cut_off.borrow().clone();
    match (before.as_deref(), &verdict) {
        (before, now) if before == now.as_ref() => return,
        (None, _) => tracing::warn!("this node is cut off from the majority, and sends its clients away"),
        (_, None) => tracing::info!("this node reaches a majority again, and serves its clients"),
        (Some(_), Some(_)) => {}
    }
    monitor.cut_off.send_replace(verdict.map(Arc::new));
}

//! Failure detection: the raft leader decides which members of the cluster are dead.
//!
//! It declares a process dead in two cases:
//!
//! - The connection to the process breaks, its port refuses new connections, and a second node is also refused. The
//!   second node is needed because the leader's own firewall may cause the refusal.
//! - The process has sent no heartbeat for a second, and no data to any node. It may only be paused, and can become
//!   alive again without a restart.
//!
//! [`super::one_way`] has two further cases.
//!
//! The leader then *fences* the process: one raft entry marks it as dead for all its vbuckets.
//!
//! The hard case is a leader that is itself paused, starved of CPU or cut off. Then healthy members seem silent. So
//! when its own loop runs late, the leader restarts the heartbeat timeout of every member. And before it declares a
//! silent member dead, it must hear most voters, and a quorum must confirm that it still leads.

use std::collections::BTreeSet;
use std::sync::Arc;

use broky_proto::id::Member;
use broky_proto::peer_v1 as pb;
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::evidence::{NoAnswer, Suspicion};
use super::one_way::has_majority;
use crate::ids::pb_member;
use crate::liveness::Monitor;
use crate::peer::DialError;
use crate::raft::group::RaftGroup;
use crate::raft::types::Request;
use crate::timing;

/// How many suspected nodes the raft leader checks at the same time. At this limit, the raft leader ignores further
/// suspicions.
const INQUIRIES_MAX: usize = 64;

/// Looks for dead nodes while this process is the raft leader, unless it is the only node and alive. Never returns.
pub(crate) async fn keep_watch(monitor: Arc<Monitor>, group: Arc<RaftGroup>) {
    let (mut metrics, mut maps) = (group.raft.server_metrics(), group.replicated.map());
    let (mut last, mut was_leader) = (Instant::now(), false);
    loop {
        let map = maps.borrow_and_update().clone();
        // A lone survivor may have been fenced before the other nodes were gone.
        let me = monitor.node.me().filter(|me| group.is_leader() && (map.nodes().count() > 1 || !map.is_alive(*me)));
        let Some(me) = me else {
            was_leader = false;
            tokio::select! {
                _ = metrics.changed() => {}
                _ = maps.changed() => {}
                () = monitor.groups.quiet.rest(timing::SILENCE) => {}
            }
            last = Instant::now();
            continue;
        };
        let now = Instant::now();
        let was_paused = monitor.groups.quiet.elapsed(last) > timing::PAUSED;
        let lost = monitor.evidence.take_lost_leader();
        {
            let mut heard = monitor.evidence.heard();
            heard.follow(&map, now);
            // Record a heartbeat for the raft leader itself, which sends none. The map may list the leader as dead, by
            // mistake or from before its election. Without heartbeats, it would never be declared alive again.
            if !monitor.is_blocked() {
                heard.note(me, now);
                if !map.is_alive(me) && has_majority(&group, &map, &heard.met_since_fence(me)) {
                    heard.note_answer(me, now);
                }
            }
            if !was_leader {
                heard.note_election();
            }
            if was_paused || !was_leader {
                heard.restart_all(now);
            }
            // `lost` is the former raft leader, which a majority of the voters found silent. Count its silence from
            // when this process last heard it (`since`), not from the election.
            if let Some((member, since)) = lost.filter(|_| !was_paused) {
                heard.move_back(member, since);
            }
        }
        if !was_leader {
            monitor.evidence.suspect_refusers();
        }
        was_leader = true;
        watch_once(&monitor, &group, &map, me, now).await;
        // Take this time after the checks. Otherwise the next round would mistake long checks for a pause of this
        // process.
        last = Instant::now();
        let next = monitor.evidence.heard().next_look(me, last);
        monitor.groups.quiet.rest(next - last).await;
    }
}

async fn watch_once(monitor: &Arc<Monitor>, group: &Arc<RaftGroup>, map: &ClusterMap, me: Member, now: Instant) {
    let silent_at = |now| {
        let mut heard = monitor.evidence.heard();
        monitor.peers.dialler().data_links.heard().into_iter().for_each(|(member, at)| heard.note_data(member, at));
        heard.silent(map, me, now)
    };
    let mut silent = silent_at(now);
    // A rule at this node makes the members fall silent one after the other, within less than this time.
    let hears_most = || has_majority(group, map, &monitor.evidence.heard().met_within(me, timing::SILENCE / 2, now));
    if !silent.is_empty() && !hears_most() {
        // A blocked leader has resigned long before this time.
        silent = now.checked_sub(timing::SILENCE_WITH_DATA).map(silent_at).unwrap_or_default();
    }
    if !silent.is_empty() && still_leads(group).await {
        // Look for silent members again: during the quorum check, a heartbeat may have arrived.
        let still = silent_at(Instant::now());
        for member in still.into_iter().filter(|member| silent.contains(member)) {
            tracing::warn!(node = map.name_of(member.node), "the node is dead: it sent no heartbeat for a second");
            decide(group, Command::Fence { member }).await;
        }
    }
    let (returned, lost) = {
        let heard = monitor.evidence.heard();
        (heard.returned(now), heard.lost(map, monitor.config.dead_after, now))
    };
    for member in returned {
        tracing::info!(node = map.name_of(member.node), "the node is alive again");
        decide(group, Command::Unfence { member }).await;
    }
    for member in lost {
        tracing::warn!(
            node = map.name_of(member.node),
            "the node is dead for so long that its copies are rebuilt elsewhere"
        );
        decide(group, Command::Evict { member }).await;
    }
}

/// Whether a quorum confirms that this process is still the raft leader.
pub(super) async fn still_leads(group: &RaftGroup) -> bool {
    let limit = group.patience.limit_for_all(timing::CALL);
    matches!(tokio::time::timeout(limit, group.raft.ensure_linearizable()).await, Ok(Ok(_)))
}

pub(super) async fn decide(group: &RaftGroup, command: Command) {
    if let Err(error) = group.write(Request::Command(command)).await {
        tracing::debug!(%error, "a decision about a member could not be recorded; it will be looked at again");
    }
}

/// Checks the members that `suspicions` reports as possibly dead, and those whose connections have `broken`, while this
/// process is the raft leader. Each member has at most one check at a time. Ends when a channel closes.
pub(crate) async fn keep_inquiring(
    monitor: Arc<Monitor>,
    mut suspicions: mpsc::UnboundedReceiver<Suspicion>,
    mut broken: mpsc::UnboundedReceiver<Member>,
) {
    let mut inquiries: JoinSet<Member> = JoinSet::new();
    let mut under_way = BTreeSet::new();
    loop {
        let suspicion = tokio::select! {
            Some(done) = inquiries.join_next() => {
                if let Ok(member) = done {
                    under_way.remove(&member);
                }
                continue;
            }
            suspicion = suspicions.recv() => suspicion,
            member = broken.recv() => member.map(|member| Suspicion { member, how: NoAnswer::Refused, by: monitor.node.me() }),
        };
        let Some(Suspicion { member, how, by }) = suspicion else { return };
        let Some(group) = monitor.groups.joined().filter(|group| group.is_leader()) else { continue };
        let is_new =
            monitor.node.map().is_alive(member) && monitor.node.me() != Some(member) && !under_way.contains(&member);
        // The raft leader detects missed heartbeats itself, so it only checks reports of refused connections.
        if how == NoAnswer::Refused && is_new && under_way.len() < INQUIRIES_MAX {
            under_way.insert(member);
            let monitor = monitor.clone();
            inquiries.spawn(async move {
                if is_gone(&monitor, member, by).await {
                    tracing::warn!(
                        node = monitor.node.map().name_of(member.node),
                        "the node is dead: it refuses connections"
                    );
                    decide(&group, Command::Fence { member }).await;
                }
                member
            });
        }
    }
}

/// Dials `member` to find out whether it is dead. Another process at its address proves that.
///
/// A refused connection proves it only when a second node is also refused. If the reporter `by` is another node, its
/// report is that confirmation. If there is no live node to ask, no confirmation is needed.
async fn is_gone(monitor: &Arc<Monitor>, member: Member, by: Option<Member>) -> bool {
    let map = monitor.node.map();
    let Some(node) = map.node(member.node) else { return false };
    let address = node.addresses.peer.clone();
    match monitor.peers.probe(member, &address).await {
        Err(DialError::Refused) => {}
        // Another process answers at the address of `member`, so `member` is dead.
        Err(error) if error.is_gone() => return true,
        Ok(()) | Err(_) => return false,
    }
    let me = monitor.node.me();
    if by.is_some() && by != me {
        return true;
    }
    let others: Vec<_> = map
        .nodes()
        .filter_map(|(id, node)| Some((map.alive(id)?, node.addresses.peer.clone())))
        .filter(|(other, _)| Some(*other) != me && *other != member)
        .collect();
    others.is_empty() || second_opinions(monitor, member, &address, others, &[pb::Reach::Refused], 1).await == 1
}

/// Asks each process in `others` to dial `member`. Returns how many report one of the results in `agreeing`.
///
/// The count ends at `enough`, so that a stalling process delays no failover.
pub(crate) async fn second_opinions(
    monitor: &Arc<Monitor>,
    member: Member,
    address: &str,
    others: Vec<(Member, String)>,
    agreeing: &'static [pb::Reach],
    enough: usize,
) -> usize {
    let mut asking = JoinSet::new();
    for (_, other) in others {
        let monitor = monitor.clone();
        let request = pb::ProbeRequest { member: Some(pb_member(member)), address: address.to_owned() };
        asking.spawn(async move {
            let call = |mut client: crate::peer::Client| async move { client.probe(request).await };
            let answer = monitor.peers.ask(&other, timing::PROBE * 2, call).await;
            answer.is_ok_and(|response| agreeing.contains(&response.reach()))
        });
    }
    count_agreeing(asking, enough).await
}

/// The number of calls that return true, up to `enough`.
pub(super) async fn count_agreeing(mut asking: JoinSet<bool>, enough: usize) -> usize {
    let mut count = 0;
    while count < enough
        && let Some(answer) = asking.join_next().await
    {
        count += usize::from(matches!(answer, Ok(true)));
    }
    // The other calls continue, because a time-out starts the measurement of a slow peer.
    asking.detach_all();
    count
}

//! Sends heartbeats to the raft leader, and detects its death.
//!
//! When the connection for heartbeats breaks and cannot be opened again, the voters do not wait for raft's election
//! timeout. They ask one another whether they reach the leader. If a majority does not, they begin elections at once,
//! one voter after the other.
//!
//! One candidate is not enough. A voter that has recently heard the old leader rejects every candidate, until it has
//! been a candidate itself.
//!
//! The many candidates do not split the vote. In openraft 0.9, a candidate changes its vote to a candidate of the same
//! term with a higher raft id. The voters begin in ascending order of their ids, so each candidate wins the votes of
//! the earlier ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broky_proto::id::{MapVersion, Member};
use broky_proto::peer_v1 as pb;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::detector::second_opinions;
use super::evidence::NoAnswer;
use crate::ids::pb_member;
use crate::liveness::Monitor;
use crate::liveness::one_way::Fastest;
use crate::peer::links::{CallError, Use};
use crate::raft::group::RaftGroup;
use crate::raft::types::{Peer, RaftId, Vote};
use crate::sync::lock;
use crate::timing;

/// How many elections a voter begins at most to replace one lost raft leader. After that, raft begins new elections by
/// its own timeout.
const ELECTIONS_MAX: u32 = 6;

/// The raft leader to which this process sends its heartbeats.
struct Seen {
    raft: RaftId,
    /// The moment from which this process measures the leader's silence: usually the leader's latest answer.
    answered: Instant,
    /// Whether this process has already logged that the leader refuses connections.
    is_known_gone: bool,
    fastest: Fastest,
}

/// Sends heartbeats to the raft leader until this process has to end.
pub(crate) async fn keep_beating(monitor: Arc<Monitor>) {
    let mut seen: Option<Seen> = None;
    let mut last = Instant::now();
    let mut pulls = JoinSet::new();
    while !monitor.node.has_ended() {
        let mut link = match (&seen, monitor.groups.joined().and_then(|group| group.leader())) {
            // Watch the connection to the leader, so that the wait below ends when it breaks. If none is open, do not
            // dial. That can take a second, and `was_paused` below would mistake the delay for a pause of this process.
            (Some(seen), Some((raft, peer))) if seen.raft == raft => monitor.peers.ending(&peer.address),
            _ => None,
        };
        let is_broken = tokio::select! {
            () = monitor.groups.quiet.rest(timing::HEARTBEAT) => false,
            () = monitor.evidence.heartbeat_due.notified() => false,
            () = monitor.peers.detour_found() => false,
            () = async { match &mut link { Some(link) => link.reached().await, None => std::future::pending().await } } => true,
        };
        let was_paused = monitor.groups.quiet.elapsed(last) > timing::PAUSED + timing::HEARTBEAT;
        last = Instant::now();
        let (Some(group), Some(me)) = (monitor.groups.joined(), monitor.node.me()) else { continue };
        let Some((raft, peer)) = group.leader().filter(|_| !group.is_leader()) else {
            seen = None;
            continue;
        };
        let leader = match &mut seen {
            Some(leader) if leader.raft == raft => leader,
            _ => seen.insert(Seen { raft, answered: last, is_known_gone: false, fastest: Fastest::UNKNOWN }),
        };
        if was_paused {
            leader.answered = last;
        }
        match beat(&monitor, &group, me, &peer).await {
            Ok(needs_map) => {
                pulls.try_join_next();
                // A wrong MTU can block a map, and the next heartbeat must not wait for that.
                if needs_map && pulls.is_empty() {
                    pulls.spawn(pull_map(monitor.clone(), peer.address));
                }
                monitor.was_prompt.store(leader.fastest.note(last.elapsed()), Ordering::Relaxed);
                (leader.answered, leader.is_known_gone) = (Instant::now(), false);
                monitor.evidence.forget_lost_leader();
            }
            Err(CallError::Dial(error)) if error.is_gone() => {
                if !std::mem::replace(&mut leader.is_known_gone, true) {
                    tracing::warn!(node = peer.name, "the raft leader refuses connections");
                }
                replace_leader(&monitor, &group, raft, &peer, NoAnswer::Refused, last).await;
            }
            Err(error) => {
                tracing::debug!(%error, is_broken, "the raft leader did not take a heartbeat");
                let silent = leader.answered.elapsed().min(group.leaderless().unwrap_or_default());
                if silent > monitor.peers.patience().limit(&peer.address, timing::SILENCE) {
                    let now = Instant::now();
                    leader.answered = now;
                    replace_leader(&monitor, &group, raft, &peer, NoAnswer::Silent, now - silent).await;
                }
            }
        }
        last = Instant::now();
    }
}

async fn pull_map(monitor: Arc<Monitor>, address: String) {
    if let Err(error) = monitor.gossip.pull_map(&address).await {
        tracing::debug!(%error, "the map could not be pulled from the raft leader");
    }
}

/// Sends one heartbeat to the raft leader. Returns whether this process needs the leader's map.
///
/// If the leader's port refuses connections, or a newer process answers there, the leader is dead. `DialError::is_gone`
/// is then true for the returned error.
pub(crate) async fn beat(
    monitor: &Arc<Monitor>,
    group: &RaftGroup,
    me: Member,
    leader: &Peer,
) -> Result<bool, CallError> {
    let MapVersion(map_version) = monitor.node.map().version();
    let request = pb::HeartbeatRequest {
        me: Some(pb_member(me)),
        map_version,
        refused: monitor.evidence.unreachable(NoAnswer::Refused),
        silent: monitor.evidence.unreachable(NoAnswer::Silent),
        level: monitor.config.level.0,
        generation: group.id.0.to_vec().into(),
        heard: monitor.peers.dialler().data_links.heard_within(timing::HEARTBEAT).map(pb_member).collect(),
        was_prompt: monitor.was_prompt.swap(false, Ordering::Relaxed),
    };
    let call = |mut client: crate::peer::Client| async move { client.heartbeat(request).await };
    lock(&monitor.unanswered).get_or_insert_with(Instant::now);
    let answer = monitor.peers.ask_for(Use::Small, &leader.address, timing::HEARTBEAT, call).await;
    if matches!(answer, Err(CallError::Silent(_))) {
        // Proposals will need the same detour.
        monitor.peers.note_silence(&leader.address, Use::Other);
    }
    let response = answer.inspect_err(|_| monitor.groups.quiet.note_failed_call())?;
    *lock(&monitor.unanswered) = None;
    if response.standing() == pb::Standing::NotLeader
        && let Some((member, address)) = monitor.node.node_called(&leader.name)
        && let Err(error) = monitor.peers.probe(member, &address).await
        && error.is_gone()
    {
        return Err(error.into());
    }
    let may_stay = match response.standing() {
        pb::Standing::Ok | pb::Standing::NotLeader | pb::Standing::Unspecified => true,
        pb::Standing::Replaced | pb::Standing::Forgotten => false,
    };
    // Pull the leader's cluster map in two cases:
    // - The leader has a newer map. Raft usually delivers it, but is slower when this process is new or raft cannot
    //   reach it.
    // - The leader reports that this node was removed, or that a newer process has taken its name. This process shuts
    //   down when it sees that in a map, but raft no longer sends it any.
    Ok(response.map_version > map_version || !may_stay)
}

/// Begins elections to replace the raft leader `old`, if a majority of the voters confirms that `old` is gone or
/// silent. `since` is the time at which `old` fell silent.
async fn replace_leader(
    monitor: &Arc<Monitor>,
    group: &Arc<RaftGroup>,
    old: RaftId,
    peer: &Peer,
    how: NoAnswer,
    since: Instant,
) {
    let Some((member, _)) = monitor.node.node_called(&peer.name) else { return };
    if how == NoAnswer::Silent
        && monitor.peers.dialler().data_links.heard_within(timing::SILENCE / 4).any(|it| it == member)
    {
        return;
    }
    monitor.evidence.note_unreachable(member, how);
    let (voters, vote) = (group.voters(), group.metrics().vote);
    if !voters.contains(&group.raft_id) || !is_agreed(monitor, group, &voters, old, member, peer).await {
        return;
    }
    if how == NoAnswer::Silent {
        monitor.evidence.note_lost_leader(member, since);
    }
    elect_successor(monitor, group, old, vote).await;
}

/// Begins elections in this voter's turn, unless another member has replaced the raft leader `old`, whose vote is `vote`.
pub(super) async fn elect_successor(monitor: &Monitor, group: &RaftGroup, old: RaftId, vote: Vote) {
    let voters = group.voters();
    let rank = voters.iter().filter(|id| **id != old && **id < group.raft_id).count();
    let rank = u32::try_from(rank).unwrap_or_default();
    let others = u32::try_from(voters.len()).unwrap_or(1);
    tokio::time::sleep(timing::ELECTION_STAGGER * rank).await;
    if group.leader().is_none_or(|(leader, _)| leader == old) && !monitor.node.has_ended() {
        tracing::info!(rank, "the raft leader is gone; an election begins");
        group.campaign(vote, ELECTIONS_MAX, timing::ELECTION_STAGGER * others).await;
    }
}

/// Whether a majority of the voters, including this process, cannot reach the raft leader. Only then may this process
/// start an early election.
///
/// Without this check, an isolated voter would start election after election, and raise its term each time. When the
/// network heals, that higher term would force a healthy leader to step down.
///
/// A process that is set aside gets false when the other voters are a majority without it. After a stall, its candidacy
/// could unseat the leader that they have elected meanwhile.
async fn is_agreed(
    monitor: &Arc<Monitor>,
    group: &Arc<RaftGroup>,
    voters: &BTreeSet<RaftId>,
    old: RaftId,
    member: Member,
    leader: &Peer,
) -> bool {
    let metrics = group.metrics();
    let others = voters.iter().filter(|id| **id != old && **id != group.raft_id).filter_map(|id| {
        let peer = metrics.membership_config.membership().get_node(id)?;
        monitor.node.node_called(&peer.name)
    });
    let is_aside = monitor.node.me().is_some_and(|me| monitor.node.map().aside() == Some(me));
    let needed = voters.len() / 2;
    let enough = needed + usize::from(is_aside);
    let agreeing = &[pb::Reach::Refused, pb::Reach::Silent];
    second_opinions(monitor, member, &leader.address, others.collect(), agreeing, enough).await == needed
}

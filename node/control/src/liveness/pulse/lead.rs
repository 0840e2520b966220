//! The raft leader's side of pulses, the one-byte heartbeats of a stable cluster. The leader sends the pulses, and
//! decides when *quiet mode* begins. In that mode, raft's timer and the periodic tasks sleep.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer::{Hello, Purpose};
use tokio::time::{Instant, timeout, timeout_at};

use super::{Offer, receive, send};
use crate::host::Connection;
use crate::liveness::Monitor;
use crate::peer::links::Use;
use crate::raft::group::RaftGroup;
use crate::timing;

/// The raft leader begins to send pulses only after its vote, log and cluster map have been unchanged for this long.
const STABLE: Duration = Duration::from_secs(1);
/// The longest pause before the raft leader tries quiet mode again. The pause doubles each time that an attempt fails
/// within `PAUSE_MAX` of its start.
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// The leader's connection for pulses to one node.
struct Follower {
    member: Member,
    address: String,
    stream: Connection,
}

/// Sends pulses whenever this process is the raft leader and the raft log is idle. Never returns.
pub(crate) async fn keep_pulsing(monitor: Arc<Monitor>, group: Arc<RaftGroup>) {
    let mut pause = STABLE;
    loop {
        let before = offer(&monitor, &group);
        monitor.groups.quiet.rest(pause).await;
        let Some(offer) = offer(&monitor, &group).filter(|offer| before == Some(*offer)) else {
            pause = STABLE;
            continue;
        };
        // The echoes also begin at a beat. A prompt one has ended after this time.
        if monitor.tests.are_open() {
            tokio::time::sleep(timing::PROMPT).await;
        }
        if monitor.tests.are_open() {
            continue;
        }
        let (begun, mut metrics) = (Instant::now(), group.raft.metrics());
        pause = tokio::select! {
            // `biased` checks for a change of the raft state before the next pulse can be sent. A pulse after a change
            // would wrongly tell the followers that `offer` is still current.
            biased;
            _ = metrics.wait_for(|metrics| !offer.matches(metrics)) => STABLE,
            () = group.until_stalled() => STABLE,
            Err(error) = pulse(&monitor, &group, offer) => {
                tracing::debug!(%error, "the raft leader stops its pulses");
                if begun.elapsed() > PAUSE_MAX { STABLE } else { (pause * 2).min(PAUSE_MAX) }
            }
        };
        // Resume raft's heartbeats without waiting for its timer. This fails only when raft has stopped.
        let _ = group.raft.trigger().heartbeat().await;
    }
}

/// The state that the raft leader announces before it sends pulses. `None` unless this process is the raft leader, all
/// nodes are alive, and all have the whole raft log.
fn offer(monitor: &Monitor, group: &RaftGroup) -> Option<Offer> {
    let (metrics, map) = (group.metrics(), monitor.node.map());
    let offer = Offer { group: group.id, vote: metrics.vote, last: metrics.last_applied?, map: map.version() };
    // Only a raft leader has replication metrics. They show the log end of every raft member.
    let logs = metrics.replication.as_ref()?;
    let has_log = |node| {
        let raft = group.replicated.with(|machine| machine.raft_id(node));
        raft.is_some_and(|raft| logs.get(&raft) == Some(&Some(offer.last)))
    };
    let is_whole =
        logs.len() == map.nodes().count() && map.nodes().all(|(id, _)| map.alive(id).is_some() && has_log(id));
    // Do not enter quiet mode if this leader is no longer a voter. It must step down, which raft does on its timer, and
    // quiet mode stops that timer.
    let is_voter = group.voters().contains(&group.raft_id);
    (is_whole && is_voter && !group.is_stalled() && monitor.node.me().is_some() && offer.matches(&metrics))
        .then_some(offer)
}

/// Connects to all other nodes, and keeps this process in quiet mode until one of them fails to answer a pulse.
async fn pulse(monitor: &Arc<Monitor>, group: &RaftGroup, offer: Offer) -> io::Result<Infallible> {
    let mut followers = connect(monitor).await?;
    let mut sent = Instant::now();
    exchange(monitor, &mut followers, &offer.encode()?, sent).await?;
    let quiet = monitor.groups.quiet.begin(&group.raft).ok_or(io::ErrorKind::ResourceBusy)?;
    while !monitor.node.has_ended() {
        group.note_followed_by_all(sent);
        quiet.note_pulse(sent);
        timing::until_pulse(sent + timing::PULSE).await;
        sent = Instant::now();
        exchange(monitor, &mut followers, &[0], sent).await?;
    }
    Err(io::Error::other("this process has to end"))
}

/// Opens a direct connection to each other node.
async fn connect(monitor: &Monitor) -> io::Result<Vec<Follower>> {
    let mut followers = Vec::new();
    for (id, node) in monitor.node.map().nodes() {
        let (member, address) = (Member { node: id, incarnation: node.incarnation }, node.addresses.peer.clone());
        if monitor.node.me() != Some(member) {
            let hello = Hello { purpose: Purpose::Pulse, from: monitor.node.me(), ..monitor.peers.hello(Some(member)) };
            let stream = timeout(timing::DIAL, monitor.peers.dialler().greet(&address, &hello)).await?;
            followers.push(Follower { member, address, stream: stream.map_err(io::Error::other)? });
        }
    }
    Ok(followers)
}

/// Sends `bytes` to all followers, and waits for all answers. Each answer counts as a heartbeat.
async fn exchange(monitor: &Arc<Monitor>, followers: &mut [Follower], bytes: &[u8], now: Instant) -> io::Result<()> {
    if monitor.groups.quiet.is_disturbed() {
        return Err(io::Error::other("a call has failed"));
    }
    // These writes need no timeout. Each follower has answered the previous message, so the socket's buffer is empty
    // and the write does not block.
    for follower in followers.iter_mut() {
        send(&mut follower.stream, bytes).await?;
    }
    let mut outcome = Ok(());
    for follower in followers {
        match timeout_at(now + timing::PULSE_LATE, receive(&mut follower.stream)).await {
            Ok(Ok(())) => monitor.evidence.note_heard(follower.member),
            Ok(Err(error)) => return Err(error),
            Err(late) => {
                // The follower may still be reachable through a third node, so search for such a path. A timed-out
                // request normally starts this search, but quiet mode sends only pulses.
                if monitor.groups.quiet.is_on() {
                    monitor.peers.note_silence(&follower.address, Use::Raft);
                }
                outcome = Err(late.into());
            }
        }
    }
    outcome
}

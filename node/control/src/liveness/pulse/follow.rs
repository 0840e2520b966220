//! A raft follower answers the leader's pulses (one-byte heartbeats). While the pulses arrive in time, the follower
//! stays in *quiet mode*: raft's timer and the periodic tasks sleep.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Offer, receive, send};
use crate::host::Connection;
use crate::liveness::Monitor;
use crate::peer::links::Use;
use crate::raft::group::RaftGroup;
use crate::timing;

/// How long a follower waits for the leader's [`Offer`] on a new connection. The timeout is long, because the leader
/// connects to all nodes before it sends the offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection on which the raft leader sends pulses.
pub(crate) async fn answer_pulses(monitor: Arc<Monitor>, mut stream: Connection) {
    let Ok(Ok(offer)) = timeout(OFFER_TIMEOUT, Offer::read(&mut stream)).await else { return };
    let Some(group) = monitor.groups.joined().filter(|group| group.id == offer.group) else { return };
    // Enter quiet mode only after the first pulse. The leader sends that pulse when all nodes have confirmed its raft
    // state.
    let Ok(mut received) = exchange(&monitor, &group, &offer, &mut stream).await else { return };
    let Some(quiet) = monitor.groups.quiet.begin(&group.raft) else { return };
    let error = loop {
        quiet.note_pulse(received);
        match exchange(&monitor, &group, &offer, &mut stream).await {
            Ok(at) => received = at,
            Err(error) => break error,
        }
    };
    tracing::debug!(%error, "the pulses of the raft leader have ended");
    drop(stream);
    // Pass raft a heartbeat on behalf of the leader, in place of the last pulse. Raft does not see pulses, so its
    // election timeout has expired, and it would begin an election at once.
    //
    // This cannot bring back a deposed leader. To raft it looks like a delayed heartbeat, and raft rejects it if a
    // newer term has begun.
    let (vote, last) = (offer.vote, Some(offer.last));
    let heartbeat = AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
    tokio::select! {
        biased;
        // A stalled raft does not answer, and this process must leave quiet mode to send its heartbeats.
        () = group.until_stalled() => {}
        // This fails only when raft has stopped.
        _ = group.raft.append_entries(heartbeat) => {}
    }
}

/// Confirms to the leader that this process has the raft state in `offer`. Then waits for the next pulse, and returns
/// the time at which the pulse arrived.
async fn exchange(
    monitor: &Arc<Monitor>,
    group: &RaftGroup,
    offer: &Offer,
    stream: &mut Connection,
) -> io::Result<Instant> {
    if monitor.node.has_ended() || group.is_stalled() || !offer.matches(&group.raft.metrics().borrow()) {
        return Err(io::Error::other("this process does not have the leader's state"));
    }
    if monitor.groups.quiet.is_disturbed() {
        return Err(io::Error::other("a call has failed"));
    }
    let answered = Instant::now();
    send(stream, &[0]).await?;
    let Ok(pulse) = timeout_at(answered + timing::PULSE + timing::PULSE_LATE, receive(stream)).await else {
        // The leader may be alive, with only the direct link broken. So look for a path through a third node at once.
        if let Some((_, leader)) = group.leader() {
            monitor.peers.note_silence(&leader.address, Use::Small);
            monitor.peers.note_silence(&leader.address, Use::Other);
        }
        return Err(io::ErrorKind::TimedOut.into());
    };
    pulse?;
    group.note_led();
    Ok(Instant::now())
}

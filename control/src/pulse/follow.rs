//! A raft follower answers the leader's pulses (one-byte heartbeats). The follower stays in quiet mode while the pulses
//! arrive in time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broky_tls::Stream;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Instant, timeout, timeout_at};

use super::{Offer, receive, send};
use crate::group::Group;
use crate::links::Use;
use crate::shared::Shared;
use crate::timing;

/// How long a follower waits for the leader's [`Offer`] on a new connection. The timeout is long, because the leader
/// connects to all nodes before it sends the offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a connection on which the raft leader sends pulses.
pub(crate) async fn answer_pulses(shared: Arc<Shared>, mut stream: Stream) {
    let Ok(Ok(offer)) = timeout(OFFER_TIMEOUT, Offer::read(&mut stream)).await else { return };
    let Some(group) = shared.groups.joined().filter(|group| group.id == offer.group) else { return };
    // Enter quiet mode only after the first pulse. The leader sends that pulse when all nodes have confirmed its raft
    // state.
    let Ok(mut received) = exchange(&shared, &group, &offer, &mut stream).await else { return };
    let Some(quiet) = shared.quiet.begin(&group.raft) else { return };
    let error = loop {
        quiet.note_pulse(received);
        match exchange(&shared, &group, &offer, &mut stream).await {
            Ok(at) => received = at,
            Err(error) => break error,
        }
    };
    tracing::debug!(%error, "the pulses of the raft leader have ended");
    drop(stream);
    // Raft has seen no heartbeat during quiet mode, and would begin an election at once. So pass the last pulse to raft
    // as a heartbeat. This is as safe as a delayed heartbeat: raft rejects one from an old term.
    let (vote, last) = (offer.vote, Some(offer.last));
    let heartbeat = AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: last };
    // This fails only when raft has stopped.
    let _ = group.raft.append_entries(heartbeat).await;
}

/// Confirms to the leader that this process has the raft state in `offer`. Then waits for the next pulse, and returns
/// the time at which the pulse arrived.
async fn exchange(shared: &Arc<Shared>, group: &Group, offer: &Offer, stream: &mut Stream) -> io::Result<Instant> {
    if shared.node.has_ended() || !offer.matches(&group.raft.metrics().borrow()) {
        return Err(io::Error::other("this process does not have the leader's state"));
    }
    let answered = Instant::now();
    send(stream, &[0]).await?;
    let Ok(pulse) = timeout_at(answered + timing::PULSE + timing::PULSE_LATE, receive(stream)).await else {
        // The leader may be alive, with only the direct link broken. So look for a path through a third node at once.
        if let Some((_, leader)) = group.leader() {
            shared.note_silence(&leader.address, Use::Other);
        }
        return Err(io::ErrorKind::TimedOut.into());
    };
    // The pulse's byte is the duration of the previous round in milliseconds: from the leader's send until the last
    // follower's answer. All followers answered within that round, this one at `answered`. So the leader still had a
    // quorum at `answered` minus that duration.
    group.note_answer(answered, u64::from(pulse?), offer.map);
    group.note_led();
    Ok(Instant::now())
}

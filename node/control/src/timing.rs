//! Timeouts and intervals of the control plane. They are in one place because they depend on one another.
//!
//! The limits of requests, commits and elections are the usual ones. They grow while peers answer slowly
//! ([`crate::peer::patience`]).
//!
//! Periodic tasks pause with [`rest`]. It ends their pauses at common moments, the *beats*, so that one wake of the
//! thread serves all of them.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// The origin of a time grid with steps of [`HEARTBEAT`]. Periodic tasks wake together at the points of this grid, the
/// *beats*.
///
/// Initialize this just before the runtime starts, to align the beats with tokio's timer wheel. The wheel has slots of
/// 64 ms, measured from the start of the runtime. tokio wakes the thread at the start of a timer's slot, and again when
/// the timer expires. A beat at the start of a slot therefore costs one wake-up instead of two.
pub static FIRST_BEAT: LazyLock<Instant> = LazyLock::new(Instant::now);

fn first_beat() -> Instant {
    crate::host::simulated(|machine| machine.started()).unwrap_or_else(|| *FIRST_BEAT)
}

/// Sleeps for at most `pause`. Rounds the wake-up time down, so that periodic tasks wake together. The rounding depends
/// on `pause`:
///
/// - Below [`HEARTBEAT`]: no rounding.
/// - From `HEARTBEAT` to below two seconds: to a multiple of `HEARTBEAT` after [`FIRST_BEAT`].
/// - From two seconds on: to the time of a pulse, because an idle node wakes for pulses anyway.
pub fn rest(pause: Duration) -> Sleep {
    let end = Instant::now() + pause;
    if pause >= Duration::from_secs(2) {
        return until_pulse(end);
    }
    sleep_until(if pause < HEARTBEAT { end } else { round_down(end, HEARTBEAT) })
}

/// Sleeps until `end`, rounded down to a whole number of [`PULSE`] intervals after [`FIRST_BEAT`].
pub(crate) fn until_pulse(end: Instant) -> Sleep {
    sleep_until(round_down(end, PULSE))
}

/// Rounds `at` down to a multiple of `period`, measured from [`FIRST_BEAT`].
fn round_down(at: Instant, period: Duration) -> Instant {
    let excess = at.duration_since(first_beat()).as_nanos() % period.as_nanos();
    at - Duration::from_nanos(u64::try_from(excess).unwrap_or_default())
}

/// Interval of the heartbeats to the raft leader. It is a multiple of 64 ms to save wake-ups; see [`FIRST_BEAT`].
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(256);
/// Interval of the pulses: the one-byte heartbeats of a stable cluster (quiet mode). Like [`HEARTBEAT`], it is a
/// multiple of 64 ms.
pub(crate) const PULSE: Duration = Duration::from_millis(320);
/// When a pulse or its answer is late by this much, the usual heartbeats resume.
pub(crate) const PULSE_LATE: Duration = Duration::from_millis(192);
/// Interval of gossip and of all other periodic tasks, while pulses show that nothing changes.
pub(crate) const QUIET_CHECK: Duration = Duration::from_secs(60);
/// A node that is silent for this long counts as dead. That is about four heartbeats.
pub(crate) const SILENCE: Duration = broky_ring::majority::SILENCE;
/// A node whose data keeps arriving counts as dead only after this time without a heartbeat.
pub(crate) const SILENCE_WITH_DATA: Duration = Duration::from_secs(20);
/// The same for a node that has neither called nor answered the raft leader since its election. A rule can hide a new leader.
pub(crate) const SILENCE_SINCE_ELECTION: Duration = Duration::from_secs(5);
/// A node that answers promptly counts as dead after this time without a heartbeat.
pub(crate) const ONE_WAY: Duration = Duration::from_millis(1_500);
/// A slower call shows that the link may be saturated, or that a process stalls.
pub(crate) const PROMPT: Duration = PULSE_LATE;
/// After a failed call, a process stays out of quiet mode for this long. The raft leader then tests all calls.
pub(crate) const DISTURBED: Duration = Duration::from_secs(4);
/// The raft leader checks for silent members at most once in this interval.
pub(crate) const WATCH: Duration = Duration::from_millis(50);
/// When a periodic task runs this late, it assumes that its own process was paused. The pause is then not treated as
/// silence of other nodes.
pub(crate) const PAUSED: Duration = Duration::from_millis(500);
/// When the raft leader is gone, the other voters begin elections in the order of their raft ids. Each voter begins
/// this long after the previous one.
pub(crate) const ELECTION_STAGGER: Duration = Duration::from_millis(50);

/// Timeout of a request that a peer can answer by itself, without a quorum.
pub(crate) const CALL: Duration = Duration::from_millis(1000);
/// Timeout of dialling a peer.
pub(crate) const DIAL: Duration = Duration::from_millis(1000);
/// When a direct connection attempt takes longer than this, the process also tries to connect through a third node.
pub(crate) const HEAD_START: Duration = Duration::from_millis(100);
/// Timeout of a probe, which finds out whether a process can be reached.
pub(crate) const PROBE: Duration = Duration::from_millis(300);
/// How long raft may take to commit and apply one proposed entry.
pub(crate) const COMMIT: Duration = Duration::from_secs(2);
/// Timeout of a proposal, including all retries.
pub(crate) const PROPOSE: Duration = Duration::from_secs(5);
/// Pause before a rejected proposal is sent again.
pub(crate) const RETRY: Duration = Duration::from_millis(50);

/// Interval at which a process without a cluster looks for one.
pub(crate) const MEET: Duration = Duration::from_millis(100);
/// During the search for a cluster, information about another process expires after this time.
pub(crate) const MET: Duration = Duration::from_millis(1500);
/// The founder of a raft group asks each process to promise that it joins no other new group ([`crate::forming::founding`]). The
/// promise expires after this time, unless the process already has a log entry of the group.
pub(crate) const PROMISE: Duration = Duration::from_secs(3);
/// A process with a raft leader calls the absent nodes of its cluster at this interval.
pub(crate) const SEARCH: Duration = HEARTBEAT.saturating_mul(2);
/// A process that would found a cluster alone waits this long for such a call. With a last [`MEET`], a first start loses less
/// than a second.
pub(crate) const FIRST_CALL: Duration = Duration::from_millis(800);
/// It waits this long instead when a node of some cluster has connected. That cluster may first have to elect a raft leader.
pub(crate) const INTRODUCTION: Duration = Duration::from_secs(10);
/// Nodes that could found a cluster wait this long for the silent addresses of `--join`.
pub(crate) const SILENT_SURVIVOR: Duration = Duration::from_secs(30);
/// When the raft leader is silent for this long, this process treats the raft group as leaderless.
pub(crate) const LEADERLESS: Duration = Duration::from_secs(2);
/// The raft leader removes a member from the raft group if the member does not register as a node within this time.
pub(crate) const UNREGISTERED: Duration = Duration::from_secs(10);
/// A ready node stays ready for this long without a raft leader. Pushes continue during an election, so a load balancer
/// must not remove all nodes for it.
pub(crate) const READY_WITHOUT_LEADER: Duration = Duration::from_secs(6);
/// Pause between two moves of replicas or vbucket leaders.
pub(crate) const MOVE_PACE: Duration = Duration::from_millis(80);
/// After a change of leader, a vbucket waits this long before its leadership returns to the preferred leader. The
/// preferred leader may have resigned because it cannot reach its followers. The wait lets the new leader remove it
/// from the ISR, so that the leadership does not alternate between the two.
pub(crate) const RETURN: Duration = Duration::from_secs(3);
/// When a node has been dead for this long, the cluster rebuilds its replicas on other nodes.
pub const DEAD_AFTER: Duration = Duration::from_secs(300);

/// openraft's `heartbeat_interval`, which is also the timeout of a heartbeat. The actual interval is [`PULSE`]:
/// openraft sends heartbeats only when its timer fires, and [`until_pulse`] makes that timer fire once per `PULSE`.
pub(crate) const RAFT_HEARTBEAT: Duration = HEARTBEAT;
// openraft sets its timer 1.5 heartbeat intervals ahead. [`until_pulse`] rounds that deadline down by at most one
// [`PULSE`]. The rounded deadline must still lie in the future, or the timer would fire at once.
const _: () = assert!(RAFT_HEARTBEAT.as_millis() * 3 / 2 > PULSE.as_millis());
/// Raft's election timeouts. A busy machine can delay a heartbeat by 500 ms, and such a delay must cause no election.
pub(crate) const RAFT_ELECTION_MIN: Duration = Duration::from_millis(1000);
pub(crate) const RAFT_ELECTION_MAX: Duration = Duration::from_millis(2000);
/// Timeout of sending one part of a snapshot.
pub(crate) const RAFT_SNAPSHOT: Duration = Duration::from_secs(10);
/// The first pause before raft retries a member that cannot be reached. The pause doubles with each attempt, up to
/// [`RAFT_BACKOFF_MAX`].
pub(crate) const RAFT_BACKOFF: Duration = Duration::from_millis(50);
pub(crate) const RAFT_BACKOFF_MAX: Duration = Duration::from_millis(800);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn long_pauses_end_at_a_beat_and_short_ones_in_time() {
        for (pause, period) in [(HEARTBEAT, HEARTBEAT), (SILENCE, HEARTBEAT), (QUIET_CHECK, PULSE)] {
            let before = Instant::now();
            let end = rest(pause).deadline();
            assert!(end > before && end <= Instant::now() + pause);
            assert_eq!(end.duration_since(*FIRST_BEAT).as_nanos() % period.as_nanos(), 0);
        }
        let before = Instant::now();
        assert!(rest(WATCH).deadline() >= before + WATCH);
    }
}

//! Timeouts and intervals of the control plane. They are in one place because they depend on one another.
//!
//! Periodic tasks pause with [`rest`]. It ends their pauses at common moments, the *beats*, so that one wake of the
//! thread serves all of them.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Periodic tasks wake at common moments, the beats. This is the first beat. The next beats follow at intervals of
/// [`HEARTBEAT`].
///
/// tokio sorts timers into blocks of 64 ms, counted from the start of the runtime. It wakes the thread at the start of
/// a timer's block, and again at the timer's end. So initialize this just before the runtime starts. Then each beat is
/// at the start of a block, and costs one wake instead of two.
pub static FIRST_BEAT: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Waits for `pause`. A pause of at least one [`HEARTBEAT`] may end early: at the last common beat ([`FIRST_BEAT`])
/// before its end. A pause of two seconds or more ends together with a pulse instead, because an idle node wakes then.
pub fn rest(pause: Duration) -> Sleep {
    let end = Instant::now() + pause;
    if pause >= Duration::from_secs(2) {
        return until_pulse(end);
    }
    sleep_until(if pause < HEARTBEAT { end } else { round_down(end, HEARTBEAT) })
}

/// Waits until the last moment up to `end` at which this process would send a pulse, if it were the raft leader.
pub(crate) fn until_pulse(end: Instant) -> Sleep {
    sleep_until(round_down(end, PULSE))
}

/// The latest moment up to `at` that lies a whole number of periods after [`FIRST_BEAT`].
fn round_down(at: Instant, period: Duration) -> Instant {
    let excess = at.duration_since(*FIRST_BEAT).as_nanos() % period.as_nanos();
    at - Duration::from_nanos(u64::try_from(excess).unwrap_or_default())
}

/// Interval of the heartbeats to the raft leader. It is a multiple of 64 ms, see [`FIRST_BEAT`].
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(256);
/// Interval of the pulses, the heartbeats of a raft group that has nothing to decide. A follower's latest proven contact
/// with the leader can be two intervals old, and that must be well below [`SILENCE`]. It is a multiple of 64 ms.
pub(crate) const PULSE: Duration = Duration::from_millis(320);
/// When a pulse or its answer is late by this much, the usual heartbeats resume.
pub(crate) const PULSE_LATE: Duration = Duration::from_millis(192);
/// Interval of gossip and of all other periodic tasks, while pulses show that nothing changes.
pub(crate) const QUIET_CHECK: Duration = Duration::from_secs(60);
/// A node that is silent for this long counts as dead. That is about four heartbeats.
pub(crate) const SILENCE: Duration = Duration::from_millis(1000);
/// The shortest pause between two checks of the raft leader for silent members.
pub(crate) const WATCH: Duration = Duration::from_millis(50);
/// A loop that runs late by this much shows that this process was paused. Then the other nodes only seemed silent.
pub(crate) const PAUSED: Duration = Duration::from_millis(500);
/// When the raft leader is gone, the other voters begin elections one after the other, in the order of their raft ids.
/// This is the pause between two of them.
pub(crate) const ELECTION_STAGGER: Duration = Duration::from_millis(50);

/// Timeout of a request to a peer that answers without asking a quorum.
pub(crate) const CALL: Duration = Duration::from_millis(1000);
/// Timeout of dialling a peer.
pub(crate) const DIAL: Duration = Duration::from_millis(1000);
/// When a connection attempt takes longer than this, the search for a detour begins.
pub(crate) const HEAD_START: Duration = Duration::from_millis(100);
/// Timeout of a probe, which finds out whether a process can be reached.
pub(crate) const PROBE: Duration = Duration::from_millis(300);
/// Timeout of an entry of the control log, from the proposal until it is applied.
pub(crate) const COMMIT: Duration = Duration::from_secs(2);
/// Timeout of a proposal, including all retries.
pub(crate) const PROPOSE: Duration = Duration::from_secs(5);
/// Pause before a rejected proposal is sent again.
pub(crate) const RETRY: Duration = Duration::from_millis(50);

/// Interval at which a process without a cluster looks for one.
pub(crate) const MEET: Duration = Duration::from_millis(100);
/// This process forgets another process when it has heard nothing of that process for this long.
pub(crate) const MET: Duration = Duration::from_millis(1500);
/// How long a promise to take part in a founding is valid, unless the founding has begun ([`super::founding`]).
pub(crate) const PROMISE: Duration = Duration::from_secs(3);
/// A raft leader that was silent for this long counts as gone. The group may then have lost its majority for good.
pub(crate) const LEADERLESS: Duration = Duration::from_secs(2);
/// Time that a member of the raft group has to register. After that, the steward removes it from the group.
pub(crate) const UNREGISTERED: Duration = Duration::from_secs(10);
/// Pause between two moves of replicas or vbucket leaders.
pub(crate) const MOVE_PACE: Duration = Duration::from_millis(80);
/// After a change of leader, a vbucket returns to its preferred leader only after this time. By then the new leader has
/// noticed unreachable followers, and the ISR no longer contains them.
pub(crate) const RETURN: Duration = Duration::from_secs(3);
/// When a node has been dead for this long, the cluster rebuilds its replicas on other nodes.
pub const DEAD_AFTER: Duration = Duration::from_secs(300);

/// The shortest interval of raft's heartbeats, and their timeout. Raft sends them at its ticks, once per [`PULSE`].
pub(crate) const RAFT_HEARTBEAT: Duration = HEARTBEAT;
// openraft asks for a tick after 1.5 intervals. Rounded down to a pulse, that moment must still lie in the future.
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

//! Decides when a process that keeps stalling is *set aside*, and when it returns.
//!
//! A commit waits for each in-sync replica. So a throttled or swapping node slows all pushes, although it never counts as dead.
//!
//! Each process measures by how much its own timer is late. Distance and busy links cannot delay a timer. A process with much
//! delay asks its peers for theirs, and steps aside only when a majority of the nodes has far less. So a host that starves all
//! nodes sets none aside. [`Command::SetAside`] has the effect.
//!
//! The process returns after a calm time, which doubles with each relapse. So stalls that recur end with a node that stays aside.
//!
//! Source: the eviction of slow stores in TiKV.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::time::Timestamp;

use crate::command::Command;
use crate::map::ClusterMap;
use crate::member::Member;

/// A timer that is this late shows a *stall*. Shorter delays are usual on a busy machine.
const STALL_MIN: Duration = Duration::from_millis(25);
/// A longer stall counts only this much, so that one or two pauses set no process aside.
const STALL_MAX: Duration = Duration::from_millis(500);
/// A stall counts for this long.
const WINDOW: Duration = Duration::from_secs(10);
/// With this sum of stalls, a process asks its peers. Below it, the process is calm.
const SUSPECT: Duration = Duration::from_millis(300);
/// With this sum, a process steps aside.
const SICK: Duration = Duration::from_millis(1_200);
/// A peer is healthy when the process stalls this many times as long.
const WORSE: u32 = 4;

/// The usual period of the timer. It is no multiple of the 100 ms in which Linux enforces a CPU limit.
const IDLE_PERIOD: Duration = Duration::from_millis(430);
/// The period for [`ALERT_TIME`] after a stall, or after the question of a peer.
const ALERT_PERIOD: Duration = Duration::from_millis(20);
const ALERT_TIME: Duration = Duration::from_secs(1);

/// The calm time before the first return, and its limit after relapses.
const CALM_MIN: Duration = Duration::from_secs(10);
const CALM_MAX: Duration = Duration::from_secs(1_280);
/// This long after a return, new stalls are no relapse.
const RELAPSE_TIME: Duration = Duration::from_secs(3_600);

/// The shortest pause between two calls of [`Health::decide`].
pub const REVIEW_PAUSE: Duration = Duration::from_millis(250);

/// The stalls of one process.
#[derive(Default, Debug)]
pub struct Health {
    /// The end and the counted length of each stall in the [`WINDOW`], oldest first.
    stalls: VecDeque<(Timestamp, Duration)>,
    alert_until: Timestamp,
    /// The latest time aside.
    absence: Option<Absence>,
}

#[derive(Clone, Copy, Debug)]
struct Absence {
    calm_needed: Duration,
    calm_since: Timestamp,
    /// `None` while the process is aside.
    ended_at: Option<Timestamp>,
}

impl Health {
    /// Handles the timer that was set to `due`. Returns whether the process has stalled.
    pub fn handle_timeout(&mut self, now: Timestamp, due: Timestamp) -> bool {
        self.stalls.retain(|(end, _)| now.since(*end) < WINDOW);
        let delay = now.since(due);
        if delay < STALL_MIN {
            return false;
        }
        self.stalls.push_back((now, delay.min(STALL_MAX)));
        self.alert_until = now.plus(ALERT_TIME);
        true
    }

    /// The time until the next [`Self::handle_timeout`].
    #[must_use]
    pub fn period(&self, now: Timestamp) -> Duration {
        if now < self.alert_until { ALERT_PERIOD } else { IDLE_PERIOD }
    }

    /// The sum of the stalls in the last ten seconds.
    #[must_use]
    pub fn stalled(&self, now: Timestamp) -> Duration {
        self.stalls.iter().filter(|(end, _)| now.since(*end) < WINDOW).map(|(_, length)| *length).sum()
    }

    /// Answers a peer with [`Self::stalled`]. The timer gets faster, because a slow one can miss short stalls that all nodes have.
    pub fn handle_question(&mut self, now: Timestamp) -> Duration {
        self.alert_until = now.plus(ALERT_TIME);
        self.stalled(now)
    }

    /// Whether [`Self::decide`] needs the answers of the peers.
    #[must_use]
    pub fn needs_answers(&self, now: Timestamp) -> bool {
        self.stalled(now) >= SUSPECT
    }

    /// The command that the process `me` must propose now. `answers` has one entry for each peer that has answered.
    ///
    /// Call this after a stall, after a change of the map, and every second while the process is aside.
    pub fn decide(&mut self, now: Timestamp, map: &ClusterMap, me: Member, answers: &[Duration]) -> Option<Command> {
        let stalled = self.stalled(now);
        let nodes = map.nodes().count();
        let healthy = answers.iter().filter(|answer| **answer <= stalled / WORSE).count();
        if map.aside() != Some(me) {
            if let Some(absence) = &mut self.absence {
                absence.ended_at.get_or_insert(now);
            }
            let is_sick = stalled >= SICK && healthy > nodes / 2;
            return (is_sick && map.may_set_aside(me)).then_some(Command::SetAside { member: me });
        }
        // The stalls of this process can make its questions time out. So a silent peer is no reason to return.
        let silent = nodes.saturating_sub(1 + answers.len());
        let absence = self.current_absence(now);
        if stalled >= SUSPECT && healthy + silent > nodes / 2 {
            absence.calm_since = now;
        }
        (now.since(absence.calm_since) >= absence.calm_needed).then_some(Command::Reinstate { member: me })
    }

    fn current_absence(&mut self, now: Timestamp) -> &mut Absence {
        let ended = self.absence.take_if(|absence| absence.ended_at.is_some());
        let recent = ended.filter(|absence| absence.ended_at.is_some_and(|at| now.since(at) < RELAPSE_TIME));
        let calm_needed = recent.map_or(CALM_MIN, |absence| CALM_MAX.min(2 * absence.calm_needed));
        self.absence.get_or_insert(Absence { calm_needed, calm_since: now, ended_at: None })
    }
}

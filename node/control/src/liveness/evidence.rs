//! This process's record of signs that other members of the cluster are alive or dead. The raft leader uses these signs
//! to decide which members are dead ([`super::detector`]). Each other process reports its signs to the leader
//! ([`super::heartbeat`]).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer_v1 as pb;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::heard::Heard;
use crate::ids::pb_member;
use crate::sync::lock;

/// After this process fails to reach a peer, its heartbeats report that failure to the raft leader for this long.
const REPORT: Duration = Duration::from_secs(1);
/// How long the record of a silent former raft leader ([`LostLeader`]) is valid. This process uses the record only
/// after it has been elected as the successor, so this time must cover the elections.
const LOST: Duration = Duration::from_secs(2);

/// How a peer failed to answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoAnswer {
    /// The peer refuses connections, or the connection to it broke.
    Refused,
    /// The peer does not answer in time.
    Silent,
}

/// A report that a member may be dead.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspicion {
    pub(crate) member: Member,
    pub(crate) how: NoAnswer,
    /// The member that reported the problem. `None` means this process.
    pub(crate) by: Option<Member>,
}

/// The latest failure to reach a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unreachable {
    how: NoAnswer,
    /// When this process noticed that the peer cannot be reached.
    noted: Instant,
}

/// A raft leader that a majority of the voters found silent. If this process becomes the new leader, it measures the
/// old leader's silence from `since`, not from the election. So it declares the old leader dead sooner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LostLeader {
    member: Member,
    /// When this process last heard the old leader.
    since: Instant,
    /// When a majority confirmed the silence.
    agreed: Instant,
}

pub(crate) struct Evidence {
    heard: Mutex<Heard>,
    unreachable: Mutex<BTreeMap<Member, Unreachable>>,
    lost_leader: Mutex<Option<LostLeader>>,
    suspicions: mpsc::UnboundedSender<Suspicion>,
    /// Notify this to make the process send a heartbeat to the raft leader at once.
    pub(crate) heartbeat_due: Notify,
}

impl Evidence {
    /// `suspicions` gets the reports of members that may be dead.
    pub(crate) fn new(suspicions: mpsc::UnboundedSender<Suspicion>) -> Self {
        Self {
            heard: Mutex::default(),
            unreachable: Mutex::default(),
            lost_leader: Mutex::default(),
            suspicions,
            heartbeat_due: Notify::new(),
        }
    }

    /// The heartbeats that this process has received as the raft leader.
    pub(crate) fn heard(&self) -> MutexGuard<'_, Heard> {
        lock(&self.heard)
    }

    /// Records a sign of life of a member.
    pub(crate) fn note_heard(&self, member: Member) {
        self.heard().note(member, Instant::now());
    }

    /// Asks the detector, the task that declares members dead, to check a member.
    pub(crate) fn suspect(&self, suspicion: Suspicion) {
        // The send fails only when the node is stopping. Then no check is necessary.
        let _ = self.suspicions.send(suspicion);
    }

    /// The members that this process recently failed to reach, filtered by the kind of failure, `how`. Each heartbeat
    /// reports these members to the raft leader.
    pub(crate) fn unreachable(&self, how: NoAnswer) -> Vec<pb::Member> {
        let unreachable = lock(&self.unreachable);
        let is_fresh = |report: &Unreachable| report.how == how && report.noted.elapsed() < REPORT;
        unreachable.iter().filter(|(_, report)| is_fresh(report)).map(|(member, _)| pb_member(*member)).collect()
    }

    /// Records that a peer cannot be reached, and reports that to the raft leader at once.
    pub(crate) fn report_unreachable(&self, member: Member, how: NoAnswer, by: Option<Member>) {
        self.note_unreachable(member, how);
        // Heartbeats carry the report to the raft leader. This process may be the raft leader itself, so also notify
        // its own detector.
        self.suspect(Suspicion { member, how, by });
        self.heartbeat_due.notify_one();
    }

    pub(crate) fn note_unreachable(&self, member: Member, how: NoAnswer) {
        let mut unreachable = lock(&self.unreachable);
        unreachable.retain(|_, report| report.noted.elapsed() < REPORT);
        unreachable.insert(member, Unreachable { how, noted: Instant::now() });
    }

    /// Asks the detector to check each member that has refused a connection. A new raft leader calls this to act on
    /// refusals from before its election.
    pub(crate) fn suspect_refusers(&self) {
        for (member, Unreachable { how, .. }) in lock(&self.unreachable).clone() {
            match how {
                // An outdated report does no harm: the failure detector dials the member again before it declares the
                // member dead.
                NoAnswer::Refused => self.suspect(Suspicion { member, how, by: None }),
                // A silent member needs no extra check. If it is dead, its heartbeats time out.
                NoAnswer::Silent => {}
            }
        }
    }

    /// Records that a majority of the voters finds the raft leader silent. `since` is when this process last heard that
    /// leader.
    pub(crate) fn note_lost_leader(&self, member: Member, since: Instant) {
        *lock(&self.lost_leader) = Some(LostLeader { member, since, agreed: Instant::now() });
    }

    /// Deletes the record of a silent former raft leader ([`LostLeader`]). Call this when a raft leader has answered a
    /// heartbeat. The answering leader detects dead members itself, so this process no longer needs the record.
    pub(crate) fn forget_lost_leader(&self) {
        *lock(&self.lost_leader) = None;
    }

    #[cfg(test)]
    pub(crate) fn has_lost_leader(&self) -> bool {
        lock(&self.lost_leader).is_some()
    }

    /// Removes the record of a silent former leader. Returns that leader and the start of its silence, or `None` when
    /// there is no recent record.
    pub(crate) fn take_lost_leader(&self) -> Option<(Member, Instant)> {
        let lost = lock(&self.lost_leader).take()?;
        (lost.agreed.elapsed() < LOST).then_some((lost.member, lost.since))
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn record_of_a_lost_leader_expires_and_is_used_once() {
        let evidence = Evidence::new(mpsc::unbounded_channel().0);
        let (member, since) = (Member { node: NodeId(1), incarnation: Incarnation(1) }, Instant::now());
        evidence.note_lost_leader(member, since);
        assert_eq!(evidence.take_lost_leader(), Some((member, since)));
        assert_eq!(evidence.take_lost_leader(), None);
        *lock(&evidence.lost_leader) = Some(LostLeader { member, since, agreed: since - LOST });
        assert_eq!(evidence.take_lost_leader(), None);
    }
}

//! The leader's side of a [recovery](crate::roles::recovery): it waits for all copies, and hands the lead to the best one.
//!
//! The handover needs no command of its own, so nodes of all versions can apply it. The leader makes the best replica
//! the only other member of the ISR, and resigns.

use std::time::Duration;

use broky_proto::id::{Epoch, Member, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_replication::link::{PROPOSE_AGAIN, Round, Session, Stage};
use broky_replication::{LogSummary, Replica};
use broky_ring::command::{BATCH_MAX, IsrChange};

use super::Leader;
use super::isr::change;
use crate::outbox::Outbox;

/// The longest pause between two releases of the same copy. A release can get lost, and a restarted raft leader forgets it.
const RELEASE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// When a leader next releases the copies of a vbucket, and its pause after that.
#[derive(Clone, Copy, Debug)]
pub(super) struct Release {
    epoch: Epoch,
    next_at: Timestamp,
    pause: Duration,
}

/// The next step of a recovering leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// A replica has not reported its copy.
    Wait,
    /// This replica has a better copy.
    HandOver(Member),
    /// The leader has the best copy.
    Open,
}

impl Leader<'_> {
    /// `None` unless this shard is recovering the vbucket.
    pub(crate) fn verdict(&self, vbucket: VBucketId) -> Option<Verdict> {
        let replica = self.replica(vbucket)?;
        let survey = replica.leader()?.survey()?;
        if !self.cluster.awaited(vbucket, survey).is_empty() {
            return Some(Verdict::Wait);
        }
        let own = LogSummary { lacks_values: self.logs.lacks_values(vbucket), ..replica.summary() };
        let better = survey.better_than(&own, |member| self.cluster.is_candidate(vbucket, member));
        Some(better.map_or(Verdict::Open, Verdict::HandOver))
    }

    /// Whether this shard is recovering the vbucket, and knows the copy of `member`.
    pub(super) fn has_surveyed(&self, member: Member, vbucket: VBucketId) -> bool {
        let survey = self.replica(vbucket).and_then(Replica::leader).and_then(|leader| leader.survey());
        survey.is_some_and(|survey| survey.copy_of(member).is_some())
    }

    /// Proposes the ISR for a verdict, and then the resignation.
    ///
    /// A leader that waits for a dead or slow node stays alone in the ISR. So the map shows that the vbucket lacks its
    /// copies, and the lead stays here.
    pub(super) fn propose_recovery(&mut self, vbucket: VBucketId, verdict: Verdict, round: &Round, out: &mut Outbox) {
        let heir = match verdict {
            Verdict::HandOver(heir) if self.cluster.is_drained_from(vbucket, heir) => {
                out.proposals.undrain.extend(round.is_again.then_some(heir.node));
                None
            }
            Verdict::HandOver(heir) => Some(heir),
            Verdict::Wait if round.is_again || self.cluster.awaits_dead_node(vbucket) => None,
            Verdict::Wait | Verdict::Open => return,
        };
        let Some(leader) = self.logs.replica_mut(vbucket).and_then(Replica::leader_mut) else { return };
        let leaves: Vec<Member> = leader.isr().members.iter().copied().filter(|it| Some(*it) != heir).collect();
        if let Some(proposal) = leader.proposed() {
            out.proposals.isr_changes.extend(round.is_again.then(|| change(vbucket, proposal)));
        } else if let Some(proposal) = leader.propose(heir.as_slice(), &leaves) {
            out.proposals.isr_changes.push(change(vbucket, proposal));
        } else if heir.is_some() && out.proposals.resign.len() < BATCH_MAX {
            out.proposals.resign.push((vbucket, leader.epoch()));
        }
    }

    /// Allows the steward to drop the copies that are no target, in each vbucket whose recovery is over.
    ///
    /// A copy can stay for other reasons, so the pauses between the releases of a vbucket grow.
    pub(super) fn release_copies(&mut self, out: &mut Outbox) {
        let mut earlier = std::mem::take(&mut self.leading.releases);
        for (vbucket, assignment) in self.cluster.led().filter(|(_, assignment)| assignment.needs_release) {
            let epoch = assignment.epoch;
            let first = Release { epoch, next_at: self.now, pause: PROPOSE_AGAIN };
            let mut release = earlier.remove(&vbucket).filter(|release| release.epoch == epoch).unwrap_or(first);
            // A pending proposal would make the ISR version outdated.
            let is_proposing =
                self.replica(vbucket).and_then(Replica::leader).is_some_and(|it| it.proposed().is_some());
            let has_room = out.proposals.isr_changes.len() < BATCH_MAX;
            if release.next_at <= self.now && has_room && !is_proposing && self.is_recovered(vbucket) {
                let isr = assignment.isr.clone();
                out.proposals.isr_changes.push(IsrChange { vbucket, epoch, expected: assignment.isr_version, isr });
                release.next_at = self.now.plus(release.pause);
                release.pause = RELEASE_PAUSE_MAX.min(2 * release.pause);
            }
            self.leading.releases.insert(vbucket, release);
        }
    }

    /// Whether each process that can be elected has the copy with which the lineage was opened.
    fn is_recovered(&self, vbucket: VBucketId) -> bool {
        let Some(replica) = self.replica(vbucket).filter(|_| !self.cluster.is_closed(vbucket)) else { return false };
        let assignment = self.cluster.assignment(vbucket);
        let has_begun = replica.log().high_watermark() > self.cluster.base_of(assignment.lineage);
        let has_copy = |member: &Member| {
            Some(*member) == assignment.leader
                || self.leading.sessions.values().any(|it| it.member == *member && it.is_synced(vbucket))
        };
        has_begun || assignment.isr.iter().chain(&assignment.eligible).all(has_copy)
    }

    /// Whether the vbucket has a message or a value from before its lineage.
    pub(crate) fn has_older_content(&self, vbucket: VBucketId) -> bool {
        let Some(replica) = self.replica(vbucket) else { return false };
        let base = self.cluster.base_of(replica.log().lineage());
        let first_value = self.retained.from(vbucket, Offset::ZERO).next();
        replica.log().start() < base || first_value.is_some_and(|(offset, _)| offset < base)
    }

    /// Whether a follower must keep its older copy for now, in case this process dies before any other one has the best copy.
    ///
    /// One follower always goes ahead. The wait ends with the first commit, because a follower may never catch up under load.
    pub(super) fn needs_spare(&self, member: Member, vbucket: VBucketId) -> bool {
        let Some(replica) = self.replica(vbucket).filter(|_| self.cluster.is_carrying(vbucket)) else { return false };
        let has_begun = replica.log().high_watermark() > self.cluster.base_of(replica.log().lineage());
        let mut others = self.leading.sessions.values().filter(|it| it.member != member);
        let isr = &self.cluster.assignment(vbucket).isr;
        let is_copied = others.clone().any(|it| it.stage(vbucket).is_live() && isr.contains(&it.member));
        let goes_ahead = |it: &Session| {
            it.stage(vbucket) != Stage::Absent
                && !it.spares.contains(&vbucket)
                && !self.leading.followers.is_barred(it.member.node)
        };
        !has_begun && !is_copied && others.any(goes_ahead)
    }

    /// Proposes that a closed follower leaves the ISR, even below `min_isr`. It must not count as a complete copy while
    /// it catches up.
    pub(super) fn expel(&mut self, vbucket: VBucketId, member: Member, out: &mut Outbox) {
        if out.proposals.isr_changes.len() < BATCH_MAX
            && let Some(leader) = self.logs.replica_mut(vbucket).and_then(Replica::leader_mut)
            && let Some(proposal) = leader.propose(&[], &[member])
        {
            out.proposals.isr_changes.push(change(vbucket, proposal));
        }
    }
}

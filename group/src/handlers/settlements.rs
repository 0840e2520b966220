//! Handles the acks, nacks and extensions of members and takers, and the members' answers to recalls.
//!
//! Only the holder of a job can ack or nack it. The group ignores the acks and nacks of other members, and counts them
//! in its statistics.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::Lifecycle;
use crate::jobs::{Exit, Job, Nack, Transition};
use crate::members::{Lease, Member, Session};
use crate::pool::Key;
use crate::progress::Known;

/// Removes a job that the member `from` holds, because the member has acknowledged it or has seen it expire.
#[inline]
pub(crate) fn settle(life: &mut Lifecycle<'_>, now: Timestamp, from: Session, job: (VBucketId, Offset), exit: Exit) {
    if let Some(key) = note_settlement(life, now, from, job) {
        life.remove(key, exit);
    }
}

/// Acknowledges a member's jobs in a vbucket, up to and including `last`. `scratch` is empty before and after the call.
pub(crate) fn ack_to(
    life: &mut Lifecycle<'_>,
    now: Timestamp,
    from: Session,
    (vbucket, last): (VBucketId, Offset),
    scratch: &mut Vec<Key<Job>>,
) {
    let Some(member) = life.members.sender(from, life.stats) else { return };
    if matches!(life.progress.find(vbucket, last), Known::Ahead) {
        life.stats.unknown_acks += 1;
        return;
    }
    scratch.extend(life.progress.jobs_up_to(vbucket, last).filter(|key| life.jobs[*key].holder() == Some(member)));
    if scratch.is_empty() {
        life.stats.duplicate_acks += 1;
    }
    mark_active(life, member);
    for key in scratch.drain(..) {
        life.jobs.note_work(now, key);
        life.remove(key, Exit::Acked);
    }
}

pub(crate) fn nack(
    life: &mut Lifecycle<'_>,
    now: Timestamp,
    from: Session,
    (vbucket, offset): (VBucketId, Offset),
    nack: Nack,
    error: &str,
) {
    let held = note_settlement(life, now, from, (vbucket, offset));
    if life.jobs.is_ordered()
        && nack != Nack::DeadLetter
        && let Some(member) = life.members.find(from.member)
    {
        life.jobs.send_recall(&life.members[member], vbucket, offset);
        if let Some(key) = held {
            life.jobs.note_failed(&life.members[member], key);
        }
    }
    if let Some(key) = held {
        let transition = life.jobs.note_nack(now, key, nack, error, life.options);
        life.apply(key, transition);
    }
}

pub(crate) fn extend(life: &mut Lifecycle<'_>, now: Timestamp, from: Session, job: (VBucketId, Offset)) {
    if let Some(key) = note_settlement(life, now, from, job) {
        life.jobs.mark_begun(key);
    } else if let Some(member) = life.members.find_session(from) {
        // All jobs of the member may wait behind this one.
        life.members.start_hanging(member, job);
    }
}

/// Takes a recalled job back. Returns false if the group has not asked for it.
pub(crate) fn handle_returned(life: &mut Lifecycle<'_>, from: Session, (vbucket, offset): (VBucketId, Offset)) -> bool {
    let Some(member) = life.members.find_session(from) else { return false };
    let Some(key) = find_held(life, member, (vbucket, offset)).filter(|key| life.jobs[*key].is_recalled()) else {
        return false;
    };
    life.apply(key, Transition::Return { until: None });
    if let Some(key) = life.progress.find_unsettled(vbucket, offset) {
        life.jobs.handle_returned(key);
    }
    true
}

pub(crate) fn handle_kept(life: &mut Lifecycle<'_>, from: Session, job: (VBucketId, Offset)) {
    let Some(member) = life.members.find_session(from) else { return };
    match find_held(life, member, job) {
        Some(key) if life.jobs[key].is_recalled() => life.jobs.handle_kept(key, life.members),
        Some(_) => {}
        // All jobs of the member may wait behind this one.
        None => _ = life.members.start_hanging(member, job),
    }
}

/// Returns whether the job of the lease is settled now.
pub(crate) fn ack_lease(life: &mut Lifecycle<'_>, lease: Lease) -> bool {
    let key = match life.progress.find(lease.vbucket, lease.offset) {
        Known::Unsettled(key) => key,
        Known::Settled => {
            life.stats.duplicate_acks += 1;
            return true;
        }
        Known::Ahead => return false,
    };
    // After a seek, the job has had no delivery.
    let is_late = life.jobs[key].attempts > 0 && life.jobs[key].state.allows_exit(Exit::AckedLate);
    if !is_late && find_leased(life, lease).is_none() {
        return false;
    }
    life.progress.mark_urgent(&life.jobs[key]);
    life.remove(key, if is_late { Exit::AckedLate } else { Exit::Acked });
    true
}

/// Returns false when the lease has ended.
pub(crate) fn nack_lease(life: &mut Lifecycle<'_>, now: Timestamp, lease: Lease, nack: Nack, error: &str) -> bool {
    let Some(key) = find_leased(life, lease) else { return false };
    life.progress.mark_urgent(&life.jobs[key]);
    let transition = life.jobs.note_nack(now, key, nack, error, life.options);
    life.apply(key, transition);
    true
}

/// Returns false when the lease has ended.
pub(crate) fn extend_lease(life: &mut Lifecycle<'_>, now: Timestamp, lease: Lease) -> bool {
    let Some(key) = find_leased(life, lease) else { return false };
    life.jobs.mark_begun(key);
    let renewal = Transition::RenewLease { until: now.plus(life.options.ack_deadline) };
    if life.jobs[key].state.allows(renewal) {
        life.apply(key, renewal);
        life.progress.mark_urgent(&life.jobs[key]);
    }
    true
}

/// The job of a lease that has not ended. Counts other leases as late.
pub(super) fn find_leased(life: &mut Lifecycle<'_>, Lease { vbucket, offset, number }: Lease) -> Option<Key<Job>> {
    let key =
        life.progress.find_unsettled(vbucket, offset).filter(|key| number != 0 && life.jobs[*key].lease == number);
    life.stats.late_acks += u64::from(key.is_none());
    key
}

/// Records the progress that a settlement shows, and returns the job if the sender holds it. A member can still work
/// through jobs that the group has taken back. Its present jobs wait behind those, so their deadlines begin anew.
fn note_settlement(
    life: &mut Lifecycle<'_>,
    now: Timestamp,
    from: Session,
    job: (VBucketId, Offset),
) -> Option<Key<Job>> {
    let member = life.members.sender(from, life.stats)?;
    let held = check_holder(life, member, job);
    life.members.end_hanging(member, job);
    if let Some(key) = held.or_else(|| life.jobs.first_held_by(member)) {
        life.jobs.note_work(now, key);
    }
    held
}

/// Returns the job if the member holds it. Otherwise counts the settlement as duplicate, late, unknown or foreign.
fn check_holder(
    life: &mut Lifecycle<'_>,
    member: Key<Member>,
    (vbucket, offset): (VBucketId, Offset),
) -> Option<Key<Job>> {
    let key = match life.progress.find(vbucket, offset) {
        Known::Unsettled(key) => key,
        Known::Settled => {
            life.stats.duplicate_acks += 1;
            // Even a duplicate ack shows that the member does not hang. After a missed ack deadline, other members may
            // have settled all its jobs. Duplicate acks are then its only sign of life.
            mark_active(life, member);
            return None;
        }
        Known::Ahead => {
            life.stats.unknown_acks += 1;
            return None;
        }
    };
    let job = &life.jobs[key];
    if job.holder() == Some(member) {
        mark_active(life, member);
        return Some(key);
    }
    if job.last_holder == Some(life.members[member].id) {
        life.stats.late_acks += 1;
        mark_active(life, member);
    } else if job.attempts == 0 {
        life.stats.unknown_acks += 1;
    } else {
        life.stats.foreign_acks += 1;
        mark_active(life, member);
    }
    None
}

fn find_held(life: &Lifecycle<'_>, member: Key<Member>, (vbucket, offset): (VBucketId, Offset)) -> Option<Key<Job>> {
    life.progress.find_unsettled(vbucket, offset).filter(|key| life.jobs[*key].holder() == Some(member))
}

fn mark_active(life: &mut Lifecycle<'_>, member: Key<Member>) {
    if life.members.mark_active(member) {
        life.jobs.move_partitions_to(member, life.members);
    }
}

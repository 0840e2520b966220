//! Handles the acks, nacks and extensions of members, and their answers to recalls. [`super::leases`] has those of takers.
//!
//! Only the holder of a job can nack it. The first success ends a job, so the ack of a former holder counts too. The group
//! ignores other acks and nacks, and counts them in its statistics.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::Lifecycle;
use crate::jobs::{Exit, Job, Nack, Stage, Transition};
use crate::members::{Member, Session};
use crate::pool::Key;
use crate::progress::Known;

/// Removes a job that the member `from` holds, because the member has acknowledged it or has seen it expire.
#[inline]
pub(crate) fn settle(life: &mut Lifecycle<'_>, now: Timestamp, from: Session, job: (VBucketId, Offset), exit: Exit) {
    let Some(member) = life.members.sender(from, life.stats) else { return };
    let has_hung = life.members[member].hangs_on == Some(job);
    if let Some(key) = note_progress(life, now, member, job) {
        life.remove(key, exit);
    } else if let Exit::Acked = exit
        && let Some(key) = life.progress.find_unsettled(job.0, job.1)
        && (has_hung || life.jobs[key].last_holder == Some(from.member))
    {
        ack_late(life, key);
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
    life.members.hear(now, member);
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
        fail(life, now, key, nack, error);
    }
}

pub(crate) fn extend(life: &mut Lifecycle<'_>, now: Timestamp, from: Session, job: (VBucketId, Offset)) {
    let held = note_settlement(life, now, from, job);
    let Some(member) = life.members.find_session(from) else { return };
    if let Some(key) = held {
        life.jobs.advance(key, Stage::Begun);
        let Some(error) = check_time_limit(life, now, key) else { return };
        life.jobs.note_failed(&life.members[member], key);
        life.jobs.send_recall(&life.members[member], job.0, job.1);
        fail(life, now, key, Nack::Now, &error);
    }
    // All jobs of the member may wait behind this one.
    life.members.start_hanging(member, job);
}

/// Takes a recalled job back. Returns false if the group has not asked for it.
pub(crate) fn handle_returned(life: &mut Lifecycle<'_>, from: Session, (vbucket, offset): (VBucketId, Offset)) -> bool {
    let Some(member) = life.members.find_session(from) else { return false };
    life.members.set_unknown_work(member, false);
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
    life.members.set_unknown_work(member, false);
    match find_held(life, member, job) {
        Some(key) if life.jobs[key].is_recalled() => life.jobs.handle_kept(key, life.members),
        Some(_) => {}
        // All jobs of the member may wait behind this one.
        None => life.members.start_hanging(member, job),
    }
}

/// Takes a job back whose holder has survived it. `error` can be empty.
pub(super) fn fail(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>, nack: Nack, error: &str) {
    let job = &life.jobs[key];
    let is_final = match nack {
        Nack::Now | Nack::After(_) => job.is_last_attempt(life.options.max_attempts),
        Nack::Postpone(_) | Nack::Repeat => false,
        Nack::DeadLetter => true,
    };
    if !error.is_empty() {
        life.note_failure(key, error);
    } else if is_final && job.failure.is_none() {
        life.note_failure(key, "the worker has given no reason");
    }
    let transition = life.jobs.note_nack(now, key, nack, life.options);
    life.apply(key, transition);
}

/// Ends a job because a former holder has finished it. Returns false when the job cannot end so.
pub(super) fn ack_late(life: &mut Lifecycle<'_>, key: Key<Job>) -> bool {
    let job = &life.jobs[key];
    // After a seek, the job has had no delivery.
    if job.attempts == 0 || !job.state.allows_exit(Exit::AckedLate) {
        return false;
    }
    let Job { vbucket, offset, state, .. } = *job;
    let runner = job.runner();
    life.progress.mark_urgent(job);
    // The next job of a key_partition or a schedule must not overlap with the present run.
    let limits_partitions = life.jobs.is_ordered() || life.options.fair.has_limit();
    if state.run().is_some() && (limits_partitions || job.is_enqueued && job.label().has_schedule) {
        life.jobs.recall_from_holder(key, life.members);
        life.jobs.note_success(key);
        return true;
    }
    if let Some(runner) = runner {
        life.jobs.send_recall(&life.members[runner], vbucket, offset);
        life.members.set_unknown_work(runner, true);
    }
    life.remove(key, Exit::AckedLate);
    true
}

/// The error of a run that the group ends now for its time limit.
pub(super) fn check_time_limit(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>) -> Option<String> {
    life.jobs.run_end(now, key, life.options).filter(|end| *end <= now)?;
    Some(format!("the run has exceeded its time limit of {:?}", life.options.time_limit?))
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
    note_progress(life, now, member, job)
}

fn note_progress(
    life: &mut Lifecycle<'_>,
    now: Timestamp,
    member: Key<Member>,
    job: (VBucketId, Offset),
) -> Option<Key<Job>> {
    let held = check_holder(life, member, job);
    life.members.hear(now, member);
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

//! Handles the polls of takers, and the settlements of their leases.

use broky_proto::time::Timestamp;

use super::{Lifecycle, membership, settlements};
use crate::jobs::{Exit, Job, Nack, Stage, State, Transition};
use crate::members::{ANONYMOUS, JoinError, Lease, Member, MemberId, Poll};
use crate::pool::Key;
use crate::progress::Known;

/// Adds a taker, or notes a sign of its life.
pub(crate) fn connect(
    life: &mut Lifecycle<'_>,
    now: Timestamp,
    id: MemberId,
    name: &str,
) -> Result<Key<Member>, JoinError> {
    let is_new = life.members.find(id).is_none();
    let member = life.members.connect_taker(now, id, name)?;
    if is_new {
        life.jobs.add_member(member);
        life.progress.resend_gaps_of(id);
    }
    if life.members.mark_active(member) || is_new {
        life.jobs.move_partitions_to(member, life.members);
    }
    life.progress.restart_idle(now);
    Ok(member)
}

pub(crate) fn poll(life: &mut Lifecycle<'_>, poll: Poll) {
    let Some(member) = life.members.find_taker(poll.member) else { unreachable!("{poll:?} has no taker") };
    life.members.add_poll(member, poll);
    membership::grant(life.members, life.jobs, poll.member, poll.max.into());
}

/// Begins the deadlines of an answer anew, because it has not arrived yet. Returns its leases that have not ended.
pub(crate) fn renew_answer(life: &mut Lifecycle<'_>, now: Timestamp, id: MemberId, sequence: u64) -> Vec<Lease> {
    let Some(member) = life.members.find_taker(id) else { return Vec::new() };
    inherit_answer(life, member, sequence);
    if life.members[member].sequence() != sequence {
        return Vec::new();
    }
    let mut leases = life.members[member].unconfirmed().to_vec();
    leases.retain(|lease| {
        let Some(key) = find_leased(life, *lease) else { return false };
        if life.jobs[key].state.run().is_some_and(|run| run.stage == Stage::Sent) {
            life.jobs.forget_start(key);
        }
        renew(life, now, key, Some(member));
        true
    });
    leases
}

/// Whether an earlier coordinator has answered this poll with a job that the group has not read yet.
pub(crate) fn has_unread_answer(life: &Lifecycle<'_>, id: MemberId, sequence: u64) -> bool {
    let leases = life.jobs.inherited_answer(Lease::number_for(id, sequence));
    leases.iter().filter_map(|lease| find_leased(life, *lease)).any(|key| matches!(life.jobs[key].state, State::Unread))
}

/// Gives a taker the leases with which an earlier coordinator has answered its poll.
fn inherit_answer(life: &mut Lifecycle<'_>, member: Key<Member>, sequence: u64) {
    let taker = &life.members[member];
    let id = taker.id;
    let is_answered = taker.sequence() > sequence || taker.sequence() == sequence && !taker.unconfirmed().is_empty();
    if sequence == 0 || is_answered || has_unread_answer(life, id, sequence) {
        return;
    }
    let mut leases = life.jobs.take_inherited_answer(Lease::number_for(id, sequence));
    // A job with a taker has arrived: that taker has extended it.
    leases.retain(|lease| find_leased(life, *lease).is_some_and(|key| life.jobs[key].runner().is_none()));
    if !leases.is_empty() {
        life.members.inherit_answer(member, sequence, leases);
    }
}

/// Returns whether the job of the lease is done now.
pub(crate) fn ack(life: &mut Lifecycle<'_>, lease: Lease, is_sure: bool) -> bool {
    let key = match life.progress.find(lease.vbucket, lease.offset) {
        Known::Unsettled(key) => key,
        Known::Settled => {
            life.stats.duplicate_acks += 1;
            return true;
        }
        Known::Ahead => return false,
    };
    if check_lease(life, lease).is_none() {
        let may_end = is_sure || life.jobs[key].state.run().is_none();
        return may_end && settlements::ack_late(life, key);
    }
    life.progress.mark_urgent(&life.jobs[key]);
    life.remove(key, Exit::Acked);
    true
}

/// Returns false when the lease has ended.
pub(crate) fn nack(life: &mut Lifecycle<'_>, now: Timestamp, lease: Lease, nack: Nack, error: &str) -> bool {
    let Some(key) = check_lease(life, lease) else { return false };
    life.progress.mark_urgent(&life.jobs[key]);
    settlements::fail(life, now, key, nack, error);
    true
}

/// Returns false when the lease has ended. A new coordinator learns here which taker holds the job.
pub(crate) fn extend(life: &mut Lifecycle<'_>, now: Timestamp, id: MemberId, lease: Lease) -> bool {
    let Some(key) = check_lease(life, lease) else { return false };
    life.jobs.advance(key, Stage::Begun);
    let claimant = life.members.find_taker(id).filter(|_| id != ANONYMOUS);
    renew(life, now, key, life.jobs[key].runner().or(claimant));
    true
}

/// The job of a lease that has not ended.
pub(super) fn find_leased(life: &Lifecycle<'_>, Lease { vbucket, offset, number }: Lease) -> Option<Key<Job>> {
    life.progress.find_unsettled(vbucket, offset).filter(|key| number != 0 && life.jobs[*key].lease == number)
}

/// Like [`find_leased`], for a lease that a taker has sent. Counts an ended lease as late.
fn check_lease(life: &mut Lifecycle<'_>, lease: Lease) -> Option<Key<Job>> {
    let key = find_leased(life, lease);
    life.stats.late_acks += u64::from(key.is_none());
    if let Some(taker) = key.and_then(|key| life.jobs[key].runner()) {
        life.members.confirm_arrival(taker, lease);
    }
    key
}

fn renew(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>, holder: Option<Key<Member>>) {
    let until = life.jobs.lease_end(now, key, life.options);
    let renewal = Transition::RenewLease { until, holder };
    if life.jobs[key].state.allows(renewal) {
        life.apply(key, renewal);
        life.progress.mark_urgent(&life.jobs[key]);
    } else if life.options.fair.has_limit() {
        life.jobs.extend_unread_lease(key, until);
    }
}

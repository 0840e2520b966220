//! Handles the deadlines and delays that have expired.

use broky_proto::time::Timestamp;

use super::{Lifecycle, membership, take_over};
use crate::jobs::{Blame, Job, Transition};
use crate::members::{Member, TAKERS};
use crate::pool::Key;

/// Jobs beyond the visits of one step stay overdue, so the next timeout follows at once.
pub(crate) fn handle_timeout(life: &mut Lifecycle<'_>, now: Timestamp) {
    let visits_max = life.jobs.step_visits();
    if life.members.is_queueing() {
        take_over::queue_unclaimed(life, visits_max);
    } else if life.members.rejoin_deadline().is_some_and(|deadline| deadline <= now) {
        take_over::finish(life);
    }
    life.jobs.continue_moves(life.members);
    let is_late = |member: &Key<Member>| life.jobs.first_late(now, *member, life.options.ack_deadline).is_some();
    let late: Vec<_> = life.members.iter().map(|(member, _)| member).filter(is_late).collect();
    for member in late {
        take_back_late(life, now, member);
    }
    end_leases(life, now);
    for _ in 0..visits_max {
        let Some((key, transition)) = life.jobs.next_due(*life.clock) else { break };
        life.apply(key, transition);
    }
    while let Some(member) = life.members.time_out_credit(now) {
        life.jobs.move_partitions_from(member, life.members);
    }
    for _ in 0..visits_max {
        let Some((_, key)) = life.jobs.first_delayed().filter(|(until, _)| *until <= now) else { break };
        life.apply(key, Transition::Due);
    }
    defer_deliveries(life, now);
}

/// Lets the deliveries wait for the overdue jobs, which can be more urgent than the queued ones. Delays and leases need no
/// bound, because they follow from deliveries.
fn defer_deliveries(life: &mut Lifecycle<'_>, now: Timestamp) {
    let awaits_scheduled = life.jobs.count_due_step(life.jobs.next_due(*life.clock).is_some());
    let awaits_delayed = life.jobs.first_delayed().is_some_and(|(until, _)| until <= now);
    let awaits_leased = first_ended_lease(life, now).is_some();
    life.jobs.set_defers_deliveries(awaits_scheduled || awaits_delayed || awaits_leased);
}

/// Takes back a member's jobs that are past their deadline, and marks the member as silent.
fn take_back_late(life: &mut Lifecycle<'_>, now: Timestamp, member: Key<Member>) {
    let shared_blame = Blame::among(life.members[member].outstanding);
    while let Some(key) = life.jobs.first_late(now, member, life.options.ack_deadline) {
        let Job { vbucket, offset, is_begun, .. } = life.jobs[key];
        life.jobs.note_failed(&life.members[member], key);
        life.jobs.send_recall(&life.members[member], vbucket, offset);
        // A member that still hangs on one job has begun no other one.
        let may_be_cause = life.members.start_hanging(member, (vbucket, offset));
        let blame = if is_begun {
            Blame::Certain
        } else if may_be_cause {
            shared_blame
        } else {
            Blame::Suspect
        };
        life.apply(key, Transition::Fail { blame, until: None });
    }
    if life.members.mark_silent(member) {
        life.jobs.move_partitions_from(member, life.members);
    }
}

/// Takes back the jobs whose lease has reached its deadline. Removes the takers' member when it is no longer needed.
fn end_leases(life: &mut Lifecycle<'_>, now: Timestamp) {
    for _ in 0..life.jobs.step_visits() {
        let Some(key) = first_ended_lease(life, now) else { break };
        let blame = if life.jobs[key].is_begun { Blame::Certain } else { Blame::Suspect };
        life.apply(key, Transition::Fail { blame, until: None });
    }
    if life.jobs.leased().jobs == 0 && life.members.are_takers_gone(now) {
        membership::disconnect(life, TAKERS);
        life.members.forget_takers();
    }
}

fn first_ended_lease(life: &Lifecycle<'_>, now: Timestamp) -> Option<Key<Job>> {
    life.jobs.first_leased().filter(|(until, _)| life.members.lease_deadline(*until) <= now).map(|(_, key)| key)
}

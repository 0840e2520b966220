//! Handles the deadlines and delays that have expired.

use broky_proto::time::Timestamp;

use super::{Lifecycle, membership, settlements, take_over};
use crate::jobs::{Blame, Job, LIMIT_GRACE, Transition};
use crate::members::Member;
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
    let is_late =
        |member: &Key<Member>| life.jobs.first_late(now, *member, life.members, life.options.ack_deadline).is_some();
    let late: Vec<_> =
        life.members.iter().filter(|(_, it)| !it.is_taker()).map(|(member, _)| member).filter(is_late).collect();
    for member in late {
        while let Some(key) = life.jobs.first_late(now, member, life.members, life.options.ack_deadline) {
            take_back_late(life, now, key);
        }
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

/// Takes back a job that is past its deadline or its time limit, and marks its member as silent.
fn take_back_late(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>) {
    let Job { vbucket, offset, .. } = life.jobs[key];
    let runner = life.jobs[key].runner();
    let deadline = life.options.ack_deadline;
    let over_limit = settlements::check_time_limit(life, now, key);
    // Workers extend their jobs after a third of the deadline.
    let silence = if over_limit.is_some() { LIMIT_GRACE.min(deadline / 2) } else { deadline / 2 };
    let blame = life.jobs.blame_at_deadline(now, key, life.members, silence);
    if blame == Blame::Certain {
        let missed = || format!("the worker has not settled or extended the job within {deadline:?}");
        life.note_failure(key, &over_limit.unwrap_or_else(missed));
    }
    if let Some(member) = runner {
        life.jobs.note_failed(&life.members[member], key);
        life.jobs.send_recall(&life.members[member], vbucket, offset);
        life.members.start_hanging(member, (vbucket, offset));
        if blame == Blame::Suspect && life.members[member].outstanding > 1 {
            life.members.set_unknown_work(member, true);
        }
        if life.members.mark_silent(member) {
            life.members.restart_suspects();
            life.jobs.move_partitions_from(member, life.members);
        }
    }
    life.apply(key, Transition::Fail { blame, until: None });
}

/// Takes back the jobs whose lease has reached its deadline, and removes the takers that have gone.
fn end_leases(life: &mut Lifecycle<'_>, now: Timestamp) {
    for _ in 0..life.jobs.step_visits() {
        let Some(key) = first_ended_lease(life, now) else { break };
        take_back_late(life, now, key);
    }
    life.jobs.forget_claimed_answers();
    if life.members.has_takers() {
        life.progress.restart_idle(now);
    }
    for id in life.members.unused_takers(now, life.jobs.anonymous_leases() > 0) {
        membership::disconnect(life, id);
    }
}

fn first_ended_lease(life: &Lifecycle<'_>, now: Timestamp) -> Option<Key<Job>> {
    life.jobs.first_leased().filter(|(until, _)| life.members.lease_deadline(*until) <= now).map(|(_, key)| key)
}

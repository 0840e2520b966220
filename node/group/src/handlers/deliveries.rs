//! Hands the waiting jobs to members and takers, and the dead letters to the coordinator.

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::Lifecycle;
use super::leases::find_leased;
use crate::jobs::{Job, Stage, Transition};
use crate::limit::Limit;
use crate::members::{ANONYMOUS, Company, Lease, Member, Taken, mix};
use crate::options::Mode;
use crate::outbox::{Assignment, DeadLetter, DeadReason, Outbox};
use crate::pace::Pace;
use crate::pool::Key;
use crate::throttle::Delivered;

/// Delivers jobs until the members have no credit, or the group has no job or reaches a limit or its rate.
pub(crate) fn deliver(
    life: &mut Lifecycle<'_>,
    limit: &Limit,
    pace: &mut Pace,
    now: Timestamp,
    out: &mut Outbox,
) -> Delivered {
    let mut delivered = Delivered::default();
    life.members.begin_deliveries(now);
    life.members.review_reservation(now, life.jobs.needs_idle_member());
    let (requested, committed) = life.progress.batches();
    let allowance = pace.allowance(now, life.options.rate, committed);
    let before = life.stats.deliveries;
    let mut is_fenced = false;
    let has_expired = life.jobs.has_expired(life.clock.cluster_ns);
    while life.stats.deliveries - before < u64::from(allowance)
        && limit.may_deliver(life.jobs, life.options)
        && let Some((key, member)) = next_delivery(life, now)
    {
        // A later step removes this job, and then continues the deliveries.
        if has_expired && life.jobs[key].is_expired(life.clock.cluster_ns) {
            break;
        }
        // The job may not be committed yet, and a deposed coordinator does not know whether it is cancelled.
        is_fenced |= life.jobs[key].is_enqueued && !Bug::UnfencedDelivery.is_planted();
        let bytes = life.jobs[key].body_len();
        if life.members[member].is_taker() {
            let earlier = life.stats.deliveries;
            lease(life, now, key, member, out);
            // A full poll gets no lease, and the job stays for the next one.
            let leased_bytes = if life.stats.deliveries > earlier { bytes } else { 0 };
            delivered.leased_bytes += leased_bytes;
            delivered.bytes += leased_bytes;
        } else {
            assign(life, now, key, member, out);
            delivered.bytes += bytes;
        }
    }
    if let Some(rate) = life.options.rate
        && life.stats.deliveries > before
    {
        pace.charge(u32::try_from(life.stats.deliveries - before).unwrap_or(allowance), rate, requested + 1);
        is_fenced = true;
    }
    if is_fenced {
        life.progress.set_awaited(true);
        out.is_fenced = true;
    }
    if life.options.mode == Mode::KeyAffinity {
        life.members.await_credit(now.plus(life.options.ack_deadline));
    }
    if life.jobs.needs_idle_member() {
        life.members.reserve(now);
    }
    for taken in life.members.pop_served_polls() {
        answer(life, taken, out);
    }
    delivered
}

/// Asks the coordinator to push the new dead letters.
pub(crate) fn send_dead_letters(life: &mut Lifecycle<'_>, out: &mut Outbox) {
    while let Some(key) = life.jobs.first_dead_letter_due() {
        let job = &life.jobs[key];
        out.dead_letters.push(DeadLetter {
            vbucket: job.vbucket,
            offset: job.offset,
            attempts: job.attempts,
            reason: job.dead.unwrap_or(DeadReason::Attempts),
            failure: job.failure.as_deref().cloned(),
            body: job.body.clone().unwrap_or_default(),
        });
        life.apply(key, Transition::SendDeadLetter);
    }
}

fn next_delivery(life: &mut Lifecycle<'_>, now: Timestamp) -> Option<(Key<Job>, Key<Member>)> {
    life.jobs.next_delivery(now, life.members, life.options.max_attempts, |id, last| life.progress.jobs_up_to(id, last))
}

fn assign(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>, holder: Key<Member>, out: &mut Outbox) {
    count_delivery(life, now, key, holder);
    life.apply(key, Transition::Deliver { holder, now });
    let job = &life.jobs[key];
    out.assignments.push(Assignment {
        member: life.members[holder].id,
        vbucket: job.vbucket,
        offset: job.offset,
        attempt: job.attempts,
        is_retried: job.is_released,
        body: job.body.clone().unwrap_or_default(),
    });
}

/// Leases a job to a taker's next poll. If that poll cannot have it, answers the poll instead.
fn lease(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>, member: Key<Member>, out: &mut Outbox) {
    let Job { vbucket, offset, .. } = life.jobs[key];
    let page_bytes = life.jobs[key].page_bytes();
    let holder = (life.members[member].id != ANONYMOUS).then_some(member);
    // Without an identity, an answer of its own is the only isolation.
    let is_alone = holder.is_none() && life.jobs[key].company(life.options.max_attempts) != Company::Any;
    if let Some(taken) = life.members.pop_full_poll(member, page_bytes, is_alone) {
        return answer(life, taken, out);
    }
    count_delivery(life, now, key, member);
    let number = lease_number(life, member);
    let until = life.jobs.lease_end(now, key, life.options);
    life.apply(key, Transition::Lease { holder, number, until });
    if let Some(taken) = life.members.add_lease(member, Lease { vbucket, offset, number }, page_bytes, is_alone) {
        answer(life, taken, out);
    }
}

/// The number of a new lease for a taker's next poll.
fn lease_number(life: &Lifecycle<'_>, member: Key<Member>) -> u32 {
    if let Some(poll) = life.members[member].polls().next().filter(|poll| poll.sequence > 0) {
        return Lease::number_for(poll.member, poll.sequence);
    }
    let [a, b, c, ..] = mix(mix(life.members.epoch().0) ^ life.stats.deliveries).to_le_bytes();
    u32::from_le_bytes([a, b, c, 1])
}

#[inline(always)]
fn count_delivery(life: &mut Lifecycle<'_>, now: Timestamp, key: Key<Job>, member: Key<Member>) {
    life.stats.deliveries += 1;
    life.stats.redeliveries += u64::from(life.jobs[key].attempts > 0);
    life.members.handle_delivered(now, member);
}

fn answer(life: &mut Lifecycle<'_>, taken: Taken, out: &mut Outbox) {
    if taken.poll.member == ANONYMOUS
        && let [only] = *taken.leases
        && let Some(key) = find_leased(life, only)
    {
        life.jobs.advance(key, Stage::Begun);
    }
    life.progress.set_awaited(true);
    out.taken.push(taken);
}

//! Continues a group at a new coordinator, or after a seek.
//!
//! The members of the previous coordinator may still hold jobs. So the group delivers nothing until they have joined
//! again, and have *claimed* their jobs. It reads the log meanwhile, because the log evicts. Jobs stay in the state
//! [`State::Unread`] until the wait ends. Only then is it known which of them are redeliveries, and which are lost.

use broky_proto::time::Timestamp;

use super::Lifecycle;
use crate::jobs::{Exit, State, Storage, Transition};
use crate::members::{Held, Member, MemberId};
use crate::pool::Key;

/// Lets a member keep a job that it received from the previous coordinator. Ignores the claim when the job is settled,
/// or when another member holds the job or its `key_partition`.
pub(super) fn claim(life: &mut Lifecycle<'_>, now: Timestamp, holder: Key<Member>, held: Held) {
    if !life.jobs.may_claim(held.token, holder) {
        return;
    }
    let Some(key) = life.progress.find_claimed(held, life.jobs) else { return };
    let claim = Transition::Claim { holder, now };
    if life.jobs[key].state.allows(claim) && life.jobs.accept_claim(key, held, life.options.max_attempts) {
        life.apply(key, claim);
    }
}

/// Stops waiting for a member. Ends the wait when this member was the last one.
pub(super) fn stop_awaiting(life: &mut Lifecycle<'_>, id: MemberId) {
    if life.members.stop_awaiting(id) {
        life.progress.mark_roster_dirty();
        if !life.members.is_awaiting() {
            finish(life);
        }
    }
}

/// Ends the wait for members, and begins to queue the jobs that no member has claimed.
pub(super) fn finish(life: &mut Lifecycle<'_>) {
    life.members.stop_awaiting_all();
    life.progress.mark_roster_dirty();
    let lost: Vec<_> =
        life.jobs.arrivals_without_body().filter(|key| matches!(life.jobs[*key].state, State::Unread)).collect();
    for key in lost {
        life.remove(key, Exit::Lost);
    }
    queue_unclaimed(life, life.jobs.step_visits());
}

/// Queues the unclaimed jobs among the next arrivals. Until the last one is queued, new jobs stay unread, and so overtake none.
pub(crate) fn queue_unclaimed(life: &mut Lifecycle<'_>, visits_max: usize) {
    life.members.set_queueing(true);
    for _ in 0..visits_max {
        let Some(key) = life.jobs.next_to_queue() else { return life.members.set_queueing(false) };
        let job = &life.jobs[key];
        if !matches!(job.state, State::Unread) {
            continue;
        }
        // The stored progress passes saved jobs whether or not a member has received them. So only a claim shows that a
        // member may have received a saved job.
        let is_claimed = life.jobs.precedes_claim(job);
        let is_saved = matches!(job.storage, Storage::Saved { .. });
        let was_passed = is_claimed || !is_saved && life.progress.was_passed(job);
        life.admit(key, was_passed);
    }
}

/// Gives each lease a whole deadline. Call this when the records lack the extensions of the leases.
pub(crate) fn renew_leases(life: &mut Lifecycle<'_>) {
    let renewal = Transition::RenewLease { holder: None, until: life.clock.now.plus(life.options.ack_deadline) };
    let leased: Vec<_> = life.jobs.iter().filter(|(_, job)| job.lease != 0).map(|(key, _)| key).collect();
    for key in leased {
        life.jobs.clear_unread_delay(key);
        if life.jobs[key].state.allows(renewal) {
            life.apply(key, renewal);
        }
        life.progress.mark_changed(&life.jobs[key]);
    }
}

//! Continues a group at a new coordinator, or after a seek.
//!
//! The members of the previous coordinator may still hold jobs. So the group delivers nothing until they have joined
//! again, and have *claimed* their jobs. It reads the log meanwhile, because the log evicts. Jobs stay in the state
//! [`State::Unread`] until the wait ends. Only then is it known which of them are redeliveries, and which are lost.

use broky_proto::time::Timestamp;

use super::Lifecycle;
use crate::jobs::{State, Storage, Transition};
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

/// Ends the wait for members, and queues the jobs that no member has claimed.
pub(crate) fn finish(life: &mut Lifecycle<'_>) {
    life.members.stop_awaiting_all();
    life.progress.mark_roster_dirty();
    let claimed = life.jobs.end_claims();
    let mut next = life.jobs.first_arrival();
    while let Some(key) = next {
        next = life.jobs.next_arrival(key);
        let job = &life.jobs[key];
        if !matches!(job.state, State::Unread) {
            continue;
        }
        // The stored progress passes saved jobs whether or not a member has received them. So only a claim shows that a
        // member may have received a saved job.
        let is_claimed = claimed.get(&job.token).is_some_and(|last| job.offset < *last);
        let is_saved = matches!(job.storage, Storage::Saved { .. });
        let was_passed = is_claimed || !is_saved && life.progress.was_passed(job);
        life.admit(key, was_passed);
    }
}

/// Gives each lease a whole deadline. The previous coordinator has run broky 0.4, which stores no extensions.
pub(crate) fn renew_leases(life: &mut Lifecycle<'_>) {
    let renewal = Transition::RenewLease { until: life.clock.now.plus(life.options.ack_deadline) };
    let leased: Vec<_> = life.jobs.iter().filter(|(_, job)| job.lease != 0).map(|(key, _)| key).collect();
    for key in leased {
        life.jobs.clear_unread_delay(key);
        if life.jobs[key].state.allows(renewal) {
            life.apply(key, renewal);
        }
        life.progress.mark_changed(&life.jobs[key]);
    }
}

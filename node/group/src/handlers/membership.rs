//! Handles members and takers that join and leave a consumer group.

use std::collections::BTreeSet;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::{Lifecycle, take_over};
use crate::jobs::{Blame, Job, Jobs, Naming, Transition};
use crate::members::{Held, Join, MEMBER_OUTSTANDING_MAX, Member, MemberId, Members};
use crate::pool::Key;
use crate::progress::ProgressStore;

/// Adds a member whose join is valid, or connects a member again.
pub(crate) fn join(life: &mut Lifecycle<'_>, now: Timestamp, join: &Join) {
    let present = life.members.find(join.id);
    if let Some(member) = present {
        take_back_unlisted(life, member, &join.held);
    }
    let member = life.members.connect(join);
    life.jobs.add_member(member);
    if present.is_some() {
        // The weight decides which key_partitions a member owns, and the member may have a new weight.
        life.jobs.move_partitions_from(member, life.members);
    }
    life.jobs.move_partitions_to(member, life.members);
    life.progress.resend_gaps_of(join.id);
    if life.members.accepts_claims() {
        for held in &join.held {
            take_over::claim(life, now, member, *held);
        }
    }
    take_over::stop_awaiting(life, join.id);
    life.progress.mark_roster_dirty();
}

/// Notes that a member answers recalls. Recalls the claimed jobs that the member does not hold, and repeats open
/// recalls.
pub(crate) fn allow_recalls(
    members: &mut Members,
    jobs: &mut Jobs,
    progress: &ProgressStore,
    id: MemberId,
    claimed: &[Held],
) {
    let Some(member) = members.find(id) else { return };
    members.allow_recalls(member);
    // A member lists its unsettled jobs last. The earlier entries are settlements that it repeats.
    for held in claimed.iter().rev().take(MEMBER_OUTSTANDING_MAX) {
        let job = progress.find_unsettled(held.vbucket, held.offset).map(|key| &jobs[key]);
        if job.is_none_or(|job| job.holder() != Some(member) || job.is_recalled()) {
            jobs.send_recall(&members[member], held.vbucket, held.offset);
        }
    }
    let replaced: Vec<_> = jobs.held_by(member).filter(|key| jobs[*key].naming == Naming::Replaced).collect();
    for key in replaced {
        jobs.recall_from_holder(key, members);
    }
}

pub(crate) fn grant(members: &mut Members, jobs: &mut Jobs, id: MemberId, credit: u64) {
    if let Some(member) = members.find(id)
        && members.grant(member, credit)
    {
        jobs.move_partitions_to(member, members);
    }
}

/// Stops the deliveries to a member, and recalls its jobs.
pub(crate) fn drain(members: &mut Members, jobs: &mut Jobs, id: MemberId) {
    let Some(member) = members.find(id) else { return };
    members.drain(member);
    jobs.move_partitions_from(member, members);
    let held: Vec<_> = jobs.held_by(member).collect();
    for key in held {
        jobs.recall_from_holder(key, members);
    }
}

/// Removes a member that is dead, or has lost its connection. One of its jobs may be the cause.
pub(crate) fn leave(life: &mut Lifecycle<'_>, id: MemberId) {
    let blame = life.members.find(id).map_or(Blame::None, |member| life.jobs.blame_at_death(member, life.members));
    remove_member(life, id, |_| Transition::Fail { blame, until: None });
}

/// Recalls all jobs that members have not begun.
pub(crate) fn recall_all(members: &Members, jobs: &mut Jobs) {
    let held: Vec<_> = members.iter().flat_map(|(member, _)| jobs.held_by(member)).collect();
    for key in held {
        jobs.recall_from_holder(key, members);
    }
}

/// Removes a member that has not failed.
pub(crate) fn disconnect(life: &mut Lifecycle<'_>, id: MemberId) {
    remove_member(life, id, |_| Transition::Fail { blame: Blame::None, until: None });
}

/// Removes a member that has begun only the jobs in `begun`.
pub(crate) fn leave_unstarted(life: &mut Lifecycle<'_>, id: MemberId, begun: &[(VBucketId, Offset)]) {
    let begun: BTreeSet<_> = begun.iter().copied().collect();
    let blame = Blame::among(begun.len());
    remove_member(life, id, |job| {
        if begun.contains(&(job.vbucket, job.offset)) {
            Transition::Fail { blame, until: None }
        } else {
            Transition::Return { until: None }
        }
    });
}

/// Removes a member that has not asked for that. The deliveries of its jobs do not count, except those of named jobs: the member
/// may still begin them, and a cancellation must know that.
pub(crate) fn dismiss(life: &mut Lifecycle<'_>, id: MemberId) {
    remove_member(life, id, |job| {
        if job.naming == Naming::None {
            Transition::Return { until: None }
        } else {
            Transition::Fail { blame: Blame::None, until: None }
        }
    });
}

/// Removes a member. `take_back` returns the transition for each of its jobs.
fn remove_member(life: &mut Lifecycle<'_>, id: MemberId, take_back: impl Fn(&Job) -> Transition) {
    take_over::stop_awaiting(life, id);
    let Some(member) = life.members.find(id) else { return };
    life.members.mark_leaving(member);
    if life.members[member].outstanding > 0 {
        life.members.restart_suspects();
    }
    while let Some(key) = life.jobs.first_held_by(member) {
        let transition = take_back(&life.jobs[key]);
        if let Transition::Fail { blame: Blame::Certain, .. } = transition {
            life.note_failure(key, "the worker was lost while it ran the job");
        }
        life.apply(key, transition);
    }
    life.jobs.move_partitions_from(member, life.members);
    life.members.remove(member);
    life.progress.resend_gaps_of(id);
    life.progress.mark_roster_dirty();
}

/// Takes all jobs of a member back, except those that the member lists in `held`.
fn take_back_unlisted(life: &mut Lifecycle<'_>, member: Key<Member>, held: &[Held]) {
    let listed: BTreeSet<_> = held.iter().map(|held| (held.vbucket, held.offset)).collect();
    let keys: Vec<_> = life.jobs.held_by(member).collect();
    for key in keys {
        if !listed.contains(&(life.jobs[key].vbucket, life.jobs[key].offset)) {
            life.apply(key, Transition::Fail { blame: Blame::None, until: None });
        }
    }
}

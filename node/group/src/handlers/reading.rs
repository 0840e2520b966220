//! Handles the inputs from the coordinator's subscription: messages, gaps (lost messages) and cursors (read positions).

use broky_proto::id::{Lineage, Offset, VBucketId};

use super::Lifecycle;
use crate::jobs::{Exit, Incoming, Job, State, Storage};
use crate::limit::Limit;
use crate::pool::Key;
use crate::progress::Known;
use crate::record::Gap;

#[inline]
pub(crate) fn handle_message(life: &mut Lifecycle<'_>, limit: &mut Limit, incoming: Incoming) {
    let Incoming { vbucket: id, offset, token, stored_at, .. } = incoming;
    if life.progress.is_rereading(id) {
        skip_to(life, id, offset);
    }
    let key = match life.progress.find_incoming(&incoming) {
        None => return,
        Some(Known::Settled) => return skip_to(life, id, offset.plus(1)),
        // A seek has kept the job.
        Some(Known::Unsettled(key)) if !matches!(life.jobs[key].storage, Storage::Log) => {
            return skip_to(life, id, offset.plus(1));
        }
        Some(Known::Unsettled(key)) => key,
        Some(Known::Ahead) if Limit::is_oversized(&incoming.body, life.options) => {
            life.stats.received += 1;
            life.stats.oversized += 1;
            life.progress.note_gap(id, Gap::of_one(offset), life.stats);
            return skip_to(life, id, offset.plus(1));
        }
        Some(Known::Ahead) => life.jobs.insert(id, offset, 0),
    };
    life.stats.received += 1;
    let was_passed = life.progress.push(id, offset, token, key);
    life.jobs.handle_read(key, incoming);
    limit.note_arrival(key, life.progress.is_history(stored_at), life.jobs, life.options);
    if is_unclaimed(life, key) && !life.members.is_queueing() {
        life.admit(key, was_passed);
    }
}

pub(crate) fn handle_gap(life: &mut Lifecycle<'_>, id: VBucketId, from: Offset, to: Offset) {
    skip_to(life, id, from);
    let gap = life.progress.gap_until(id, to);
    skip_to(life, id, to);
    if let Some(gap) = gap {
        life.progress.note_gap(id, gap, life.stats);
    }
}

pub(crate) fn handle_cursor(life: &mut Lifecycle<'_>, id: VBucketId, lineage: Lineage, offset: Offset) {
    if !life.progress.advance_resting(id, lineage, offset) {
        skip_to(life, id, offset);
        life.progress.handle_cursor(id, lineage);
    }
}

/// Advances the vbucket's read position to `end`. If this skips a job, the job is lost, unless a member holds it.
fn skip_to(life: &mut Lifecycle<'_>, id: VBucketId, end: Offset) {
    while let Some(key) = life.progress.pass_expected(id, end) {
        if !matches!(life.jobs[key].storage, Storage::Log) {
            continue;
        }
        life.jobs.enter_backlog(key);
        if is_unclaimed(life, key) {
            life.remove(key, Exit::Lost);
        }
    }
    life.progress.advance(id, end);
}

/// Whether no member has claimed a job that the group has just reached, and none still can.
fn is_unclaimed(life: &Lifecycle<'_>, key: Key<Job>) -> bool {
    matches!(life.jobs[key].state, State::Unread) && !life.members.accepts_claims()
}

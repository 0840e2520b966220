//! Removes the jobs that no member will get: expired ones, those beyond the backlog's limit, and those that a seek
//! skips.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, VBucketId};

use super::Lifecycle;
use crate::jobs::{Exit, Job, Storage};
use crate::limit::Limit;

/// Removes the waiting jobs that are past their time to live.
pub(crate) fn remove_expired(life: &mut Lifecycle<'_>) {
    while let Some(key) = life.jobs.next_expired(life.clock.cluster_ns, life.members) {
        life.remove(key, Exit::Expired);
    }
}

/// Drops the oldest waiting jobs for those that have arrived beyond the limit.
pub(crate) fn enforce_limit(life: &mut Lifecycle<'_>, limit: &mut Limit) {
    // Expired jobs no longer wait for a claim, so that a full backlog drops no other job in their place.
    while limit.has_excess()
        && let Some(key) = life.jobs.next_expired_unclaimed()
    {
        life.remove(key, Exit::Expired);
    }
    let Some(target_bytes) = limit.take_target_bytes(life.jobs, life.options) else { return };
    let mut next = life.jobs.first_arrival();
    while let Some(key) = next
        && life.jobs.backlog_bytes() > target_bytes
    {
        next = life.jobs.next_arrival(key);
        if life.jobs[key].state.allows_exit(Exit::Dropped) {
            life.remove(key, Exit::Dropped);
        }
    }
}

/// Removes all jobs but those of the backlog that precede the new positions, and were stored at or after `keeps_from`.
pub(crate) fn remove_for_seek(
    life: &mut Lifecycle<'_>,
    positions: &BTreeMap<VBucketId, (Lineage, Offset)>,
    keeps_from: Option<i64>,
) {
    let stays = |job: &Job| {
        let is_before = positions.get(&job.vbucket).is_some_and(|(_, next)| job.offset < *next);
        let is_read = !matches!(job.storage, Storage::Log);
        is_before && is_read && keeps_from.is_some_and(|from| job.stored_at >= from)
    };
    let leaving: Vec<_> = life.jobs.iter().filter(|(_, job)| !stays(job)).map(|(key, _)| key).collect();
    for key in leaving {
        life.remove(key, Exit::Seek);
    }
}

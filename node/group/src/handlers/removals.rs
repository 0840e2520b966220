//! Removes the jobs that no member will get: expired ones, those beyond the backlog's limit, and those that a seek
//! skips.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::planted::Bug;

use super::Lifecycle;
use crate::jobs::{Exit, Job, Kind, Storage};
use crate::limit::Limit;
use crate::pool::Key;

/// Removes waiting jobs that are past their time to live, as many as one step allows. A backlog beyond its limit also removes
/// the bytes that the new arrivals displace, so that it drops no other job in their place.
pub(crate) fn remove_expired(life: &mut Lifecycle<'_>, limit: &Limit) {
    let mut left = life.jobs.step_visits();
    let target_bytes = limit.bytes_after_drops(life.jobs, life.options);
    while life.jobs.has_expired(life.clock.cluster_ns) && (left > 0 || life.jobs.backlog_bytes() > target_bytes) {
        left = left.saturating_sub(1);
        if let Some(key) = life.jobs.expire_first(life.members) {
            life.remove(key, Exit::Expired);
        }
    }
}

/// Drops jobs for those that have arrived beyond the limit.
pub(crate) fn enforce_limit(life: &mut Lifecycle<'_>, limit: &mut Limit) {
    // Expired jobs no longer wait for a claim, so that a full backlog drops no other job in their place.
    while limit.has_excess()
        && let Some(key) = life.jobs.next_expired_unclaimed()
    {
        life.remove(key, Exit::Expired);
    }
    let Some(excess) = limit.take_excess(life.jobs, life.options) else { return };
    // When `remove_expired` leaves expired jobs behind, it has already made room for the arrivals.
    if life.jobs.has_expired(life.clock.cluster_ns) {
        return;
    }
    let target_bytes = life.jobs.backlog_bytes() - excess.bytes;
    let over = |life: &Lifecycle<'_>| life.jobs.backlog_bytes().saturating_sub(target_bytes);
    if Bug::DropByAge.is_planted() || Bug::ErodeBacklog.is_planted() && excess.is_short {
        while over(life) > 0
            && let Some(oldest) = {
                life.jobs
                    .arrivals()
                    .find(|key| life.jobs[*key].state.allows_exit(Exit::Dropped) && !life.jobs[*key].is_enqueued)
            }
        {
            life.remove(oldest, Exit::Dropped);
        }
    }
    let dead = life.jobs.dead_victims(over(life));
    drop_all(life, dead);
    let waiting = life.jobs.oldest_victims(Kind::Immediate, over(life));
    drop_all(life, waiting);
    let bytes = over(life).min(excess.scheduled_bytes);
    // When other groups have taken the room, the jobs that this group has accepted before must not pay for that.
    let scheduled = if excess.is_short {
        let newest = excess.scheduled_arrivals.iter().rev();
        life.jobs.victims(newest.filter_map(|(id, offset)| life.progress.find_unsettled(*id, *offset)), None, bytes)
    } else {
        life.jobs.oldest_victims(Kind::Scheduled, bytes)
    };
    drop_all(life, scheduled);
}

/// Removes the waiting jobs that were due before `keeps_from`, and those that the group reads again from the new positions.
/// Returns the number of the former. Scheduled and postponed jobs, dead letters and schedules stay.
pub(crate) fn remove_for_seek(
    life: &mut Lifecycle<'_>,
    positions: &BTreeMap<VBucketId, (Lineage, Offset)>,
    keeps_from: Option<i64>,
) -> u64 {
    let mut dropped = 0;
    let keys: Vec<_> = life.jobs.iter().map(|(key, _)| key).collect();
    for key in keys {
        let job = &life.jobs[key];
        let is_known = !matches!(job.storage, Storage::Log);
        let is_before = job.is_enqueued || positions.get(&job.vbucket).is_some_and(|(_, next)| job.offset < *next);
        let is_wanted = keeps_from.is_some_and(|from| job.due_unix_ns() >= from);
        let is_read_again = !is_before && keeps_from.is_some_and(|from| job.stored_at >= from);
        let is_parked = life.jobs.is_parked(key, *life.clock)
            && !(Bug::SeekDropsParked.is_planted() && job.state.allows_exit(Exit::Seek));
        // A seek to the end is the way past a job that keeps failing.
        let is_delayed = life.jobs.is_delayed(key) && (keeps_from.is_some() || job.failures == 0);
        if is_known && (is_parked || job.label().has_schedule || (is_wanted || is_delayed) && !is_read_again) {
            if !is_before {
                life.progress.mark_changed(job);
                life.progress.save_all();
                life.jobs.mark_kept(key);
            }
        } else {
            dropped += u64::from(is_known && !is_read_again);
            life.remove(key, Exit::Seek);
        }
    }
    dropped
}

fn drop_all(life: &mut Lifecycle<'_>, victims: Vec<Key<Job>>) {
    for key in victims {
        life.remove(key, Exit::Dropped);
    }
}

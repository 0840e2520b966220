//! Passes a name from one job to the next: to a replacement, to the next run of a schedule, or to the memo of a window.
//!
//! The new holder is in a new chunk, and so commits before the states of the earlier job. When a failover cuts a batch between the
//! two, [`restore`] passes the name again.
//!
//! A schedule has one job at a time. The end of a run creates the next one. After a change of the schedule, its new job
//! waits for the replaced run (`jobs/runs.rs`). A worker that has lost a run can still be running it, as with any job.

use broky_proto::id::Offset;
use broky_proto::job::{CRON_JOBS_MAX, ENQUEUED};
use broky_proto::time::Timestamp;
use broky_proto::v1::JobOutcome;
use broky_proto::wire::Fields;
use bytes::Bytes;

use super::{Lifecycle, enqueue};
use crate::jobs::{Draft, Exit, Job, Naming, State, Transition};
use crate::limit::Limit;
use crate::pool::Key;

/// Whether a holder is neither done nor dead.
pub(super) fn is_live(job: &Job) -> bool {
    !job.is_kept_dead && !matches!(job.state, State::Memo)
}

/// Whether a job leaves as soon as it loses its name. Each delivery of a named job is stored, so no worker can claim an unread one
/// without attempts.
pub(super) fn leaves_at_once(job: &Job) -> bool {
    match job.state {
        State::Scheduled { .. }
        | State::Queued { .. }
        | State::Suspected { .. }
        | State::Delayed { .. }
        | State::Memo => true,
        State::Unread => job.attempts == 0 && !job.is_kept_dead,
        State::Outstanding { .. }
        | State::Leased { .. }
        | State::Dead
        | State::DeadLetterDue
        | State::DeadLetterSent => false,
    }
}

/// Lets a job hold a name, in place of its present holder.
pub(super) fn pass_name(life: &mut Lifecycle<'_>, key: Key<Job>, name: &[u8]) {
    if let Some(earlier) = life.jobs.holder_of(name) {
        // The new job of a schedule has the next due time, so a run that a member has got must still take place.
        let is_recalled = life.jobs[earlier].holder().is_some()
            && !(life.jobs[earlier].label().has_schedule && life.jobs[key].label().has_schedule);
        displace(life, earlier);
        if is_recalled {
            life.jobs.recall_from_holder(earlier, life.members);
        }
    }
    life.jobs.give_name(key, name);
}

/// Frees a name. Returns the offset of its holder, and the outcome so far. While a member is asked for the job, the outcome is
/// `Running`, and [`Jobs::take_cancelled`](crate::jobs::Jobs::take_cancelled) has the final one.
pub(crate) fn cancel(life: &mut Lifecycle<'_>, name: &str) -> Option<(Offset, JobOutcome)> {
    let key = life.jobs.holder_of(name.as_bytes())?;
    let job = &life.jobs[key];
    let offset = job.offset;
    let outcome = if !is_live(job) {
        JobOutcome::Missing
    } else if leaves_at_once(job) {
        job.outcome_of_cancel()
    } else {
        JobOutcome::Running
    };
    displace(life, key);
    if outcome == JobOutcome::Running {
        life.jobs.watch_cancelled(offset);
        life.jobs.recall_from_holder(key, life.members);
    }
    Some((offset, outcome))
}

/// The job or memo that follows a holder which leaves in this way.
pub(super) fn successor(life: &Lifecycle<'_>, key: Key<Job>, exit: Exit) -> Option<Draft> {
    let job = &life.jobs[key];
    if job.has_only_name {
        return None;
    }
    let label = job.label();
    match exit {
        Exit::Acked | Exit::AckedLate | Exit::DeadLetterCommitted | Exit::Expired if label.has_schedule => {
            next_run(life, key)
        }
        Exit::Acked | Exit::AckedLate | Exit::DeadLetterCommitted | Exit::Expired => {
            let left_ms = Some(job.window_left_ms(label.window_ms, *life.clock)).filter(|ms| *ms > 0)?;
            let encoded = job.encoded()?;
            Some(Draft::memo(
                Bytes::copy_from_slice(label.name?),
                Fields::scan(encoded).ok()?.key.of(encoded),
                &[],
                left_ms,
            ))
        }
        // An operator who deletes dead letters does not mean to end their schedules.
        Exit::Deleted if job.is_kept_dead => next_run(life, key),
        Exit::Deleted | Exit::Replaced | Exit::Dropped | Exit::Seek | Exit::Lost | Exit::Forgotten => None,
    }
}

/// The job that takes the due time of a replaced run which no member has begun. It has the schedule's new content.
pub(super) fn returned_run(life: &Lifecycle<'_>, key: Key<Job>, exit: Exit) -> Option<Draft> {
    let job = &life.jobs[key];
    if !matches!(exit, Exit::Replaced) || job.outcome_of_cancel() != JobOutcome::Cancelled {
        return None;
    }
    let returned = job.run(*life.clock)?;
    let holder = &life.jobs[life.jobs.holder_of(job.label().name?)?];
    let next = holder.run(*life.clock).filter(|_| matches!(holder.state, State::Scheduled { .. }))?;
    if next.job.schedule != returned.job.schedule || next.due.cluster_ns <= returned.due.cluster_ns {
        return None;
    }
    Some(next.repeat(returned.due, *life.clock))
}

/// Replaces a failed run by the next one, if that is due before the retry at `until`.
pub(super) fn skip_retry(life: &mut Lifecycle<'_>, key: Key<Job>, until: Timestamp) {
    let retry_ns = life.clock.cluster_ns_at(until);
    let Some(next) = next_run(life, key).filter(|next| next.due.is_some_and(|due| due.cluster_ns <= retry_ns)) else {
        return;
    };
    let failure = life.jobs[key].failure.clone();
    let offset = enqueue::insert(life, next);
    if let Some(key) = life.progress.find_unsettled(ENQUEUED, offset) {
        life.jobs.set_failure(key, failure);
    }
}

/// Creates the next runs of the schedules whose dead letters are committed. A next run that commits earlier would replace the
/// failed one after a failover. In a full backlog, the next run takes the room of the dead letter.
pub(crate) fn continue_schedules(life: &mut Lifecycle<'_>, limit: &Limit) {
    replan_runs(life);
    while let Some(offset) = life.jobs.take_dead_run(life.progress.batches().1) {
        let is_dead_holder = |key: &Key<Job>| life.jobs[*key].is_kept_dead && life.jobs[*key].naming == Naming::Holder;
        let dead = life.progress.find_unsettled(ENQUEUED, offset).filter(is_dead_holder);
        let Some((key, next)) = dead.and_then(|key| Some((key, next_run(life, key)?))) else { continue };
        if next.cost() <= limit.enqueue_bytes(life.jobs, life.options, false) {
            enqueue::insert(life, next);
        } else {
            life.remove(key, Exit::Deleted);
        }
    }
}

/// Chooses cron times anew after a large step back of the calendar clock. Otherwise a clock that was a year ahead for a moment
/// would stop its schedules for a year.
fn replan_runs(life: &mut Lifecycle<'_>) {
    let clock = *life.clock;
    for _ in 0..CRON_JOBS_MAX {
        let Some(key) = life.jobs.misplanned_run(clock) else { return };
        let Some(run) = life.jobs[key].run(clock) else { unreachable!("only a run waits for a cron time") };
        let due = run.schedule(life.jobs.zones()).and_then(|schedule| schedule.first(clock).ok()).unwrap_or(run.due);
        enqueue::insert(life, run.repeat(due, clock));
    }
}

/// Gives a stored job its name at a new coordinator. Call this for each enqueued job, the oldest first.
pub(crate) fn restore(life: &mut Lifecycle<'_>, key: Key<Job>) {
    if life.jobs[key].naming == Naming::Replaced {
        life.jobs.note_replaced(key);
    }
    let label = life.jobs[key].label();
    let Some(name) = label.name.filter(|_| life.jobs[key].naming == Naming::None).map(<[u8]>::to_vec) else { return };
    if label.is_memo {
        life.apply(key, Transition::Remember);
    }
    pass_name(life, key, &name);
    if let Some(answer) = enqueue::answer_in(life.jobs, key)
        && let Some(cancelled) = life.jobs.holder_of(answer.freed.as_bytes())
        && life.jobs[cancelled].offset <= Offset(answer.freed_offset)
    {
        displace(life, cancelled);
    }
}

/// Takes the name from its holder.
fn displace(life: &mut Lifecycle<'_>, key: Key<Job>) {
    let job = &life.jobs[key];
    life.progress.mark_urgent(job);
    if leaves_at_once(job) {
        life.remove(key, Exit::Replaced);
    } else if job.is_kept_dead {
        life.jobs.take_name(key, Naming::Former);
    } else {
        life.jobs.take_name(key, Naming::Replaced);
        life.jobs.note_replaced(key);
    }
}

/// `None` for a job without a schedule.
fn next_run(life: &Lifecycle<'_>, key: Key<Job>) -> Option<Draft> {
    let job = &life.jobs[key];
    let run = job.run(*life.clock)?;
    let begun_ns = life.jobs.begun(key).map(|begun| run.begun_ns(begun, *life.clock));
    let begun_ns = begun_ns.unwrap_or(run.due.cluster_ns.min(life.clock.cluster_ns));
    // An operator has started the run before its time, so that time remains.
    let is_early = job.is_released && begun_ns < run.due.cluster_ns;
    let due = if is_early { run.due } else { run.next_due(begun_ns, *life.clock, life.jobs.zones())? };
    Some(run.repeat(due, *life.clock))
}

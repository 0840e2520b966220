//! Adds the jobs that callers give to this group alone, cancels them, and remembers the responses.
//!
//! An enqueued job is in no log. The next batch of records saves it, and the progress of [`ENQUEUED`] in that batch commits it.
//! The memo with the response is in the same chunks, and has a higher offset. So a request and its memo commit together or not at
//! all, and a retry after a failover gets the first response.

use broky_proto::id::Offset;
use broky_proto::job::{ENQUEUED, RETRY_SAFE};
use broky_proto::v1::{JobOutcome, JobResult, NewJob};
use broky_proto::wire::Fields;
use bytes::Bytes;
use prost::Message as _;

use super::{Lifecycle, names};
use crate::jobs::{CALLER_PREFIX, Draft, Job, Jobs, State, Transition};
use crate::limit::Limit;
use crate::pool::Key;

/// The most bytes that another expression, zone and trace add to the job of a schedule.
const SCHEDULE_BYTES_MAX: usize = 2_048;

/// The payload of a caller's memo.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Answer {
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) results: Vec<JobResult>,
    /// The name that this request has freed, and the offset of its holder. The states of that job and of the earlier ones commit
    /// after the memo.
    #[prost(string, tag = "3")]
    pub(crate) freed: String,
    #[prost(fixed64, tag = "4")]
    pub(crate) freed_offset: u64,
}

/// The backlog has no room for a job.
pub(crate) struct Full;

/// Adds a job, unless its name is in use. Returns the outcome, and the offset of the job that has the name now.
pub(crate) fn enqueue(life: &mut Lifecycle<'_>, limit: &Limit, mut draft: Draft) -> Result<(JobOutcome, Offset), Full> {
    let holder = draft.name.as_ref().and_then(|name| life.jobs.holder_of(name));
    let mut outcome = JobOutcome::Added;
    let mut freed_bytes = 0;
    if let Some(key) = holder {
        let old = &life.jobs[key];
        if keeps_name(life, old, &mut draft) {
            return Ok((JobOutcome::Ignored, old.offset));
        }
        if names::is_live(old) {
            outcome = JobOutcome::Replaced;
        }
        if is_change_in_place(life, old, &draft) {
            return Ok((outcome, insert(life, draft)));
        }
        if names::leaves_at_once(old) {
            freed_bytes = old.cost();
        }
    }
    // A job can always replace one of its own size. The costs of drafts are a little higher than those of jobs.
    let is_within_limit = life.jobs.backlog_bytes() <= limit.bytes_max(life.options);
    let slack_bytes = if freed_bytes > 0 && is_within_limit { 32 } else { 0 };
    let added_bytes = draft.cost().saturating_sub(freed_bytes + slack_bytes);
    // Workers set their schedules before they can drain a full queue.
    let has_margin = draft.due.is_some() && draft.cost() <= limit.bytes_max(life.options);
    let free_bytes = match draft.is_restored {
        true => limit.restored_enqueue_bytes(life.jobs, life.options),
        false => limit.enqueue_bytes(life.jobs, life.options, has_margin),
    };
    if added_bytes > free_bytes {
        return Err(Full);
    }
    Ok((outcome, insert(life, draft)))
}

/// Adds a job or a memo without any check. It takes its name from the present holder.
pub(super) fn insert(life: &mut Lifecycle<'_>, mut draft: Draft) -> Offset {
    let name = draft.name.take();
    let has_only_name = !draft.has_window && draft.due.is_none();
    let offset = life.progress.next_enqueued(*life.clock);
    let (incoming, expires_at) = draft.into_message(offset, life.members.epoch(), *life.clock);
    let key = life.jobs.insert(ENQUEUED, offset, 0);
    life.jobs.mark_enqueued(key);
    life.progress.push(ENQUEUED, offset, incoming.token, key);
    life.jobs.handle_read(key, incoming);
    if let Some(cluster_ns) = expires_at {
        life.jobs.set_expiry(key, cluster_ns);
    }
    if let Some(name) = name {
        names::pass_name(life, key, &name);
        if has_only_name {
            life.jobs.mark_only_name(key);
        }
    }
    if expires_at.is_some() && life.jobs[key].label().is_memo {
        life.apply(key, Transition::Remember);
        return offset;
    }
    life.stats.received += 1;
    if !life.members.is_awaiting() {
        life.admit(key, false);
    }
    offset
}

/// Stores the response to a caller's request, in place of the earlier one.
pub(crate) fn remember(life: &mut Lifecycle<'_>, caller: u64, answer: &Answer) {
    let ttl_ms = RETRY_SAFE.as_millis().try_into().unwrap_or(u32::MAX);
    insert(life, Draft::memo(Bytes::copy_from_slice(&caller_name(caller)), &[], &answer.encode_to_vec(), ttl_ms));
}

/// The response to a caller's latest request.
pub(crate) fn recall(jobs: &Jobs, caller: u64) -> Option<Answer> {
    answer_in(jobs, jobs.holder_of(&caller_name(caller))?)
}

/// `None` unless the entry is the memo of a caller.
pub(super) fn answer_in(jobs: &Jobs, key: Key<Job>) -> Option<Answer> {
    let encoded = jobs[key].encoded().filter(|_| is_answer(&jobs[key]))?;
    Answer::decode(Fields::scan(encoded).ok()?.payload.of(encoded)).ok()
}

/// Whether an entry is the memo of a caller.
pub(crate) fn is_answer(job: &Job) -> bool {
    matches!(job.state, State::Memo) && job.label().name.is_some_and(|name| name.first() == Some(&CALLER_PREFIX))
}

/// Whether the holder of a name makes the group ignore a new job. A new job with the holder's schedule gets its due time.
fn keeps_name(life: &Lifecycle<'_>, holder: &Job, draft: &mut Draft) -> bool {
    if draft.due.is_some() && !draft.is_restored {
        let Some((run, new)) = holder.run(*life.clock).filter(|_| names::is_live(holder)).zip(draft.to_request())
        else {
            return false;
        };
        if run.job.schedule == new.schedule && !draft.replaces {
            draft.due = if holder.attempts == 0 {
                Some(run.due)
            } else {
                run.next_due(life.clock.cluster_ns, *life.clock, life.jobs.zones()).or(draft.due)
            };
            return run.job == new;
        }
        return false;
    }
    let has_window = || {
        if matches!(holder.state, State::Memo) {
            return !holder.is_expired(life.clock.cluster_ns);
        }
        holder.window_left_ms(holder.label().window_ms, *life.clock) > 0
    };
    // A repeated restore must not add a dead letter again.
    let is_same_state = draft.is_dead && holder.is_kept_dead;
    (draft.is_restored || !draft.replaces) && (names::is_live(holder) || has_window() || is_same_state)
}

/// Whether a job changes a schedule without enlarging its content. That needs no room: a schedule has at most one replaced
/// run besides its holder.
fn is_change_in_place(life: &Lifecycle<'_>, holder: &Job, draft: &Draft) -> bool {
    let bytes = |job: NewJob| job.message.unwrap_or_default().encoded_len();
    draft.due.is_some()
        && names::is_live(holder)
        && draft.cost() <= holder.cost() + SCHEDULE_BYTES_MAX
        && holder.run(*life.clock).zip(draft.to_request()).is_some_and(|(run, new)| bytes(new) <= bytes(run.job))
}

fn caller_name(caller: u64) -> [u8; 9] {
    let [a, b, c, d, e, f, g, h] = caller.to_le_bytes();
    [CALLER_PREFIX, a, b, c, d, e, f, g, h]
}

//! Carries out the requests that enqueue and cancel jobs.
//!
//! **Invariant:** a request with a caller's id takes effect once. The group stores the response with the effect
//! (`handlers/enqueue.rs`), and a retry gets that response.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::exact_pattern;
use broky_proto::id::Offset;
use broky_proto::job::ENQUEUED;
use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, JobOutcome, JobResult, NewJob, Rights};
use bytes::Bytes;
use prost::Message as _;

use super::trail::Trail;
use crate::coordinator::driver::{CallId, Context};
use crate::coordinator::limits::{backlog_bytes_max, why_full};
use crate::coordinator::requests::{Order, OrderKind};
use crate::group::Group;
use crate::handlers::enqueue::{Answer, Full};
use crate::jobs::Draft;
use crate::options::Options;
use crate::schedule;

/// A call waits this long for a member's answer to a recall.
pub(super) const RECALL_WAIT: Duration = Duration::from_secs(1);
/// A job and its headers must fit into one record.
const MESSAGE_BYTES_MAX: usize = BATCH_BYTES_MAX - 4_096;
/// A restore adds at most this many bytes to a message.
const RESTORED_BYTES_MAX: usize = 2_048;
/// The size of the memo for a response with one result, as a backlog counts it.
const MEMO_BYTES: usize = 512;
/// The memos of callers may take a quarter of a backlog, and at least this many bytes.
const ANSWER_BYTES_MIN: usize = 64 << 10;

/// The cancellations that wait for a member's answer.
#[derive(Default)]
pub(super) struct Cancellations(VecDeque<Cancellation>);

struct Cancellation {
    call: CallId,
    caller: u64,
    sequence: u64,
    offset: Offset,
    until: Timestamp,
}

/// Decides which jobs a user may enqueue and cancel.
struct Permission {
    /// The user's rights to push, as rights to subscribe. `None` when they cover all patterns of the group.
    limited: Option<Rights>,
    /// The same for the group's earlier patterns.
    limited_earlier: Option<Rights>,
}

impl Order {
    /// Applies the request. Returns its results, unless it waits in `cancellations`. The caller must send them only after the
    /// next commit.
    pub(super) fn apply(
        self,
        cx: &Context<'_>,
        (group, trail, cancellations): (&mut Group, &mut Trail, &mut Cancellations),
        call: CallId,
        rights: Option<&Rights>,
    ) -> Result<Option<Vec<JobResult>>, Refusal> {
        let Self { kind, caller, other_caller, sequence } = self;
        let caller = if other_caller != 0 && group.answer_for(other_caller).is_some() { other_caller } else { caller };
        if cx.host.shard().vbuckets().get() > ENQUEUED.0 {
            return Err(cx.refusal(
                ErrorCode::LimitExceeded,
                "a cluster with 32768 vbuckets has no ids for enqueued jobs; push them",
            ));
        }
        if let Some(earlier) = group.answer_for(caller).filter(|earlier| caller != 0 && sequence <= earlier.sequence) {
            if sequence < earlier.sequence {
                return Err(cx.refusal(ErrorCode::SequenceTooLow, "the caller has sent a later request"));
            }
            return Ok(Some(earlier.results.into_iter().map(with_reason).collect()));
        }
        let permission = Permission::of(cx, rights, group.options())?;
        check_callers(cx, group, caller)?;
        let mut answer = Answer { sequence, ..Answer::default() };
        match kind {
            OrderKind::Enqueue(jobs) => {
                answer.results = jobs
                    .into_iter()
                    .map(|new| enqueue(cx, group, trail, &permission, new).unwrap_or_else(rejection))
                    .collect();
            }
            OrderKind::Cancel(name) => {
                permission.check_holder(cx, group, &name)?;
                let (offset, outcome) = group.cancel(&name).unwrap_or((Offset::ZERO, JobOutcome::Missing));
                if offset > Offset::ZERO {
                    answer.freed = name;
                    answer.freed_offset = offset.0;
                }
                let shown = if outcome == JobOutcome::Missing { Offset::ZERO } else { offset };
                answer.results.push(result_of(outcome, shown));
                if outcome == JobOutcome::Running {
                    cancellations.0.push_back(Cancellation {
                        call,
                        caller,
                        sequence,
                        offset,
                        until: cx.now().plus(RECALL_WAIT),
                    });
                    remember(group, caller, &answer);
                    return Ok(None);
                }
            }
        }
        // A user without a right in this group must not fill it with memos.
        let is_entitled = permission.limited.is_none()
            || answer.freed_offset > 0
            || answer.results.iter().any(|result| result.offset > 0);
        if is_entitled {
            remember(group, caller, &answer);
        }
        Ok(Some(answer.results))
    }
}

impl Cancellations {
    /// Ends the cancellations whose members have answered, or are late. Returns their calls and results.
    pub(super) fn finish(&mut self, now: Timestamp, group: &mut Group) -> Vec<(CallId, JobResult)> {
        let mut finished = Vec::new();
        self.0.retain(|&Cancellation { call, caller, sequence, offset, until }| {
            if now < until && group.is_recalled(ENQUEUED, offset) {
                return true;
            }
            let result = result_of(group.finish_cancel(offset), offset);
            if let Some(answer) = group.answer_for(caller).filter(|answer| answer.sequence == sequence) {
                remember(group, caller, &Answer { results: vec![result.clone()], ..answer });
            }
            finished.push((call, result));
            false
        });
        finished
    }

    pub(super) fn next_timeout(&self) -> Option<Timestamp> {
        self.0.front().map(|cancellation| cancellation.until)
    }

    pub(super) fn calls(&self) -> impl Iterator<Item = CallId> {
        self.0.iter().map(|cancellation| cancellation.call)
    }
}

impl Permission {
    fn of(cx: &Context<'_>, rights: Option<&Rights>, options: &Options) -> Result<Self, Refusal> {
        let as_reader = rights.map(|rights| Rights { subscribe: rights.push.clone(), push: Vec::new() });
        if as_reader.as_ref().is_some_and(|rights| rights.subscribe.is_empty()) {
            return Err(cx.refusal(ErrorCode::Denied, "this user may not push"));
        }
        let is_limited = |rights: &Rights| cx.host.patterns().check_rights(rights, options.patterns(), "").is_err();
        let earlier = options.earlier_patterns();
        let lacks_earlier =
            |rights: &&Rights| !earlier.is_empty() && cx.host.patterns().check_rights(rights, earlier, "").is_err();
        let limited_earlier = as_reader.as_ref().filter(lacks_earlier).cloned();
        Ok(Self { limited: as_reader.filter(is_limited), limited_earlier })
    }

    fn check_key(&self, cx: &Context<'_>, options: &Options, key: &[u8]) -> Result<(), Refusal> {
        let Some(rights) = &self.limited else { return Ok(()) };
        let rules = cx.host.patterns();
        let is_read = options.patterns().iter().any(|pattern| rules.matches(pattern, key));
        if is_read && rules.check_rights(rights, &[exact_pattern(key)], "").is_ok() {
            return Ok(());
        }
        Err(cx.refusal(
            ErrorCode::Denied,
            "this user may enqueue and cancel only with a key that it may push to, and that the group's patterns match",
        ))
    }

    /// Checks that the user may displace the holder of a name.
    fn check_holder(&self, cx: &Context<'_>, group: &Group, name: &str) -> Result<(), Refusal> {
        let Some(rights) = self.limited.as_ref().or(self.limited_earlier.as_ref()) else { return Ok(()) };
        let Some(holder) = group.named_job(name).and_then(|job| job.message) else { return Ok(()) };
        let rules = cx.host.patterns();
        if group.options().earlier_patterns().iter().any(|pattern| rules.matches(pattern, &holder.key))
            && rules.check_rights(rights, &[exact_pattern(&holder.key)], "").is_err()
        {
            return Err(cx.refusal(ErrorCode::Denied, "this user may not push to the key of the job with this name"));
        }
        self.check_key(cx, group.options(), &holder.key)
    }
}

fn enqueue(
    cx: &Context<'_>,
    group: &mut Group,
    trail: &mut Trail,
    permission: &Permission,
    mut new: NewJob,
) -> Result<JobResult, Refusal> {
    let message = new.message.get_or_insert_default();
    if message.key.is_empty() {
        message.key = Bytes::copy_from_slice(cx.site.name.as_str().as_bytes());
    }
    let margin = if message.restored.is_empty() { 0 } else { RESTORED_BYTES_MAX };
    let bytes = message.encoded_len();
    let bytes_max = (cx.settings.message_bytes_max + margin).min(MESSAGE_BYTES_MAX);
    if bytes > bytes_max {
        return Err(Refusal::new(
            ErrorCode::MessageTooLarge,
            format!("the job has {bytes} bytes; the limit is {bytes_max}"),
        ));
    }
    permission.check_key(cx, group.options(), &message.key)?;
    if let Some(name) = &new.name {
        permission.check_holder(cx, group, name)?;
    }
    let reason = new.schedule.as_ref().and_then(|it| schedule::weekday_warning(&it.cron)).unwrap_or_default();
    if let Some(stated) = new.schedule.as_mut().filter(|it| !it.cron.is_empty()) {
        schedule::normalize(stated, group.jobs().zones())?;
    }
    if !reason.is_empty() && !is_stored_schedule(group, &new) {
        return Err(Refusal::new(ErrorCode::Malformed, reason));
    }
    let draft = Draft::parse(new, cx.clock, group.jobs().zones())?;
    let shows_times = draft.due.is_some() && !draft.is_restored;
    let cost = draft.cost();
    let (outcome, offset) =
        group.enqueue(draft).map_err(|Full| match backlog_bytes_max(cx.settings, group.options()) {
            limit if cost > limit => cx.refusal(
                ErrorCode::MessageTooLarge,
                format!("the job needs more than the {limit} bytes of the whole backlog; raise backlog_max"),
            ),
            _ => cx.refusal(ErrorCode::BacklogFull, format!("the backlog is full; {}", why_full(cx, group, false))),
        })?;
    if outcome != JobOutcome::Ignored {
        trail.note(cx.now(), group, offset);
    }
    let next_due_ms = shows_times.then(|| group.next_due_ms(offset)).flatten().unwrap_or_default();
    Ok(JobResult { next_due_ms, reason, ..result_of(outcome, offset) })
}

/// Whether a job is from a backup, or sets the cron expression that its name has already. It then keeps its meaning.
fn is_stored_schedule(group: &Group, new: &NewJob) -> bool {
    let is_restored = new.message.as_ref().is_some_and(|message| !message.restored.is_empty());
    let stored = new.name.as_ref().and_then(|name| group.named_job(name)?.schedule);
    new.is_done || is_restored || stored.zip(new.schedule.as_ref()).is_some_and(|(old, new)| old.cron == new.cron)
}

/// Bounds the memos of callers, which a full backlog also stores. New callers wait first.
fn check_callers(cx: &Context<'_>, group: &Group, caller: u64) -> Result<(), Refusal> {
    let bytes_max = (group.backlog_bytes_max() / 4).max(ANSWER_BYTES_MIN);
    let bytes = group.jobs().answer_bytes();
    if caller == 0 || bytes < bytes_max || bytes < 2 * bytes_max && group.answer_for(caller).is_some() {
        return Ok(());
    }
    Err(cx.refusal(
        ErrorCode::Overloaded,
        "too many clients have enqueued within two minutes; reuse a client, or raise backlog_max",
    ))
}

/// Stores a response without its reasons. A full backlog stores none for a request that has changed nothing.
fn remember(group: &mut Group, caller: u64, answer: &Answer) {
    let is_change = |result: &JobResult| matches!(result.outcome(), JobOutcome::Added | JobOutcome::Replaced);
    let has_changed = answer.freed_offset > 0 || answer.results.iter().any(is_change);
    // An HTTP client repeats a rejected request with the same numbers, and must succeed once the backlog has room.
    let is_full = answer.results.iter().all(|result| result.code() == ErrorCode::BacklogFull);
    if caller != 0 && (has_changed || !is_full && group.has_room_for(MEMO_BYTES)) {
        let short = |result: &JobResult| JobResult {
            reason: String::new(),
            next_due_ms: result.next_due_ms.clone(),
            ..*result
        };
        group.remember(
            caller,
            &Answer { results: answer.results.iter().map(short).collect(), freed: answer.freed.clone(), ..*answer },
        );
    }
}

fn with_reason(result: JobResult) -> JobResult {
    if result.outcome() != JobOutcome::Rejected {
        return result;
    }
    JobResult { reason: "the group has rejected the job at the first attempt of this request".to_owned(), ..result }
}

fn result_of(outcome: JobOutcome, offset: Offset) -> JobResult {
    JobResult { outcome: outcome.into(), offset: offset.0, ..JobResult::default() }
}

fn rejection(Refusal { code, reason, .. }: Refusal) -> JobResult {
    JobResult { outcome: JobOutcome::Rejected.into(), code: code.into(), reason, ..JobResult::default() }
}

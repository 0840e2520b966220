//! The routes below `/v1/groups/NAME/` that enqueue, cancel and count jobs, and those that create, update and delete a group.

use std::collections::{BTreeMap, HashMap};

use broky_group::{GROUP_NAME_BYTES_MAX, Options};
use broky_proto::error::{Refusal, Status};
use broky_proto::job::ENQUEUED;
use broky_proto::v1::{
    ErrorCode, GroupAction, GroupChange, JobCounts, JobOutcome, JobsAction, JobsRequest, Message, NewJob, Schedule,
};
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use prost::Message as _;

use super::answer::{Failure, HttpBody, JSON, NO_SUCH_GROUP_CAUSE};
use super::json::Json;
use super::push::{Repeats, envelope};
use super::query::Query;
use super::read::{RequestBody, check_encoding, read_body};
use crate::gateway::retry_key::producer_of;
use crate::gateway::trace::{add_trace, trace_of};
use crate::worker::Session;

/// Enqueues the body as one job.
pub(super) async fn enqueue(
    session: &Session,
    group: String,
    mut query: Query,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    let mut message = Message {
        ttl_ms: query.number("ttl_ms")?.unwrap_or_default(),
        delay_ms: query.number("delay_ms")?.unwrap_or_default(),
        due_ms: query.number("due_ms")?.unwrap_or_default(),
        ..envelope(query.one("key")?.unwrap_or_default(), &mut query)?
    };
    let job = NewJob {
        name: name(&mut query)?,
        replace: query.switch("replace")?,
        window_ms: query.number("window_ms")?.unwrap_or_default(),
        schedule: schedule(&mut query)?,
        ..NewJob::default()
    };
    let is_queue = query.switch("create")?;
    let repeats = Repeats::of(&mut query, headers)?;
    query.finish(
        "name, replace, window_ms, every_ms, cron, zone, delay_ms, due_ms, priority, ttl_ms, key, partition, header, \
         create, producer and sequence",
    )?;
    check_encoding(headers)?;
    message.payload = read_body(session, body, ErrorCode::MessageTooLarge).await?;
    // A retry has another trace, so the caller's id must not depend on it.
    let (caller_id, sequence) = caller(repeats, &job.encode_to_vec(), std::slice::from_ref(&message));
    let bytes_max = session.topology().borrow().message_bytes_max as usize;
    add_trace(&mut message, &trace_of(headers), bytes_max.saturating_sub(GROUP_NAME_BYTES_MAX));
    let new_jobs = vec![NewJob { message: Some(message), ..job }];
    let action = JobsAction::Enqueue.into();
    order(session, JobsRequest { group, action, new_jobs, is_queue, caller_id, sequence, ..JobsRequest::default() })
        .await
}

/// Cancels the job with a name.
pub(super) async fn cancel(
    session: &Session,
    group: String,
    mut query: Query,
    headers: &HeaderMap,
) -> Result<Response<HttpBody>, Failure> {
    let name = name(&mut query)?;
    let repeats = Repeats::of(&mut query, headers)?;
    query.finish("name, producer and sequence")?;
    let name = name.ok_or_else(|| Failure::malformed("give the name of the job"))?;
    let (caller_id, sequence) = caller(repeats, name.as_bytes(), &[]);
    let action = JobsAction::Cancel.into();
    order(session, JobsRequest { group, action, name, caller_id, sequence, ..JobsRequest::default() }).await
}

/// Counts the jobs in each state.
pub(super) async fn counts(session: &Session, group: String, mut query: Query) -> Result<Response<HttpBody>, Failure> {
    let stale = query.switch("stale")?;
    query.finish("stale")?;
    let request = JobsRequest { group, action: JobsAction::Count.into(), stale, ..JobsRequest::default() };
    let JobCounts { waiting, scheduled, running, dead, members, backlog_bytes, backlog_max_bytes } =
        session.jobs(request).await.map_err(failure)?.counts.unwrap_or_default();
    let mut json = Json::default();
    json.raw("{").field("waiting", &waiting).field("running", &running).field("scheduled", &scheduled);
    json.field("dead", &dead).field("members", &members);
    json.field("backlog_bytes", &backlog_bytes).field("backlog_max_bytes", &backlog_max_bytes);
    Ok(respond(json, StatusCode::OK))
}

/// Creates, updates or deletes a group.
pub(super) async fn change(
    session: &Session,
    group: String,
    action: GroupAction,
    mut query: Query,
) -> Result<Response<HttpBody>, Failure> {
    let mut change = GroupChange { group, action: action.into(), ..GroupChange::default() };
    if action != GroupAction::Delete {
        change.patterns = query.all("pattern");
        change.options = options(&mut query)?;
    }
    change.is_queue = action == GroupAction::Create && query.switch("queue")?;
    query.finish(match action {
        GroupAction::Create => "queue, pattern, and the options of a group",
        GroupAction::Update => "pattern, and the options of a group",
        GroupAction::Delete
        | GroupAction::SeekEarliest
        | GroupAction::SeekLive
        | GroupAction::SeekTime
        | GroupAction::Unspecified => "no parameters",
    })?;
    let response = session.change(change).await.map_err(failure)?;
    let mut json = Json::default();
    json.raw("{");
    if action == GroupAction::Delete {
        json.field("dropped", &response.dropped);
    } else {
        let definition = response.definition.unwrap_or_default();
        let patterns: Vec<_> = definition.patterns.iter().map(|pattern| String::from_utf8_lossy(pattern)).collect();
        json.field("patterns", &patterns).field("options", &BTreeMap::from_iter(&definition.options));
    }
    Ok(respond(json, StatusCode::OK))
}

/// Takes the options of a group.
pub(super) fn options(query: &mut Query) -> Result<HashMap<String, String>, Failure> {
    let mut options = HashMap::new();
    for name in Options::default().values().map(|(name, _)| name).into_iter().chain(["idle_ms", "time_limit_ms"]) {
        options.extend(query.text(name)?.map(|value| (name.to_owned(), value)));
    }
    Ok(options)
}

/// Takes the name of a job. A replacement of invalid bytes would make different names equal.
pub(super) fn name(query: &mut Query) -> Result<Option<String>, Failure> {
    let text = |name: Bytes| String::from_utf8(name.into()).map_err(|_| Failure::malformed("name must be UTF-8"));
    query.one("name")?.map(text).transpose()
}

fn schedule(query: &mut Query) -> Result<Option<Schedule>, Failure> {
    let every_ms = query.number("every_ms")?;
    let cron = query.text("cron")?;
    let zone = query.text("zone")?;
    Ok((every_ms.is_some() || cron.is_some() || zone.is_some()).then(|| Schedule {
        every_ms: every_ms.unwrap_or_default(),
        cron: cron.unwrap_or_default(),
        zone: zone.unwrap_or_default(),
    }))
}

/// The caller's id and sequence. An `Idempotency-Key` counts together with the request's `terms` and `messages`.
fn caller(repeats: Repeats, terms: &[u8], messages: &[Message]) -> (u64, u64) {
    match repeats {
        Repeats::Unrecognised => (0, 0),
        Repeats::BySequence { producer, sequence } => (producer, sequence),
        // The value of a header has no line break.
        Repeats::ByKey(key) => (producer_of(&[key.as_bytes(), b"\n", terms].concat(), messages), 1),
    }
}

/// Sends an enqueue or a cancellation, and answers with its only outcome.
async fn order(session: &Session, request: JobsRequest) -> Result<Response<HttpBody>, Failure> {
    let result = match session.jobs(request).await {
        Ok(mut response) => response.outcomes.pop().unwrap_or_default(),
        // A coordinator may have committed the request before it has failed.
        Err(refusal) if refusal.code.status() == Status::Unavailable => {
            return Ok(failed("unknown", &failure(refusal).with_status(StatusCode::GATEWAY_TIMEOUT)));
        }
        Err(refusal) => return Err(failure(refusal)),
    };
    let outcome = match result.outcome() {
        JobOutcome::Added => "added",
        JobOutcome::Ignored => "ignored",
        JobOutcome::Replaced => "replaced",
        JobOutcome::Cancelled => "cancelled",
        JobOutcome::Stopped => "stopped",
        JobOutcome::Running => "running",
        JobOutcome::Missing => "missing",
        JobOutcome::Rejected => return Ok(failed("rejected", &Failure::new(result.code(), result.reason))),
        JobOutcome::Unspecified => return Err(Failure::new(ErrorCode::Unspecified, "the outcome is unknown")),
    };
    let mut json = Json::default();
    json.raw("{").field("outcome", outcome);
    if result.offset > 0 {
        json.field("id", &format!("{ENQUEUED}:{}", result.offset));
    }
    if !result.reason.is_empty() {
        json.field("warning", &result.reason);
    }
    if !result.next_due_ms.is_empty() {
        json.field("next_due_ms", &result.next_due_ms);
    }
    Ok(respond(json, StatusCode::OK))
}

fn failure(refusal: Refusal) -> Failure {
    let failure = Failure::from(refusal);
    if failure.cause == Some(NO_SUCH_GROUP_CAUSE) { failure.with_status(StatusCode::NOT_FOUND) } else { failure }
}

fn failed(outcome: &str, failure: &Failure) -> Response<HttpBody> {
    let mut json = Json::default();
    failure.describe(json.raw("{").field("outcome", outcome));
    respond(json, failure.status)
}

/// Closes the open object, and answers with it.
fn respond(mut json: Json, status: StatusCode) -> Response<HttpBody> {
    HttpBody::Whole(json.raw("}\n").take()).respond(status, JSON)
}

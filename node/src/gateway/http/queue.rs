//! The routes below `/v1/groups/NAME/` that enqueue, cancel and count jobs, and those that create, update and delete a group.

use std::collections::{BTreeMap, HashMap};

use broky_group::Options;
use broky_proto::error::{Cause, Refusal, Status};
use broky_proto::v1::{
    ErrorCode, GroupAction, GroupChange, JobCounts, JobOutcome, JobResult, JobsAction, JobsRequest, Message, NewJob,
};
use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use prost::Message as _;

use super::answer::{Failure, HttpBody, JSON};
use super::json::Json;
use super::push::{Repeats, envelope};
use super::query::Query;
use super::read::{RequestBody, check_encoding, read_body};
use crate::gateway::order::{id_of, schedule_of, trace_job, with_numbers};
use crate::gateway::retry_key::Kind;
use crate::gateway::trace::trace_of;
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
        schedule: schedule_of(query.number("every_ms")?, query.text("cron")?, query.text("zone")?),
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
    let numbered = numbered(session, &repeats, &job.encode_to_vec(), &[&message]).await?;
    trace_job(session, &mut message, &trace_of(headers));
    let new_jobs = vec![NewJob { message: Some(message), ..job }];
    let action = JobsAction::Enqueue.into();
    order(session, JobsRequest { group, action, new_jobs, is_queue, ..numbered }, only_result).await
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
    let numbered = numbered(session, &repeats, name.as_bytes(), &[]).await?;
    let action = JobsAction::Cancel.into();
    order(session, JobsRequest { group, action, name, ..numbered }, only_result).await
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
    if query.is_empty() {
        return Ok(options);
    }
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

/// A request with the caller's id and sequence. An `Idempotency-Key` counts together with `terms` and `messages`.
pub(super) async fn numbered(
    session: &Session,
    repeats: &Repeats,
    terms: &[u8],
    messages: &[&Message],
) -> Result<JobsRequest, Refusal> {
    let payload_bytes = messages.iter().map(|message| message.payload.len()).sum();
    let mut retry_key = repeats.retry_key(session, Kind::Order(terms), payload_bytes).await?;
    if let Some(retry_key) = &mut retry_key {
        messages.iter().for_each(|message| retry_key.add_message(message));
    }
    Ok(with_numbers(repeats.numbers(retry_key.as_ref())))
}

/// Sends an enqueue or a cancellation, and makes the response from its results.
pub(super) async fn order(
    session: &Session,
    request: JobsRequest,
    answer: impl FnOnce(Vec<JobResult>) -> Result<Response<HttpBody>, Failure>,
) -> Result<Response<HttpBody>, Failure> {
    if let Err(refusal) = session.check_reach(&request.group, false) {
        return Ok(failed("rejected", &failure(refusal)));
    }
    match session.jobs(request).await {
        Ok(response) => answer(response.outcomes),
        // A coordinator may have committed the request before it has failed.
        Err(refusal) if refusal.code.status() == Status::Unavailable => {
            Ok(failed("unknown", &failure(refusal).with_status(StatusCode::GATEWAY_TIMEOUT)))
        }
        Err(refusal) => Err(failure(refusal)),
    }
}

fn only_result(mut results: Vec<JobResult>) -> Result<Response<HttpBody>, Failure> {
    let mut json = Json::default();
    let status = write_result(json.raw("{"), results.pop().unwrap_or_default())?;
    Ok(respond(json, status))
}

/// Writes the fields of a result into an open object. Returns its status.
pub(super) fn write_result(json: &mut Json, result: JobResult) -> Result<StatusCode, Failure> {
    let outcome = match result.outcome() {
        JobOutcome::Added => "added",
        JobOutcome::Ignored => "ignored",
        JobOutcome::Replaced => "replaced",
        JobOutcome::Cancelled => "cancelled",
        JobOutcome::Stopped => "stopped",
        JobOutcome::Running => "running",
        JobOutcome::Missing => "missing",
        JobOutcome::Rejected => {
            let failure = Failure::new(result.code(), result.reason);
            failure.describe(json.field("outcome", "rejected"));
            return Ok(failure.status);
        }
        JobOutcome::Unspecified => return Err(Failure::new(ErrorCode::Unspecified, "the outcome is unknown")),
    };
    json.field("outcome", outcome);
    if let Some(id) = id_of(&result) {
        json.field("id", &id);
    }
    if !result.reason.is_empty() {
        json.field("warning", &result.reason);
    }
    if !result.next_due_ms.is_empty() {
        json.field("next_due_ms", &result.next_due_ms);
    }
    Ok(StatusCode::OK)
}

fn failure(refusal: Refusal) -> Failure {
    let failure = Failure::from(refusal);
    if failure.cause == Some(Cause::NoSuchGroup.name()) { failure.with_status(StatusCode::NOT_FOUND) } else { failure }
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

//! The routes below `/v1/groups/NAME/`: they take, settle, list, retry and delete jobs. [`queue`],
//! [`enqueue_many`] and [`member`] have the others.

use broky_proto::job::DUE_MS;
use broky_proto::v1::{
    ConsumeResponse, ErrorCode, GroupAction, Job, JobState, JobsAction, JobsRequest, JobsResponse, MessagePlace,
    Receipt, ReceiptResult, SettleKind,
};
use bytes::Bytes;
use futures_util::stream;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use prost::Message as _;

use super::answer::{Failure, HttpBody, JSON, fault_of_chaos};
use super::http1::HalfClosed;
use super::json::Json;
use super::member::{self, Taker};
use super::query::Query;
use super::read::{RequestBody, read_body};
use super::{enqueue_many, queue};
use crate::gateway::taker::{WAIT_MS_DEFAULT, receipts_of};
use crate::helpers::json_lists::List;
use crate::memory::account::Purpose;
use crate::worker::Session;

const PAGE_DEFAULT: u32 = 100;
/// The memory of a decoded header.
const HEADER_BYTES: usize = 128;
/// The names of the states in a selection. An answer has the first name of a state.
const STATES: [(JobState, &str); 5] = [
    (JobState::Waiting, "waiting"),
    (JobState::Delayed, "delayed"),
    (JobState::Delayed, "scheduled"),
    (JobState::Running, "running"),
    (JobState::Dead, "dead"),
];

/// The part of a path after the group's name.
#[derive(Clone, Copy)]
pub(super) enum Verb {
    Join,
    Leave,
    Take,
    Settle(SettleKind),
    Select(JobsAction),
    Enqueue,
    EnqueueMany,
    Cancel,
    Count,
    Change(GroupAction),
}

impl Verb {
    pub(super) fn of(path: &str) -> Option<Self> {
        Some(match path {
            "join" => Self::Join,
            "leave" => Self::Leave,
            "take" => Self::Take,
            "ack" => Self::Settle(SettleKind::Ack),
            "nack" => Self::Settle(SettleKind::Nack),
            "postpone" => Self::Settle(SettleKind::Postpone),
            "dead-letter" => Self::Settle(SettleKind::DeadLetter),
            "extend" => Self::Settle(SettleKind::Extend),
            "jobs" => Self::Select(JobsAction::List),
            "jobs/retry" => Self::Select(JobsAction::Retry),
            "jobs/delete" => Self::Select(JobsAction::Delete),
            "enqueue" => Self::Enqueue,
            "enqueue-many" => Self::EnqueueMany,
            "cancel" => Self::Cancel,
            "counts" => Self::Count,
            "create" => Self::Change(GroupAction::Create),
            "update" => Self::Change(GroupAction::Update),
            "delete" => Self::Change(GroupAction::Delete),
            _ => return None,
        })
    }

    pub(super) fn method(self) -> Method {
        if matches!(self, Self::Select(JobsAction::List) | Self::Count) { Method::GET } else { Method::POST }
    }
}

pub(super) async fn serve(
    session: Session,
    group: String,
    verb: Verb,
    query: Query,
    head: &Parts,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    if let Verb::Enqueue = verb {
        return queue::enqueue(&session, group, query, &head.headers, body).await;
    }
    if let Verb::EnqueueMany = verb {
        return enqueue_many::serve(&session, group, query, &head.headers, body).await;
    }
    let body = read_body(&session, body, ErrorCode::BatchTooLarge).await?;
    let request = match verb {
        Verb::Settle(kind) => return settle(&session, settlement(group, kind, query, &body)?).await,
        _ if !matches!(body.trim_ascii(), b"" | b"{}" | b"null") => {
            return Err(Failure::malformed("this path takes no body: give the parameters in the query"));
        }
        Verb::Join => return member::join(&session, group, query).await,
        Verb::Leave => return member::leave(&session, group, query).await,
        Verb::Take => take(group, query)?,
        Verb::Select(action) => selection(group, action, query)?,
        Verb::Cancel => return queue::cancel(&session, group, query, &head.headers).await,
        Verb::Count => return queue::counts(&session, group, query).await,
        Verb::Change(action) => return queue::change(&session, group, action, query).await,
        Verb::Enqueue | Verb::EnqueueMany => unreachable!("an enqueue was answered"),
    };
    let action = request.action();
    let sequence = request.sequence;
    // A client that has closed its side may be gone, and would keep a job until the deadline.
    let half_closed = head.extensions.get::<HalfClosed>().cloned().filter(|_| request.wait_ms > 0);
    let response = tokio::select! {
        biased;
        response = session.jobs_with_definition(request) => response?,
        Some(()) = async { half_closed?.0.wait_for(|it| *it).await.ok().map(drop) } => ConsumeResponse::default(),
    };
    if session.loses_take(sequence, &response).await {
        return Ok(fault_of_chaos());
    }
    let bytes = response.jobs.iter().flat_map(|it| &it.jobs).map(decoded_bytes).sum();
    // A rejection would cost taken jobs an attempt.
    let held = match action == JobsAction::Take {
        true => session.account().force(Purpose::Answer, bytes),
        false => session.account().take(Purpose::Answer, bytes)?,
    };
    let keep = move |_: &Bytes| {
        let _until_the_last_chunk = &held;
    };
    let mut chunks = chunks(action, response).inspect(keep).peekable();
    let first = chunks.next().unwrap_or_default();
    let body = match chunks.peek() {
        None => HttpBody::Whole(first),
        Some(_) => HttpBody::chunks(stream::iter([first].into_iter().chain(chunks).map(Ok))),
    };
    Ok(body.respond(StatusCode::OK, JSON))
}

/// About the memory of a job until the client has read it.
fn decoded_bytes(job: &Job) -> usize {
    size_of::<Job>() + job.encoded_len() + job.message.as_ref().map_or(0, |it| it.headers.len() * HEADER_BYTES)
}

/// Reads a request to list, retry or delete jobs, for the admin port. The error is a text for people.
pub(crate) fn parse_selection(group: String, action: JobsAction, query: &str) -> Result<JobsRequest, String> {
    selection(group, action, Query::parse(query)).map_err(|failure| failure.reason)
}

/// The JSON of a response.
pub(crate) fn chunks(action: JobsAction, response: ConsumeResponse) -> impl Iterator<Item = Bytes> {
    let JobsResponse { jobs, gaps, next, count, .. } = response.jobs.unwrap_or_default();
    let mut json = Json::default();
    json.raw("{");
    let mut end = Some("]}\n");
    match action {
        JobsAction::Take => {
            // A take without jobs has no definition.
            if let Some(definition) = &response.definition {
                member::write_limits(&mut json, definition);
            }
            json.gaps(&gaps).raw(",\"jobs\":[")
        }
        JobsAction::List | JobsAction::Get => {
            json.field("next", &next.map(|it| format!("{}:{}", it.vbucket, it.offset))).raw(",\"jobs\":[")
        }
        JobsAction::Enqueue
        | JobsAction::Cancel
        | JobsAction::Count
        | JobsAction::Trail
        | JobsAction::Retry
        | JobsAction::Delete
        | JobsAction::Settle
        | JobsAction::Unspecified => {
            end = Some("}\n");
            json.field("count", &count)
        }
    };
    let mut jobs = jobs.into_iter().enumerate();
    std::iter::from_fn(move || {
        while json.fill() && end.is_some() {
            match jobs.next() {
                Some((at, job)) => write_job(json.raw(if at == 0 { "\n{" } else { ",\n{" }), job),
                None => _ = json.raw(end.take()?),
            }
        }
        Some(json.take()).filter(|chunk| !chunk.is_empty())
    })
}

/// A job as a line of JSON.
#[must_use]
pub fn json_of_job(job: Job) -> Vec<u8> {
    let mut json = Json::default();
    write_job(json.raw("{"), job);
    json.into_line()
}

fn write_job(json: &mut Json, mut job: Job) {
    let mut message = job.message.take().unwrap_or_default();
    json.field("id", &format!("{}:{}", message.vbucket, message.offset)).field("attempt", &job.attempts);
    if job.receipt.is_empty() {
        let mut states = STATES.into_iter().chain([(JobState::Done, "done")]);
        json.field("state", &states.find(|(state, _)| *state == job.state()).map(|(_, name)| name));
    }
    for (name, text) in [
        ("name", &job.name),
        ("receipt", &job.receipt),
        ("error", &job.error),
        ("failed_by", &job.failed_by),
        ("member", &job.member),
    ] {
        if !text.is_empty() {
            json.field(name, text);
        }
    }
    if job.failed_at_ms > 0 {
        json.field("failed_at_ms", &job.failed_at_ms);
    }
    if job.due_in_ms > 0 {
        json.field("due_in_ms", &job.due_in_ms);
    }
    if job.window_left_ms > 0 {
        json.field("window_left_ms", &job.window_left_ms);
    }
    match &job.schedule {
        None => {}
        Some(it) if it.cron.is_empty() => _ = json.field("schedule", &serde_json::json!({ "every_ms": it.every_ms })),
        Some(it) => {
            let zone = if it.zone.is_empty() { "UTC" } else { &it.zone };
            json.field("schedule", &serde_json::json!({ "cron": it.cron, "zone": zone }));
        }
    }
    let due = message.headers.get(DUE_MS).filter(|_| job.is_enqueued);
    if let Some(due_ms) = due.and_then(|text| str::from_utf8(text).ok()?.parse::<u64>().ok()) {
        message.due_ms = due_ms;
    } else if !job.is_scheduled || job.due_in_ms == 0 {
        // The delay from the push is over, or an operator has ended it.
        message.due_ms = 0;
        message.delay_ms = 0;
    }
    json.message(message, "");
}

fn take(group: String, mut query: Query) -> Result<JobsRequest, Failure> {
    let taker = Taker::named(&mut query)?;
    let request = JobsRequest {
        group,
        sequence: taker.sequence(&mut query)?,
        member_id: taker.id,
        member_name: taker.name,
        action: JobsAction::Take.into(),
        is_queue: query.switch("queue")?,
        confirms_gaps: query.switch("confirm_gaps")?,
        max: query.number("max")?.unwrap_or(1),
        wait_ms: query.number("wait_ms")?.unwrap_or(WAIT_MS_DEFAULT),
        patterns: query.all("pattern"),
        stale: query.switch("stale")?,
        options: queue::options(&mut query)?,
        ..JobsRequest::default()
    };
    query
        .finish("max, wait_ms, member, name, sequence, confirm_gaps, queue, pattern, stale, and the options of a group")
        .map(|()| request)
}

fn selection(group: String, action: JobsAction, mut query: Query) -> Result<JobsRequest, Failure> {
    let mut request =
        JobsRequest { group, action: action.into(), job: place(&mut query, "id")?, ..JobsRequest::default() };
    request.stale = query.switch("stale")?;
    if let Some(wanted) = query.text("state")? {
        let found = STATES.iter().find(|(_, name)| *name == wanted);
        request.set_state(
            found.ok_or_else(|| Failure::malformed("state must be waiting, running, scheduled, delayed or dead"))?.0,
        );
    }
    if action != JobsAction::List {
        return query.finish("state, id and stale").map(|()| request);
    }
    request.max = query.number("max")?.unwrap_or(PAGE_DEFAULT);
    request.from = place(&mut query, "from")?;
    let name = queue::name(&mut query)?;
    query.finish("state, id, name, max, from and stale")?;
    match name {
        None => Ok(request),
        Some(_) if request.state != 0 || request.job.or(request.from).is_some() => {
            Err(Failure::malformed("give either name, or state, id and from"))
        }
        Some(name) => Ok(JobsRequest { action: JobsAction::Get.into(), name, ..request }),
    }
}

fn place(query: &mut Query, name: &str) -> Result<Option<MessagePlace>, Failure> {
    let parse = |text: String| {
        let (vbucket, offset) = text.split_once(':')?;
        Some(MessagePlace { vbucket: vbucket.parse().ok()?, offset: offset.parse().ok()? })
    };
    query
        .text(name)?
        .map(|text| parse(text).ok_or_else(|| Failure::malformed(format!("{name} must be VBUCKET:OFFSET"))))
        .transpose()
}

fn settlement(group: String, kind: SettleKind, mut query: Query, body: &[u8]) -> Result<JobsRequest, Failure> {
    let taker = Taker::of(&mut query)?;
    let sequence = if kind == SettleKind::Extend { taker.sequence(&mut query)? } else { 0 };
    let receipts = receipts(kind, query, body)?;
    let action = JobsAction::Settle.into();
    Ok(JobsRequest { group, action, receipts, member_id: taker.id, sequence, ..JobsRequest::default() })
}

fn receipts(kind: SettleKind, mut query: Query, body: &[u8]) -> Result<Vec<Receipt>, Failure> {
    let (has_delay, has_error, known) = match kind {
        SettleKind::Nack => (true, true, "receipt, member, delay_ms and error"),
        SettleKind::Postpone => (true, false, "receipt, member and delay_ms"),
        SettleKind::DeadLetter => (false, true, "receipt, member and error"),
        SettleKind::Ack | SettleKind::AckTo | SettleKind::Repeat => (false, false, "receipt and member"),
        SettleKind::Extend => (false, false, "receipt, member and sequence"),
    };
    let delay_ms = if has_delay { query.number("delay_ms")?.unwrap_or(0) } else { 0 };
    let error = if has_error { query.text("error")?.unwrap_or_default() } else { String::new() };
    let mut texts: Vec<String> =
        query.all("receipt").iter().map(|it| String::from_utf8_lossy(it).into_owned()).collect();
    query.finish(known)?;
    if !body.trim_ascii().is_empty() {
        let listed = serde_json::from_slice::<List<String>>(body).map(|list| list.0);
        texts.extend(
            listed
                .map_err(|error| Failure::malformed(format!("the body must be a JSON array of receipts: {error}")))?,
        );
    }
    Ok(receipts_of(texts, kind, delay_ms, error)?)
}

async fn settle(session: &Session, request: JobsRequest) -> Result<Response<HttpBody>, Failure> {
    let receipts = request.receipts.clone();
    let response = session.jobs(request).await?;
    let stale = receipts.iter().zip(response.results()).filter(|(_, result)| *result != ReceiptResult::Ok);
    let stale: Vec<_> = stale.map(|(it, _)| &it.receipt).collect();
    let mut json = Json::default();
    json.raw("{").field("count", &(receipts.len() - stale.len())).field("stale", &stale);
    if !stale.is_empty() {
        let reason = "the receipts in `stale` were used before, or their deadline has passed; the others are applied";
        Failure { cause: Some("STALE_RECEIPT"), ..Failure::new(ErrorCode::GroupMismatch, reason) }.describe(&mut json);
    }
    Ok(HttpBody::Whole(json.raw("}\n").take())
        .respond(if stale.is_empty() { StatusCode::OK } else { StatusCode::CONFLICT }, JSON))
}

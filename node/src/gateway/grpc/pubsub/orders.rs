//! `PubSub.Enqueue` and `PubSub.Cancel`.

use broky_proto::error::{Refusal, Status as Class};
use broky_proto::pubsub_v1::{CancelRequest, EnqueueRequest, JobResponse};
use broky_proto::v1::{ErrorCode, JobOutcome, JobsAction, JobsRequest, Message, NewJob};
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use super::push::accept_key;
use super::status_of;
use crate::gateway::order::{id_of, schedule_of, trace_job, with_numbers};
use crate::gateway::retry_key::{Kind, RetryKey};
use crate::worker::Session;

pub(super) async fn enqueue(
    session: &Session,
    request: EnqueueRequest,
    trace: &[(String, Bytes)],
) -> Result<JobResponse, Status> {
    let stated = |text: String| Some(text).filter(|text| !text.is_empty());
    let mut message = Message {
        key: request.key.into(),
        key_partition: request.key_partition.into(),
        payload: request.payload,
        headers: request.headers,
        ttl_ms: request.ttl_ms,
        delay_ms: request.delay_ms,
        due_ms: request.due_ms,
        priority: request.priority,
        ..Message::default()
    };
    let job = NewJob {
        name: stated(request.name),
        replace: request.replace,
        window_ms: request.window_ms,
        schedule: schedule_of(Some(request.every_ms).filter(|ms| *ms > 0), stated(request.cron), stated(request.zone)),
        ..NewJob::default()
    };
    let numbered = numbered(session, &request.retry_key, &job.encode_to_vec(), Some(&message)).await?;
    trace_job(session, &mut message, trace);
    let request = JobsRequest {
        group: request.group,
        action: JobsAction::Enqueue.into(),
        new_jobs: vec![NewJob { message: Some(message), ..job }],
        is_queue: request.create_queue,
        ..numbered
    };
    order(session, request).await
}

pub(super) async fn cancel(session: &Session, request: CancelRequest) -> Result<JobResponse, Status> {
    let CancelRequest { group, name, retry_key } = request;
    let numbered = numbered(session, &retry_key, name.as_bytes(), None).await?;
    order(session, JobsRequest { group, name, action: JobsAction::Cancel.into(), ..numbered }).await
}

/// A request with the numbers of its retry key, which counts together with `terms` and `message`.
async fn numbered(
    session: &Session,
    key: &str,
    terms: &[u8],
    message: Option<&Message>,
) -> Result<JobsRequest, Status> {
    if key.is_empty() {
        return Ok(JobsRequest::default());
    }
    accept_key(session, key, message.map_or(0, |message| message.payload.len())).await?;
    let mut retry_key = RetryKey::new(session, Kind::Order(terms), key.as_bytes());
    message.into_iter().for_each(|message| retry_key.add_message(message));
    Ok(with_numbers(retry_key.numbers()))
}

async fn order(session: &Session, request: JobsRequest) -> Result<JobResponse, Status> {
    session.check_reach(&request.group, false).map_err(|refusal| status_of(&refusal))?;
    let has_key = request.caller_id != 0;
    let result = match session.jobs(request).await {
        Ok(mut response) => response.outcomes.pop().unwrap_or_default(),
        // A coordinator may have committed the request before it has failed.
        Err(refusal) if refusal.code.status() == Class::Unavailable && !has_key => {
            return Err(Status::unknown(format!("{refusal}; the call may have taken effect, and has no retry_key")));
        }
        Err(refusal) => return Err(status_of(&refusal)),
    };
    match result.outcome() {
        JobOutcome::Rejected => Err(status_of(&Refusal::new(result.code(), result.reason))),
        JobOutcome::Unspecified => Err(status_of(&Refusal::new(ErrorCode::Unspecified, "the outcome is unknown"))),
        outcome @ (JobOutcome::Added
        | JobOutcome::Ignored
        | JobOutcome::Replaced
        | JobOutcome::Cancelled
        | JobOutcome::Stopped
        | JobOutcome::Running
        | JobOutcome::Missing) => Ok(JobResponse {
            outcome: outcome.as_str_name().trim_start_matches("JOB_OUTCOME_").to_owned(),
            id: id_of(&result).unwrap_or_default(),
            next_due_ms: result.next_due_ms,
            warning: result.reason,
        }),
    }
}

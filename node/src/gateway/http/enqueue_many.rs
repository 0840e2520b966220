//! `POST /v1/groups/NAME/enqueue-many`: several jobs share one commit, and each has its own outcome.

use broky_proto::error::Refusal;
use broky_proto::job::NEW_JOBS_MAX;
use broky_proto::v1::{ErrorCode, JobResult, JobsAction, JobsRequest, NewJob};
use http::{HeaderMap, Response, StatusCode};
use prost::Message as _;

use super::answer::{Failure, HttpBody, JSON};
use super::json::Json;
use super::lines::{self, BYTES_PER_HEADER, JsonMessage};
use super::push::{Repeats, check_untraced};
use super::query::Query;
use super::queue::{numbered, order, write_result};
use super::read::{RequestBody, check_encoding, read_body};
use crate::gateway::order::trace_job;
use crate::gateway::trace::trace_of;
use crate::memory::account::{Charge, Purpose};
use crate::worker::Session;

/// The headers of all jobs of a request. The node keeps them decoded until the commit.
const HEADERS_MAX: usize = 16 * NEW_JOBS_MAX;

pub(super) async fn serve(
    session: &Session,
    group: String,
    mut query: Query,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<Response<HttpBody>, Failure> {
    let is_queue = query.switch("create")?;
    let repeats = Repeats::of(&mut query, headers)?;
    check_untraced(&mut query, headers)?;
    query.finish("create, producer, sequence and untraced")?;
    check_encoding(headers)?;
    let body = read_body(session, body, ErrorCode::BatchTooLarge).await?;
    let (lines, _charge) = parse(session, &lines::turn_for(session, body).await)?;
    let terms = |line: &JsonMessage| NewJob { name: line.name.clone(), ..NewJob::default() };
    let names: Vec<u8> = lines.iter().flat_map(|line| terms(line).encode_length_delimited_to_vec()).collect();
    let messages: Vec<_> = lines.iter().map(|line| &line.message).collect();
    let numbered = numbered(session, &repeats, &names, &messages).await?;
    let trace = trace_of(headers);
    let job = |mut line: JsonMessage| {
        line.message.ttl_ms = line.ttl_ms();
        trace_job(session, &mut line.message, &trace);
        NewJob { message: Some(line.message), name: line.name, ..NewJob::default() }
    };
    let new_jobs = lines.into_iter().map(job).collect();
    let action = JobsAction::Enqueue.into();
    order(session, JobsRequest { group, action, new_jobs, is_queue, ..numbered }, all_results).await
}

/// The jobs of a body, and the charge for their memory.
fn parse(session: &Session, body: &[u8]) -> Result<(Vec<JsonMessage>, Charge), Refusal> {
    let mut lines = Vec::new();
    let mut headers = 0;
    let mut fits = true;
    lines::messages(session.account(), body, |line| {
        headers += line.message.headers.len();
        fits &= lines.len() < NEW_JOBS_MAX && headers <= HEADERS_MAX;
        if fits {
            lines.push(line);
        }
    })?;
    if !fits {
        let reason = format!("a request may have {NEW_JOBS_MAX} jobs, with {HEADERS_MAX} headers in all");
        return Err(Refusal::new(ErrorCode::BatchTooLarge, reason));
    }
    // Each attempt to reach the coordinator has a copy.
    let bytes = 2 * (body.len() + lines.len() * size_of::<NewJob>() + headers * BYTES_PER_HEADER);
    Ok((lines, session.account().take(Purpose::Request, bytes)?))
}

/// The status of a rejection could make a generic client repeat the whole request, and so store the other jobs again.
fn all_results(results: Vec<JobResult>) -> Result<Response<HttpBody>, Failure> {
    let mut json = Json::default();
    let mut status = StatusCode::OK;
    json.raw("[");
    for (index, result) in results.into_iter().enumerate() {
        if write_result(json.raw(if index == 0 { "{" } else { ",{" }), result)? != StatusCode::OK {
            status = StatusCode::UNPROCESSABLE_ENTITY;
        }
        json.raw("}\n");
    }
    Ok(HttpBody::Whole(json.raw("]\n").take()).respond(status, JSON))
}

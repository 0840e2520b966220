//! The identity of a worker that takes jobs, and the routes `join` and `leave` below `/v1/groups/NAME/`.
//!
//! A join is a member's call without credit. Its answer is an endless stream of JSON lines that carries no jobs: the
//! open socket shows that the worker's process lives, even while that process is too busy to send a request.

use std::future::poll_fn;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ConsumeResponse, ErrorCode, GroupDefinition, JobsAction, JobsRequest, Join};
use broky_ring::level::Level;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, Response, StatusCode};
use prost::Message as _;

use super::answer::{Failure, HttpBody, JSON, JSON_LINES};
use super::handover::Lasting;
use super::json::Json;
use super::query::Query;
use crate::gateway::taker::{id_of, milliseconds, name_of};
use crate::worker::{Membership, Session};

/// The longest wait for the coordinator to confirm a join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The worker that makes a request. The default is a caller without an identity.
#[derive(Default)]
pub(super) struct Taker {
    pub(super) id: u64,
    pub(super) name: String,
}

impl Taker {
    /// Takes the parameter `member`. The name stays empty, so that the group keeps the one that it knows.
    pub(super) fn of(query: &mut Query) -> Result<Self, Failure> {
        Ok(Self { id: member(query)?.map_or(0, |member| id_of(&member)), name: String::new() })
    }

    /// Takes the parameters `member` and `name`.
    pub(super) fn named(query: &mut Query) -> Result<Self, Failure> {
        let name = query.one("name")?;
        let Some(member) = member(query)? else {
            return if name.is_none() { Ok(Self::default()) } else { Err(needs_member("name")) };
        };
        Ok(Self { id: id_of(&member), name: name_of(&name.filter(|it| !it.is_empty()).unwrap_or(member)) })
    }

    /// Takes the parameter `sequence`. Without it, the result is 0.
    pub(super) fn sequence(&self, query: &mut Query) -> Result<u64, Failure> {
        match query.number("sequence")? {
            Some(0) => Err(Failure::malformed("sequence starts at 1")),
            Some(_) if self.id == 0 => Err(needs_member("sequence")),
            sequence => Ok(sequence.unwrap_or(0)),
        }
    }

    fn required(self) -> Result<Self, Failure> {
        if self.id == 0 { Err(needs_member("this path")) } else { Ok(self) }
    }
}

/// Joins a group, and answers when the coordinator has confirmed that.
pub(super) async fn join(session: &Session, group: String, mut query: Query) -> Result<Response<HttpBody>, Failure> {
    let taker = Taker::named(&mut query)?;
    query.finish("member and name")?;
    let Taker { id, name } = taker.required()?;
    let join = Join { group, member_id: id, name, is_taker: true, ..Join::default() };
    let request = Bytes::from(ConsumeRequest { request: Some(Request::Join(join)) }.encode_to_vec());
    // The end of the requests would tell the coordinator that the member has gone.
    let mut membership = session.join(stream::iter([Ok(request)]).chain(stream::pending()), String::new());
    // A node of 0.7.0 refuses a take with `confirm_gaps`.
    let confirms_gaps = session.has_level(Level::KEEPING);
    let first = tokio::time::timeout(JOIN_TIMEOUT, next_line(&mut membership, confirms_gaps)).await;
    let first = first.ok().flatten().ok_or_else(unconfirmed)??;
    let rest = stream::unfold(Some(membership), move |membership| async move {
        let mut membership = membership?;
        Some(match next_line(&mut membership, confirms_gaps).await? {
            Ok(line) => (line, Some(membership)),
            Err(refusal) => (line("end", |json| Failure::from(refusal).describe(json)), None),
        })
    });
    let lines = stream::iter([first]).chain(rest.fuse()).map(Ok);
    let mut response = HttpBody::chunks(lines).respond(StatusCode::OK, JSON_LINES);
    response.extensions_mut().insert(Lasting);
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    Ok(response)
}

/// Removes a member. Its remaining jobs return without an attempt.
pub(super) async fn leave(session: &Session, group: String, mut query: Query) -> Result<Response<HttpBody>, Failure> {
    let taker = Taker::of(&mut query)?;
    query.finish("member")?;
    let member_id = taker.required()?.id;
    let action = JobsAction::Settle.into();
    session.jobs(JobsRequest { group, action, member_id, leave: true, ..JobsRequest::default() }).await?;
    Ok(HttpBody::Whole(Bytes::from_static(b"{}\n")).respond(StatusCode::OK, JSON))
}

/// Adds the options that a worker must obey to an open object.
pub(super) fn write_limits(json: &mut Json, definition: &GroupDefinition) {
    for name in ["ack_deadline_ms", "time_limit_ms"] {
        json.field(name, &milliseconds(definition, name));
    }
}

/// The line for the coordinator's next response. `None` when the member has left.
async fn next_line(membership: &mut Membership, confirms_gaps: bool) -> Option<Result<Bytes, Refusal>> {
    let framed = poll_fn(|cx| membership.poll_next(cx)).await?;
    let response = framed.and_then(|it| ConsumeResponse::decode(it.slice(PREFIX_LEN..)).map_err(|_| unconfirmed()));
    Some(response.map(|response| match response.definition {
        Some(definition) => {
            line("joined", |json| write_limits(json.field("confirm_gaps", &confirms_gaps), &definition))
        }
        None => line("heartbeat", |_| ()),
    }))
}

fn line(kind: &str, fields: impl FnOnce(&mut Json)) -> Bytes {
    let mut json = Json::default();
    fields(json.raw("{").field("type", kind));
    json.raw("}\n").take()
}

fn member(query: &mut Query) -> Result<Option<Bytes>, Failure> {
    match query.one("member")? {
        Some(member) if member.is_empty() => Err(Failure::malformed("member must not be empty")),
        member => Ok(member),
    }
}

fn needs_member(subject: &str) -> Failure {
    Failure::malformed(format!("{subject} needs the parameter member"))
}

fn unconfirmed() -> Refusal {
    Refusal::new(ErrorCode::NotReady, "the coordinator of the group has not confirmed the member; join again")
}

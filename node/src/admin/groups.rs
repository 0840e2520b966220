//! The routes that create, update, move and delete consumer groups, and those for their jobs.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, RawQuery, Request, State};
use axum::response::Response;
use broky_group::{Deletion, First, NO_SUCH_GROUP, group_name};
use broky_proto::error::{Refusal, Status};
use broky_proto::system;
use broky_proto::v1::{self, ErrorCode, GroupAction, JobsAction, JobsRequest, Rights};
use http::StatusCode;

use super::Admin;
use super::json::{GroupChange, GroupChanged, SeekTarget};
use super::messages::{private, reader};
use super::report::unix_seconds;
use super::routes::Answer;
use crate::gateway::jobs::{chunks, parse_selection};

type Node = State<Arc<Admin>>;

pub(super) async fn create(State(admin): Node, Path(name): Path<String>, body: Bytes) -> Answer {
    change(&admin, name, Some(GroupAction::Create), &body).await.unwrap_or_else(refused)
}

pub(super) async fn update(State(admin): Node, Path(name): Path<String>, body: Bytes) -> Answer {
    change(&admin, name, Some(GroupAction::Update), &body).await.unwrap_or_else(refused)
}

pub(super) async fn seek(State(admin): Node, Path(name): Path<String>, body: Bytes) -> Answer {
    change(&admin, name, None, &body).await.unwrap_or_else(refused)
}

pub(super) async fn delete(State(admin): Node, Path(name): Path<String>) -> Answer {
    let name = match group_name(&name) {
        Ok(name) => name,
        Err(refusal) => return refused(refusal),
    };
    let groups = admin.all_groups().await.groups;
    let report = groups.iter().map(|it| &it.report).find(|it| it.name == name.as_str());
    let jobs = report.and_then(|it| {
        let waiting = it.lag_messages?.saturating_sub(it.delayed_messages);
        Some([waiting, it.scheduled_messages + it.delayed_messages, it.dead_messages])
    });
    match (admin.delete_group(name).await, jobs.unwrap_or_default()) {
        (Deletion::Deleted, [0, 0, 0]) => Answer::text(StatusCode::OK, "deleted"),
        (Deletion::Deleted, [waiting, scheduled, dead]) => Answer::text(
            StatusCode::OK,
            format_args!(
                "deleted, with a backlog of {} messages: it drops {waiting} waiting, {scheduled} scheduled and {dead} dead jobs",
                waiting + scheduled + dead
            ),
        ),
        (Deletion::Unknown, _) => Answer::text(StatusCode::NOT_FOUND, NO_SUCH_GROUP),
        (Deletion::InUse { members }, _) => {
            Answer::text(StatusCode::CONFLICT, format_args!("the group has members: {}", members.join(", ")))
        }
        (Deletion::Failed { reason }, _) => Answer::text(StatusCode::SERVICE_UNAVAILABLE, reason),
    }
}

/// Passes a change to the group's coordinator. Without `action`, the change is a seek.
async fn change(admin: &Admin, group: String, action: Option<GroupAction>, body: &[u8]) -> Result<Answer, Refusal> {
    let malformed = |reason: String| Refusal::new(ErrorCode::Malformed, reason);
    let GroupChange { patterns, key_partitions, options, to, queue } = serde_json::from_slice(body)
        .map_err(|error| malformed(format!("the body is no change of a group: {error}")))?;
    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    let (action, time) = match (action, to) {
        (Some(action), None) => (action, 0),
        (None, Some(SeekTarget::Earliest)) => (GroupAction::SeekEarliest, 0),
        (None, Some(SeekTarget::Live)) => (GroupAction::SeekLive, 0),
        (None, Some(SeekTarget::SecondsAgo(ago))) => (GroupAction::SeekTime, ((unix_seconds() - ago) * 1e9) as i64),
        (Some(_), Some(_)) | (None, None) => return Err(malformed("a seek needs `to`, and only a seek".to_owned())),
    };
    let change = v1::GroupChange {
        group,
        patterns: patterns.into_iter().map(Bytes::from).collect(),
        key_partitions: key_partitions.into_iter().map(Bytes::from).collect(),
        options: options.into_iter().collect(),
        action: action.into(),
        time,
        is_queue: queue,
        rights: Some(all_rights()),
    };
    let response = admin.ask_group(First::Change(change)).await?;
    let definition = response.definition.unwrap_or_default();
    let patterns = definition.patterns.iter().map(|pattern| String::from_utf8_lossy(pattern).into_owned()).collect();
    let options = definition.options.into_iter().collect();
    Ok(Answer::json(&GroupChanged { patterns, options, note: response.note, dropped: response.dropped }))
}

/// Lists jobs, or finds one by its name, for a caller who may subscribe to the group's patterns.
pub(super) async fn list_jobs(
    State(admin): Node,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
    request: Request,
) -> Response {
    private(match reader(&admin, &request) {
        Ok(user) => {
            jobs(
                &admin,
                parse_selection(name, JobsAction::List, &query.unwrap_or_default()),
                Rights { subscribe: user.rights().subscribe, ..all_rights() },
            )
            .await
        }
        Err(refusal) => refusal,
    })
}

/// Retries or deletes jobs.
pub(super) async fn change_jobs(
    action: JobsAction,
    (State(admin), Path(name), RawQuery(query)): (Node, Path<String>, RawQuery),
) -> Answer {
    jobs(&admin, parse_selection(name, action, &query.unwrap_or_default()), all_rights()).await
}

/// Answers as the client port does.
async fn jobs(admin: &Admin, request: Result<JobsRequest, String>, rights: Rights) -> Answer {
    let request = match request {
        Ok(request) => JobsRequest { rights: Some(rights), ..request },
        Err(reason) => return Answer::text(StatusCode::BAD_REQUEST, reason),
    };
    let action = request.action();
    admin.ask_group(First::Jobs(request)).await.map_or_else(refused, |response| {
        let text = chunks(action, response).collect::<Vec<_>>().concat();
        Answer::Json(String::from_utf8_lossy(text.trim_ascii_end()).into_owned())
    })
}

/// Only admins reach these routes.
fn all_rights() -> Rights {
    let all = vec!["*".to_owned(), system::ALL.to_owned()];
    Rights { subscribe: all.clone(), push: all }
}

fn refused(Refusal { code, reason }: Refusal) -> Answer {
    let status = match code.status() {
        Status::FailedPrecondition if reason.contains(NO_SUCH_GROUP) => StatusCode::NOT_FOUND,
        Status::FailedPrecondition | Status::Unimplemented => StatusCode::CONFLICT,
        Status::InvalidArgument | Status::OutOfRange => StatusCode::BAD_REQUEST,
        Status::PermissionDenied | Status::Unauthenticated => StatusCode::FORBIDDEN,
        Status::Ok | Status::DeadlineExceeded | Status::ResourceExhausted | Status::Internal | Status::Unavailable => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Answer::text(status, reason)
}

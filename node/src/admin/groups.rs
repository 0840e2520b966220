//! The routes that create, update, move and delete consumer groups.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use broky_group::{Deletion, NO_SUCH_GROUP, group_name};
use broky_proto::error::{Refusal, Status};
use broky_proto::v1::{self, ErrorCode, GroupAction, Rights};
use http::StatusCode;

use super::Admin;
use super::json::{GroupChange, GroupChanged, SeekTarget};
use super::report::unix_seconds;
use super::routes::Answer;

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
    let jobs = groups.iter().find(|it| it.report.name == name.as_str()).and_then(|it| it.report.lag_messages);
    match (admin.delete_group(name).await, jobs.unwrap_or_default()) {
        (Deletion::Deleted, 0) => Answer::text(StatusCode::OK, "deleted"),
        (Deletion::Deleted, jobs) => {
            Answer::text(StatusCode::OK, format_args!("deleted, with a backlog of {jobs} messages"))
        }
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
    let GroupChange { patterns, key_partitions, options, to } = serde_json::from_slice(body)
        .map_err(|error| malformed(format!("the body is no change of a group: {error}")))?;
    #[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
    let (action, time) = match (action, to) {
        (Some(action), None) => (action, 0),
        (None, Some(SeekTarget::Earliest)) => (GroupAction::SeekEarliest, 0),
        (None, Some(SeekTarget::Live)) => (GroupAction::SeekLive, 0),
        (None, Some(SeekTarget::SecondsAgo(ago))) => (GroupAction::SeekTime, ((unix_seconds() - ago) * 1e9) as i64),
        (Some(_), Some(_)) | (None, None) => return Err(malformed("a seek needs `to`, and only a seek".to_owned())),
    };
    // Only admins reach this route.
    let all = vec!["*".to_owned(), "!system*".to_owned()];
    let change = v1::GroupChange {
        group,
        patterns: patterns.into_iter().map(Bytes::from).collect(),
        key_partitions: key_partitions.into_iter().map(Bytes::from).collect(),
        options: options.into_iter().collect(),
        action: action.into(),
        time,
        rights: Some(Rights { subscribe: all.clone(), push: all }),
    };
    let response = admin.change_group(change).await?;
    let definition = response.definition.unwrap_or_default();
    let patterns = definition.patterns.iter().map(|pattern| String::from_utf8_lossy(pattern).into_owned()).collect();
    Ok(Answer::json(&GroupChanged { patterns, options: definition.options.into_iter().collect(), note: response.note }))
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

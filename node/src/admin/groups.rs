//! The routes that create, update, move and delete consumer groups, and those for their jobs.

use std::sync::Arc;

use broky_admin::{Answer, Call};
use broky_group::{Deletion, First, group_name};
use broky_proto::error::{Cause, NO_SUCH_GROUP, Refusal, Status};
use broky_proto::system;
use broky_proto::v1::{self, ErrorCode, GroupAction, JobsAction, JobsRequest, Rights};
use bytes::Bytes;
use http::{StatusCode, header};

use super::Admin;
use super::json::{GroupChange, GroupChanged, SeekTarget};
use super::messages::reader;
use super::report::unix_seconds;
use crate::gateway::jobs::{chunks, parse_selection};
use crate::memory::account::Purpose;

/// The server reads no longer body.
const BODY_BYTES_MAX: usize = 2 << 20;
/// A body of this size needs no charge, so an operator can change groups at a node that is full of clients.
const UNCHARGED_BYTES_MAX: usize = 128 << 10;

/// Creates or updates a group. Without `action`, the change is a seek.
pub(super) async fn edit(
    admin: Arc<Admin>,
    Call { name, head, body, .. }: Call,
    action: Option<GroupAction>,
) -> Answer {
    let announced = head.headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let bytes = announced.unwrap_or(BODY_BYTES_MAX).min(BODY_BYTES_MAX);
    let _charge = match (bytes > UNCHARGED_BYTES_MAX).then(|| admin.account.take(Purpose::Reader, bytes)) {
        Some(Err(refusal)) => return refused(refusal),
        charge => charge,
    };
    match body.await {
        Ok(body) => change(&admin, name, action, &body).await.unwrap_or_else(refused),
        Err(refusal) => refusal,
    }
}

pub(super) async fn delete(admin: Arc<Admin>, Call { name, .. }: Call) -> Answer {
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

/// Passes a change to the group's coordinator.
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
pub(super) async fn list_jobs(admin: Arc<Admin>, call: Call) -> Answer {
    let rights = match reader(&admin, &call) {
        Ok(user) => Rights { subscribe: user.rights().subscribe, ..all_rights() },
        Err(refusal) => return refusal,
    };
    jobs(&admin, parse_selection(call.name, JobsAction::List, &call.query), rights).await
}

/// Retries or deletes jobs.
pub(super) async fn change_jobs(admin: Arc<Admin>, Call { name, query, .. }: Call, action: JobsAction) -> Answer {
    jobs(&admin, parse_selection(name, action, &query), all_rights()).await
}

/// Answers as the client port does.
async fn jobs(admin: &Admin, request: Result<JobsRequest, String>, rights: Rights) -> Answer {
    let request = match request {
        Ok(request) => JobsRequest { rights: Some(rights), ..request },
        Err(reason) => return Answer::text(StatusCode::BAD_REQUEST, reason),
    };
    let action = request.action();
    admin.ask_group(First::Jobs(request)).await.map_or_else(refused, |response| {
        // JSON can take six bytes for one, and the text exists three times.
        let _reservation = match admin.account.take(Purpose::Decoding, 18 * prost::Message::encoded_len(&response)) {
            Ok(reservation) => reservation,
            Err(refusal) => return refused(refusal),
        };
        let text = chunks(action, response).collect::<Vec<_>>().concat();
        Answer::Json(String::from_utf8_lossy(text.trim_ascii_end()).into_owned())
    })
}

/// Only admins reach these routes.
fn all_rights() -> Rights {
    let all = vec!["*".to_owned(), system::ALL.to_owned()];
    Rights { subscribe: all.clone(), push: all }
}

fn refused(Refusal { code, cause, reason }: Refusal) -> Answer {
    let status = match code.status() {
        Status::FailedPrecondition if cause == Some(Cause::NoSuchGroup) => StatusCode::NOT_FOUND,
        Status::FailedPrecondition | Status::Unimplemented => StatusCode::CONFLICT,
        Status::InvalidArgument | Status::OutOfRange => StatusCode::BAD_REQUEST,
        Status::PermissionDenied | Status::Unauthenticated => StatusCode::FORBIDDEN,
        Status::Ok | Status::DeadlineExceeded | Status::ResourceExhausted | Status::Internal | Status::Unavailable => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Answer::text(status, reason)
}

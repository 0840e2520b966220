//! `POST /v1/progress`: a client reports how far its program has read its event streams.

use broky_proto::v1::ErrorCode;
use http::{HeaderName, Response, StatusCode};

use super::answer::{Failure, HttpBody, JSON};
use super::query::Query;
use super::read::{RequestBody, read_body};
use crate::worker::Session;

/// The header of a subscription's response that identifies the stream in reports.
pub(super) const TICKET_HEADER: HeaderName = HeaderName::from_static("broky-stream");
/// Has room for 200 reports, and keeps the step of the worker short.
const BODY_BYTES_MAX: usize = 32 << 10;

pub(super) async fn report(session: Session, query: Query, body: RequestBody) -> Result<Response<HttpBody>, Failure> {
    query.finish("no parameters")?;
    let body = read_body(&session, body, ErrorCode::LimitExceeded).await?;
    if body.len() > BODY_BYTES_MAX {
        return Err(Failure::malformed(format!("the reports have more than {BODY_BYTES_MAX} bytes")));
    }
    let reports = serde_json::from_slice(&body)
        .map_err(|error| Failure::malformed(format!("the body must be an array of reports: {error}")))?;
    session.report_progress(reports).await?;
    Ok(HttpBody::Whole("{}\n".into()).respond(StatusCode::OK, JSON))
}

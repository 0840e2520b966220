//! The responses of the HTTP API: their bodies, and errors with their status.

use std::pin::Pin;
use std::task::{Context, Poll};

use broky_proto::error::{Cause, Refusal, Status};
use broky_proto::v1::ErrorCode;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::{HeaderValue, Method, Response, StatusCode, header};
use http_body::{Body, Frame, SizeHint};

use super::json::Json;
use crate::chaos::TIMED_OUT;
use crate::memory::account::Purpose;
use crate::worker::Session;

/// A long answer is produced in chunks of about this size: 16 KiB.
pub(super) const CHUNK_BYTES: usize = 16 << 10;

pub(super) const JSON: &str = "application/json";
pub(super) const JSON_LINES: &str = "application/x-ndjson; charset=utf-8";

/// The cause of each overload other than a limit of connections.
const BUSY: &str = "BUSY";

/// The body of a response.
pub(crate) enum HttpBody {
    /// A body of known length. It is empty after the transport has taken it.
    Whole(Bytes),
    /// A body that grows when the transport has room. An error breaks the connection or stream.
    Chunks(Pin<Box<dyn Stream<Item = Result<Bytes, Refusal>> + Send>>),
}

impl HttpBody {
    pub(super) fn chunks(chunks: impl Stream<Item = Result<Bytes, Refusal>> + Send + 'static) -> Self {
        Self::Chunks(Box::pin(chunks))
    }

    /// Messages with many headers cause long chunks. Such a chunk ends the body if the node has no room for it.
    pub(super) fn checked_chunks(
        session: Session,
        chunks: impl Stream<Item = Result<Bytes, Refusal>> + Send + 'static,
    ) -> Self {
        Self::chunks(chunks.map(move |chunk| match chunk? {
            long if long.len() > 4 * CHUNK_BYTES => session.account().check(Purpose::Answer, long.len()).map(|()| long),
            usual => Ok(usual),
        }))
    }

    /// A response with this body.
    pub(super) fn respond(self, status: StatusCode, content_type: &'static str) -> Response<Self> {
        let mut response = Response::new(self);
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

impl Body for HttpBody {
    type Data = Bytes;
    type Error = Refusal;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        match self.get_mut() {
            Self::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Chunks(chunks) => chunks.poll_next_unpin(cx).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Whole(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Chunks(_) => SizeHint::default(),
        }
    }
}

/// The answer of a proxy that has waited in vain.
pub(super) fn fault_of_chaos() -> Response<HttpBody> {
    HttpBody::Whole(TIMED_OUT.into()).respond(StatusCode::GATEWAY_TIMEOUT, "text/plain")
}

/// Why a request has failed.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) status: StatusCode,
    pub(super) code: &'static str,
    /// A stable name that is more exact than the code.
    pub(super) cause: Option<&'static str>,
    pub(super) reason: String,
    /// Whether the same request can succeed later, or at another node.
    pub(super) retry: bool,
    /// The method that the path takes, when the request has another one.
    pub(super) allowed: Option<Method>,
}

impl Failure {
    pub(super) fn new(code: ErrorCode, reason: impl Into<String>) -> Self {
        let (status, retry) = (status_of(code), code.is_retryable());
        Self { status, code: code.name(), cause: default_cause(code), reason: reason.into(), retry, allowed: None }
    }

    pub(super) fn malformed(reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::Malformed, reason)
    }

    pub(super) fn wrong_method(allowed: Method) -> Self {
        let failure = Self::new(ErrorCode::ProtocolViolation, format!("this path takes only {allowed}"));
        Self { allowed: Some(allowed), ..failure.with_status(StatusCode::METHOD_NOT_ALLOWED) }
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Adds the fields of the failure to an open object.
    pub(super) fn describe(&self, json: &mut Json) {
        json.field("code", self.code).field("reason", &self.reason).field("retry", &self.retry);
        if let Some(cause) = self.cause {
            json.field("cause", cause);
        }
    }

    pub(super) fn into_response(self) -> Response<HttpBody> {
        let mut json = Json::default();
        self.describe(json.raw("{"));
        json.raw("}\n");
        let mut response = HttpBody::Whole(json.take()).respond(self.status, JSON);
        if let Some(method) = self.allowed {
            let allowed = if method == Method::GET { "GET, HEAD, OPTIONS" } else { "POST, OPTIONS" };
            response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
        }
        response
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let failure = Self::new(refusal.code, refusal.reason);
        Self { cause: refusal.cause.map(Cause::name).or(failure.cause), ..failure }
    }
}

/// The cause of a failure that has no other. Each overload names a cause, because a node of 0.7.0 names none, and a client
/// must then assume a limit of connections.
pub(super) fn default_cause(code: ErrorCode) -> Option<&'static str> {
    (code == ErrorCode::Overloaded).then_some(BUSY)
}

/// The HTTP status of an error code.
pub(super) fn status_of(code: ErrorCode) -> StatusCode {
    match code.status() {
        _ if matches!(code, ErrorCode::MessageTooLarge | ErrorCode::BatchTooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
        _ if code == ErrorCode::RetainedFull => StatusCode::INSUFFICIENT_STORAGE,
        _ if code == ErrorCode::OutOfSequence => StatusCode::SERVICE_UNAVAILABLE,
        Status::InvalidArgument => StatusCode::BAD_REQUEST,
        Status::Unauthenticated => StatusCode::UNAUTHORIZED,
        Status::PermissionDenied => StatusCode::FORBIDDEN,
        Status::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
        Status::FailedPrecondition | Status::OutOfRange => StatusCode::CONFLICT,
        Status::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Status::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Status::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Status::Ok | Status::Internal => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_overload_names_its_cause() {
        let overload = Refusal::new(ErrorCode::Overloaded, "no room for a connection");
        assert_eq!(Failure::from(overload.clone()).cause, Some("BUSY"));
        assert_eq!(Failure::from(overload.with_cause(Cause::ConnectionLimit)).cause, Some("CONNECTION_LIMIT"));
        assert_eq!(Failure::malformed("no JSON").cause, None);
    }
}

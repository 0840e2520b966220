//! Reads how a gRPC call ended, from the headers `grpc-status` and `grpc-message` and from broky's own `broky-code` and
//! `broky-cause`.
//!
//! A proxy can answer in the node's place, without these headers. Its HTTP status then decides whether to retry.
//!
//! Sources: <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>, and `http-grpc-status-mapping.md` beside it.

use std::time::Duration;

use broky_proto::error::{CAUSE_METADATA, CODE_METADATA, Cause};
use broky_proto::frame::FrameError;
use broky_proto::v1::ErrorCode;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use thiserror::Error;

/// Why a call to a node failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum CallError {
    /// The connection broke, the stream was reset, or a proxy answered with an HTTP status such as 502. The node may have
    /// processed the request. Retry.
    #[error("connection lost: {0}")]
    Connection(String),
    /// The node ended the call with a status. Whether to retry follows from the code; see
    /// [`CallError::is_retryable`].
    #[error("refused by the node with status {status} ({}): {message}", code.name())]
    Refused {
        /// The gRPC status number.
        status: u16,
        /// The broker's error code. Codes are stable across broky versions. `Unspecified` when the node sent no code.
        code: ErrorCode,
        /// The node's explanation, for people to read.
        message: String,
    },
    /// The answer breaks broky's protocol, or has the HTTP status 400, 401, 403 or 404. The peer is not a broky node, a
    /// proxy rejects the call, or the node has a bug.
    #[error("invalid answer: {0}")]
    Invalid(String),
    /// No answer arrived within this time. The node may have processed the request. Retry.
    #[error("no answer within {0:?}")]
    TimedOut(Duration),
}

/// gRPC status numbers that mean "retry later, or at another node" when the node sends no broky code: deadline exceeded
/// (4), resource exhausted (8), aborted (10), unavailable (14). Also cancelled (1) and unknown (2), which servers send
/// after broken connections.
const RETRYABLE_STATUS: [u16; 6] = [1, 2, 4, 8, 10, 14];
/// The status that the client gives to a rejected token while it gets a newer one: aborted.
pub(super) const RENEWAL_STATUS: u16 = 10;
/// An error keeps this many bytes of a text from the peer. Nodes send less; proxies may send more.
const TEXT_BYTES_MAX: usize = 4 << 10;

impl CallError {
    /// Whether the same call can succeed after a while, or at another node.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connection(_) | Self::TimedOut(_) => true,
            Self::Refused { status, code: ErrorCode::Unspecified, .. } => RETRYABLE_STATUS.contains(status),
            Self::Refused { code, .. } => code.is_retryable() || self.is_renewal(),
            Self::Invalid(_) => false,
        }
    }

    /// The broker's error code. Codes are stable across broky versions. `Unspecified` when the node sent no code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Refused { code, .. } => *code,
            Self::Connection(_) | Self::Invalid(_) | Self::TimedOut(_) => ErrorCode::Unspecified,
        }
    }

    /// Whether only the token was outdated. The node works, and has not read the unanswered requests.
    pub(crate) fn is_renewal(&self) -> bool {
        matches!(self, Self::Refused { status: RENEWAL_STATUS, code: ErrorCode::Unauthenticated, .. })
    }

    /// Whether the error shows that a node works at the address. A retryable status without a code does not, because
    /// proxies send it when they reach no node.
    pub(crate) fn proves_life(&self) -> bool {
        match self {
            Self::Refused { code, .. } => *code != ErrorCode::Unspecified || !self.is_retryable(),
            Self::Connection(_) | Self::Invalid(_) | Self::TimedOut(_) => false,
        }
    }

    pub(crate) fn invalid(reason: impl ToString) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// The error for a stream that the node ended with success while the client expected more responses.
    pub(crate) fn ended() -> Self {
        Self::Connection("the node ended the stream".to_owned())
    }
}

impl From<hyper::Error> for CallError {
    fn from(error: hyper::Error) -> Self {
        Self::Connection(with_causes(&error))
    }
}

impl From<FrameError> for CallError {
    fn from(error: FrameError) -> Self {
        Self::invalid(error)
    }
}

/// Waits at most `limit` for the result of a call.
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::time::timeout(limit, call).await.unwrap_or(Err(CallError::TimedOut(limit)))
}

/// Formats an error and its causes on one line.
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
    let chain = std::iter::successors(Some(error), |&error| error.source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Reads the status of a call from the head of its response. `None` means that gRPC messages and trailers follow.
pub(super) fn from_head(http: StatusCode, headers: &HeaderMap) -> Option<Result<(), CallError>> {
    if let Some(status) = from_headers(headers) {
        return Some(status);
    }
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let reason = match http {
        StatusCode::OK if kind.starts_with(b"application/grpc") => return None,
        StatusCode::OK => format!("content-type {:?}", bounded(&String::from_utf8_lossy(kind))),
        _ => format!("HTTP status {http}"),
    };
    Some(Err(match http.as_u16() {
        // gRPC maps these to INTERNAL, UNAUTHENTICATED, PERMISSION_DENIED and UNIMPLEMENTED.
        400 | 401 | 403 | 404 => CallError::Invalid(reason),
        // It maps 429, 502, 503 and 504 to UNAVAILABLE, and all others to UNKNOWN. Both are in `RETRYABLE_STATUS`.
        _ => CallError::Connection(reason),
    }))
}

/// Reads the status of a call from its trailers, or from the headers of a response without a body. `Ok` means success.
/// `None` means that there is no status.
pub(super) fn from_headers(headers: &HeaderMap) -> Option<Result<(), CallError>> {
    let status = headers.get("grpc-status")?;
    let status = status.to_str().ok().and_then(|status| status.parse().ok()).unwrap_or(2);
    if status == 0 {
        return Some(Ok(()));
    }
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let code = ErrorCode::from_name(text(CODE_METADATA));
    let mut message = bounded(&percent_decode(text("grpc-message")));
    // Remove a prefix such as "DENIED: ", because `CallError` prints the code itself. Nodes add this prefix for clients
    // that show only `grpc-message`.
    let is_name = |name: &str| name == code.name() || Cause::from_name(name).is_some();
    if let Some((_, reason)) = message.split_once(": ").filter(|(name, _)| is_name(name)) {
        message = reason.to_owned();
    }
    Some(Err(CallError::Refused { status, code, message }))
}

/// The cause of a failed call. A node of 0.7.0 has its name only at the start of `grpc-message`.
pub(super) fn cause_of(headers: &HeaderMap) -> Option<Cause> {
    let field = headers.get(CAUSE_METADATA).or_else(|| headers.get("grpc-message"))?;
    Cause::from_name(field.to_str().ok()?.split(':').next()?)
}

/// Cuts a text that is longer than [`TEXT_BYTES_MAX`].
fn bounded(text: &str) -> String {
    let (kept, rest) = text.split_at(text.floor_char_boundary(TEXT_BYTES_MAX));
    if rest.is_empty() { kept.to_owned() } else { format!("{kept}...") }
}

/// Decodes `%XX`. Invalid sequences stay unchanged.
fn percent_decode(text: &str) -> String {
    percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn message_is_percent_decoded() {
        assert_eq!(percent_decode("a%20b%C3%A9%zz%4"), "a bé%zz%4");
    }

    #[test]
    fn code_decides_about_retry_before_status() {
        let refused = |pairs| from_headers(&headers(pairs)).unwrap().unwrap_err();
        let leader = refused(&[("grpc-status", "14"), ("broky-code", "NOT_LEADER"), ("grpc-message", "gone")]);
        assert_eq!(leader.code(), ErrorCode::NotLeader);
        assert!(leader.is_retryable());
        assert!(!refused(&[("grpc-status", "9"), ("broky-code", "FOREIGN_CLUSTER")]).is_retryable());
        assert!(refused(&[("grpc-status", "14")]).is_retryable());
        assert!(!refused(&[("grpc-status", "12")]).is_retryable());
    }

    #[test]
    fn message_does_not_repeat_the_code() {
        let refused = from_headers(&headers(&[
            ("grpc-status", "7"),
            ("broky-code", "DENIED"),
            ("grpc-message", "DENIED: feed may not push"),
        ]));
        let words = refused.unwrap().unwrap_err().to_string();
        assert_eq!(words, "refused by the node with status 7 (DENIED): feed may not push");
    }

    #[test]
    fn cause_is_a_name_and_never_a_reason() {
        let cause = |pairs| cause_of(&headers(pairs));
        assert_eq!(cause(&[("broky-cause", "TOKEN_EXPIRED"), ("grpc-message", "late")]), Some(Cause::TokenExpired));
        assert_eq!(cause(&[("grpc-message", "TOKEN_EXPIRED: late")]), Some(Cause::TokenExpired));
        assert_eq!(cause(&[("grpc-message", "UNAUTHENTICATED: the token has expired")]), None);
    }

    #[test]
    fn http_status_decides_about_retry_without_a_grpc_status() {
        let page = headers(&[("content-type", "text/html")]);
        let error = |http| from_head(StatusCode::from_u16(http).unwrap(), &page).unwrap().unwrap_err();
        for http in [200, 204, 302, 408, 413, 429, 500, 502, 503, 504] {
            assert!(error(http).is_retryable(), "{http}");
        }
        for http in [400, 401, 403, 404] {
            assert!(matches!(error(http), CallError::Invalid(_)), "{http}");
        }
    }

    #[test]
    fn grpc_status_decides_before_the_http_status() {
        let error = |http, status| from_head(http, &headers(&[("grpc-status", status)])).unwrap().unwrap_err();
        assert!(error(StatusCode::NOT_FOUND, "14").is_retryable());
        assert!(!error(StatusCode::BAD_GATEWAY, "7").is_retryable());
    }

    #[test]
    fn long_message_is_cut_between_characters() {
        let mut trailers = headers(&[("grpc-status", "3")]);
        trailers.insert("grpc-message", format!("x{}", "%C3%A9".repeat(2_500)).parse().unwrap());
        let Some(Err(CallError::Refused { message, .. })) = from_headers(&trailers) else { panic!("no refusal") };
        assert_eq!(message, format!("x{}...", "é".repeat(TEXT_BYTES_MAX / 2 - 1)));
    }

    #[test]
    fn success_and_absence_differ() {
        assert_eq!(from_headers(&headers(&[("grpc-status", "0")])), Some(Ok(())));
        assert_eq!(from_headers(&headers(&[])), None);
    }
}

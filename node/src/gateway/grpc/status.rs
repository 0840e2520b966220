//! How a call ends: the gRPC status, its message, and broky's own error code. They are sent as trailers or as headers.

use broky_proto::error::{CAUSE_METADATA, CODE_METADATA, Cause, Refusal, Status};
use broky_proto::frame::FrameError;
use broky_proto::v1::ErrorCode;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::body::ServerBody;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// The value of the header `grpc-accept-encoding`: the node accepts only uncompressed messages.
///
/// The gRPC specification requires this header when a server rejects a compressed message. Such a message can arrive
/// after the node has sent its response headers, when it is too late to add one. So every response has this header.
const ACCEPTED_ENCODINGS: HeaderValue = HeaderValue::from_static("identity");
/// The longest `grpc-message`, after its encoding. By default, nginx accepts 4 KiB of headers, and gRPC's libraries accept
/// 8 KiB. With more, the client gets a broken stream instead of the error.
const MESSAGE_BYTES_MAX: usize = 2 << 10;
const CUT_MARK: &[u8] = b"...";

/// The trailers of a successful call.
pub(crate) fn ok_trailers() -> HeaderMap {
    HeaderMap::from_iter([(header::HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))])
}

/// The trailers of a rejected call.
pub(crate) fn refusal_trailers(refusal: &Refusal) -> HeaderMap {
    let status = match refusal.code {
        // The gRPC specification demands the status INTERNAL for a wrong compression flag, unlike for other malformed
        // messages.
        _ if refusal.cause == Some(Cause::BadCompressionFlag) => Status::Internal,
        code => code.status(),
    };
    let mut trailers = failure_trailers(status, &refusal.to_string());
    trailers.insert(CODE_METADATA, HeaderValue::from_static(refusal.code.name()));
    if let Some(cause) = refusal.cause {
        trailers.insert(CAUSE_METADATA, HeaderValue::from_static(cause.name()));
    }
    trailers
}

/// The trailers of a failed call, without an error code.
pub(super) fn failure_trailers(status: Status, message: &str) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(3);
    trailers.insert("grpc-status", HeaderValue::from(status as u16));
    let message = percent_encode(message);
    trailers.insert("grpc-message", HeaderValue::from_str(&message).unwrap_or(HeaderValue::from_static("error")));
    bound_message(&mut trailers);
    trailers
}

/// Cuts a `grpc-message` that is longer than [`MESSAGE_BYTES_MAX`], between two characters.
pub(super) fn bound_message(trailers: &mut HeaderMap) {
    let Some(message) = trailers.get_mut("grpc-message").filter(|it| it.len() > MESSAGE_BYTES_MAX) else { return };
    let encoded = message.as_bytes();
    let is_between_characters = |at: &usize| {
        let (before, after) = encoded.split_at(*at);
        let is_in_escape = matches!(before, [.., b'%'] | [.., b'%', _]);
        // The bytes 0x80 to 0xBF continue a character of UTF-8.
        !is_in_escape && !matches!(after, [b'%', b'8' | b'9' | b'A' | b'B', ..])
    };
    let end = (0..=MESSAGE_BYTES_MAX - CUT_MARK.len()).rfind(is_between_characters).unwrap_or(0);
    let cut = [encoded.split_at(end).0, CUT_MARK].concat();
    *message = HeaderValue::from_bytes(&cut).unwrap_or(HeaderValue::from_static("error"));
}

/// A streaming or unary response with this body and the gRPC headers.
pub(crate) fn respond(body: ServerBody) -> Response<ServerBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
    response.headers_mut().insert("grpc-accept-encoding", ACCEPTED_ENCODINGS);
    response
}

/// A response without a body, for a rejected call.
pub(crate) fn refuse(refusal: Refusal) -> Response<ServerBody> {
    let mut response = respond(ServerBody::Empty);
    response.headers_mut().extend(refusal_trailers(&refusal));
    response
}

/// The response to a request that is not a gRPC call.
pub(crate) fn not_grpc(status: StatusCode) -> Response<ServerBody> {
    let mut response = Response::new(ServerBody::Empty);
    *response.status_mut() = status;
    response
}

/// The compression algorithm in the call's `grpc-encoding` header. `None` if the header is missing or `identity`.
pub(crate) fn encoding(headers: &HeaderMap) -> Option<HeaderValue> {
    headers.get("grpc-encoding").filter(|encoding| encoding.as_bytes() != b"identity").cloned()
}

/// Converts a gRPC framing error in the request body to a refusal. `encoding` is the call's `grpc-encoding` header.
///
/// Source: <https://github.com/grpc/grpc/blob/master/doc/compression.md>.
pub(crate) fn framing(error: FrameError, too_large: ErrorCode, encoding: Option<&HeaderValue>) -> Refusal {
    match (error, encoding) {
        (FrameError::Compressed(1), Some(encoding)) => {
            let reason = format!("messages compressed with {encoding:?} are not supported; supported: identity");
            Refusal::new(ErrorCode::Unimplemented, reason)
        }
        (FrameError::Compressed(flag), _) => {
            let reason = format!("compression flag {flag} in a call that names no compression, or an unknown flag");
            Refusal::new(ErrorCode::Malformed, reason).with_cause(Cause::BadCompressionFlag)
        }
        (FrameError::TooLarge { .. }, _) => Refusal::new(too_large, error.to_string()),
        (FrameError::Truncated(_), _) => Refusal::new(ErrorCode::Malformed, error.to_string()),
    }
}

/// The refusal of a request that the protocol does not allow at this point of the call.
pub(crate) fn violation(reason: &str) -> Refusal {
    Refusal::new(ErrorCode::ProtocolViolation, reason)
}

/// Percent-encodes as the gRPC specification demands: `%`, and all bytes that are not printable ASCII.
fn percent_encode(text: &str) -> String {
    const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(text, ENCODED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailers_name_the_cause() {
        let trailers = refusal_trailers(&framing(FrameError::Compressed(1), ErrorCode::BatchTooLarge, None));
        assert_eq!(trailers["grpc-status"], "13");
        assert_eq!(trailers["broky-cause"], "BAD_COMPRESSION_FLAG");
        assert!(!refusal_trailers(&violation("too early")).contains_key("broky-cause"));
    }

    #[test]
    fn message_survives_percent_encoding() {
        assert_eq!(percent_encode("50 % of ü\n"), "50 %25 of %C3%BC%0A");
    }

    #[test]
    fn long_message_is_cut_between_characters() {
        for offset in 0..32 {
            let message = "x".repeat(offset) + &"é%😀 y".repeat(1_000);
            let trailers = failure_trailers(Status::Internal, &message);
            let sent = trailers["grpc-message"].to_str().unwrap();
            assert!((MESSAGE_BYTES_MAX - 12..=MESSAGE_BYTES_MAX).contains(&sent.len()), "{}", sent.len());
            let kept = sent.strip_suffix("...").unwrap();
            let decoded = percent_encoding::percent_decode_str(kept).decode_utf8().unwrap();
            assert!(message.starts_with(&*decoded) && percent_encode(&decoded) == kept, "{kept}");
        }
    }
}

//! Passes the W3C trace context of a request on to its messages.

use broky_proto::request::TRACE_HEADERS;
use broky_proto::v1::Message;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use prost::Message as _;

/// A longer header of a trace context is dropped, as the W3C allows.
const TRACE_BYTES_MAX: usize = 512;

/// The W3C trace context of a request. Empty without a `traceparent` of the right form.
pub(super) fn trace_of(headers: &HeaderMap) -> Vec<(String, Bytes)> {
    let [parent, _] = TRACE_HEADERS;
    let is_valid =
        |it: &HeaderValue| it.as_bytes().split(|byte| *byte == b'-').map(<[u8]>::len).take(4).eq([2, 32, 16, 2]);
    let joined = |name: &str| headers.get_all(name).iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b',');
    let names = TRACE_HEADERS.into_iter().filter(|_| headers.get(parent).is_some_and(is_valid));
    names
        .map(|name| (name.to_owned(), Bytes::from(joined(name))))
        .filter(|(_, value)| (1..=TRACE_BYTES_MAX).contains(&value.len()))
        .collect()
}

/// Adds a trace context to a message that has none. A message that would exceed its limit with it stays as it is.
pub(super) fn add_trace(message: &mut Message, trace: &[(String, Bytes)], message_bytes_max: usize) {
    if trace.first().is_some_and(|(parent, _)| !message.headers.contains_key(parent)) {
        let added = Message { headers: trace.iter().cloned().collect(), ..Message::default() };
        if message.encoded_len() + added.encoded_len() < message_bytes_max {
            message.headers.extend(added.headers);
        }
    }
}

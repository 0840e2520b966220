//! Passes the W3C trace context of a request on to its messages.

use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::request::TRACE_HEADERS;
use broky_proto::v1::{Message, PushRequest};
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

/// Adds a trace context to the messages that have none. A request that would exceed a limit with it stays as it is.
pub(super) fn add_trace(request: &mut PushRequest, trace: &[(String, Bytes)], message_bytes_max: usize) {
    let Some((parent, _)) = trace.first() else { return };
    // The length before the message can grow by one byte.
    let bytes = Message { headers: trace.iter().cloned().collect(), ..Message::default() }.encoded_len() + 1;
    if request.encoded_len() + request.messages.len() * bytes <= BATCH_BYTES_MAX {
        let lacking = request
            .messages
            .iter_mut()
            .filter(|it| !it.headers.contains_key(parent) && it.encoded_len() + bytes <= message_bytes_max);
        lacking.for_each(|message| message.headers.extend(trace.iter().cloned()));
    }
}

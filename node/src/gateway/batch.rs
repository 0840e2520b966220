//! Collects the messages of a call in an encoded `PushRequest`.

use broky_proto::limits::BATCH_BYTES_MAX;
use broky_proto::v1::{Message, PushRequest};
use bytes::Bytes;
use prost::Message as _;

use super::retry_key::RetryKey;
use super::trace::add_trace;
use crate::worker::Session;

/// The number of `PushRequest.messages`.
const MESSAGES_FIELD: u32 = 1;
/// The tag and the length of a message, and the other fields of its request.
const FRAMING_BYTES_MAX: usize = 32;

/// Encodes each message of a request at once. Decoded, they can take twenty times the size of the body.
#[derive(Default)]
pub(super) struct Batch {
    trace: Vec<(String, Bytes)>,
    message_bytes_max: usize,
    retry_key: Option<RetryKey>,
    /// The messages without and with the trace context.
    plain: Vec<u8>,
    traced: Vec<u8>,
}

impl Batch {
    /// The batch adds its messages to `retry_key`.
    pub(super) fn new(session: &Session, trace: Vec<(String, Bytes)>, retry_key: Option<RetryKey>) -> Self {
        let message_bytes_max = session.topology().borrow().message_bytes_max as usize;
        Self { trace, message_bytes_max, retry_key, ..Self::default() }
    }

    pub(super) fn add(&mut self, message: Message) {
        self.add_with_ttl(message.ttl_ms, message);
    }

    /// Stores the message with another time to live. The retry key does not see it, so it may shrink between two attempts.
    pub(super) fn add_with_ttl(&mut self, ttl_ms: u32, mut message: Message) {
        let append = |message: &Message, out: &mut Vec<u8>| {
            out.reserve(message.encoded_len() + FRAMING_BYTES_MAX);
            prost::encoding::message::encode(MESSAGES_FIELD, message, out);
        };
        // A retry has another trace, so the producer id must not depend on it.
        self.retry_key.iter_mut().for_each(|key| key.add_message(&message));
        message.ttl_ms = ttl_ms;
        append(&message, &mut self.plain);
        if !self.trace.is_empty() && self.traced.len() <= BATCH_BYTES_MAX {
            add_trace(&mut message, &self.trace, self.message_bytes_max);
            append(&message, &mut self.traced);
        }
    }

    pub(super) fn retry_key(&self) -> Option<&RetryKey> {
        self.retry_key.as_ref()
    }

    /// The encoded request with these options. It has no trace context, if that would make it too large.
    pub(super) fn finish(self, options: &PushRequest) -> Bytes {
        let has_trace = !self.trace.is_empty() && self.traced.len() + options.encoded_len() <= BATCH_BYTES_MAX;
        let mut request = if has_trace { self.traced } else { self.plain };
        options.encode_raw(&mut request);
        request.into()
    }
}

//! The convention for requests and replies, which are ordinary messages.
//!
//! A requester subscribes to an *inbox*: a key that only it uses. The headers of a request name this key, and an id.
//! The responder pushes the reply to the key, with the same id.

/// The key of an inbox is this text, followed by a random number. Patterns such as `*` match no key that begins with
/// `!system`, so replies do not reach other subscriptions and groups.
pub const INBOX_PREFIX: &str = crate::system::INBOXES;
/// The key of a *sealed* inbox continues with the hash of a second key, which no request names. To subscribe to it, a user must
/// subscribe to that second key too. So a responder cannot read the replies of other responders.
pub const SEALED_INBOX_PREFIX: &str = crate::system::SEALED_INBOXES;
/// The header of a request that names the inbox.
pub const REPLY_TO: &str = "broky-reply-to";
/// The header with the id of a request. The reply carries the same id.
pub const CORRELATION_ID: &str = "broky-correlation-id";
/// The header that marks a reply as an error. Its value is the reason, as text.
pub const ERROR: &str = "broky-error";

/// The headers of a W3C trace context. A reply repeats those of its request.
pub const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];
/// When a reply takes longer than this, the requester asks whether there is a responder.
pub const RESPONDERS_AFTER: std::time::Duration = std::time::Duration::from_millis(20);

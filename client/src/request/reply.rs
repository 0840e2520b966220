//! Replies to requests.

use broky_proto::request::{CORRELATION_ID, ERROR, INBOX_PREFIX, REPLY_TO, TRACE_HEADERS};
use bytes::Bytes;

use super::error::ReplyError;
use crate::client::Client;
use crate::message::Message;
use crate::subscription::MessageView;

impl MessageView<'_> {
    /// The key at which the requester waits for the reply. `None` when the message is not a request. `Client::reply`
    /// sends a reply.
    #[must_use]
    pub fn reply_to(&self) -> Option<Bytes> {
        // Accept only reply keys that begin with `!system/inbox/`. Otherwise a requester could use the responder's
        // permissions to push to any key.
        self.headers().remove(REPLY_TO).filter(|key| key.starts_with(INBOX_PREFIX.as_bytes()))
    }
}

/// Pushes the reply to a request, and waits until it is committed. `answer` is the payload, or an error text.
pub(crate) async fn reply(
    client: &Client,
    request: MessageView<'_>,
    answer: Result<Bytes, String>,
) -> Result<(), ReplyError> {
    let mut headers = request.headers();
    let key = request.reply_to().ok_or(ReplyError::NotARequest)?;
    let reply = match answer {
        Ok(payload) => Message::new(key, payload),
        Err(reason) => Message::new(key, "").header(ERROR, reason),
    };
    // The reply gets the request's time to live, which equals the requester's timeout. After that time, the requester
    // no longer waits.
    let reply =
        reply.header(CORRELATION_ID, headers.remove(CORRELATION_ID).unwrap_or_default()).ttl_ms(request.ttl_ms());
    let trace = TRACE_HEADERS.into_iter().filter_map(|name| headers.remove_entry(name));
    let reply = trace.fold(reply, |reply, (name, value)| reply.header(name, value));
    let producer = client.requests.producer(client).map_err(ReplyError::Push)?;
    producer.send(reply).await.map_err(ReplyError::Push)?;
    Ok(())
}

//! Replies to requests.

use broky_proto::request::{CORRELATION_ID, ERROR, INBOX_PREFIX, REPLY_TO, TRACE_HEADERS};
use bytes::Bytes;

use super::error::ReplyError;
use crate::client::Client;
use crate::message::MessageRef;
use crate::subscription::MessageView;

impl MessageView<'_> {
    /// The key at which the requester waits for the reply. `None` when the message is not a request. `Client::reply`
    /// sends a reply.
    #[must_use]
    pub fn reply_to(&self) -> Option<Bytes> {
        let [key] = self.find_headers([REPLY_TO]);
        key.filter(|key| is_inbox(key)).map(Bytes::copy_from_slice)
    }
}

/// Pushes the reply to a request, and waits until it is committed. `answer` is the payload, or an error text.
pub(crate) async fn reply(
    client: &Client,
    request: MessageView<'_>,
    answer: Result<Bytes, String>,
) -> Result<(), ReplyError> {
    let [parent_name, state_name] = TRACE_HEADERS;
    let [key, id, parent, state] = request.find_headers([REPLY_TO, CORRELATION_ID, parent_name, state_name]);
    let key = key.filter(|key| is_inbox(key)).ok_or(ReplyError::NotARequest)?;
    let reason = answer.as_ref().err().map(String::as_bytes);
    let headers: Vec<_> =
        [(ERROR, reason), (CORRELATION_ID, id.or(Some(b""))), (parent_name, parent), (state_name, state)]
            .into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), Bytes::copy_from_slice(value?))))
            .collect();
    let payload = answer.as_deref().unwrap_or_default();
    // The reply gets the request's time to live, which equals the requester's timeout. After that time, the requester
    // no longer waits.
    let reply = MessageRef { headers: &headers, ttl_ms: request.ttl_ms(), ..MessageRef::new(key, payload) };
    let producer = client.requests.producer(client).map_err(ReplyError::Push)?;
    producer.send(&reply).await.map_err(ReplyError::Push)?;
    Ok(())
}

/// A reply may go only to an inbox. Otherwise a requester could use the responder's permissions to push to any key.
fn is_inbox(key: &[u8]) -> bool {
    key.starts_with(INBOX_PREFIX.as_bytes())
}

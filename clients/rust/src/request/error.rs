//! The errors of requests and replies.

use std::time::Duration;

use thiserror::Error;

use crate::producer::PushError;
use crate::subscription::SubscribeError;

/// Why a request has no reply.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was pushed, and no reply arrived within this time. Either no program replies to this key, or the
    /// responder was too slow and may have processed the request. Retry if processing the request twice is safe.
    ///
    /// The time is zero when the request has certainly no responder: see [`RequestError::is_no_responder`].
    #[error("{}", no_reply(*.0))]
    NoReply(Duration),
    /// The responder could not process the request. The text is the responder's reason.
    #[error("the responder reports an error: {0}")]
    Failed(String),
    /// The push of the request failed, or its outcome is unknown. The inner error tells which, and whether to retry.
    #[error("request not pushed: {0}")]
    Push(#[source] PushError),
    /// The client's subscription to replies failed. If it failed before the push, the request was not sent. Retry once
    /// a node is up.
    #[error("no subscription to replies: {0}")]
    Inbox(#[source] SubscribeError),
}

/// Why a reply was not sent.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum ReplyError {
    /// The message has no key for a reply, because it was pushed as an ordinary message. Nothing was sent.
    #[error("the message is not a request")]
    NotARequest,
    /// The push of the reply failed, or its outcome is unknown. The inner error tells which, and whether to retry.
    #[error("reply not pushed: {0}")]
    Push(#[source] PushError),
}

impl RequestError {
    /// Whether the request has failed before its timeout, because no subscription and no group matches it.
    #[must_use]
    pub fn is_no_responder(&self) -> bool {
        *self == Self::NoReply(Duration::ZERO)
    }
}

fn no_reply(timeout: Duration) -> String {
    if timeout.is_zero() {
        "no reply, because no subscription or group matches the key".to_owned()
    } else {
        format!("no reply within {timeout:?}")
    }
}

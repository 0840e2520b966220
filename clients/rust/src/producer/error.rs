//! The error of a failed push.

use std::sync::{Arc, LazyLock};

use broky_proto::error::{CONDITION_FAILED_REASON, Cause};
use broky_proto::limits::BATCH_MESSAGES_MAX;
use broky_proto::v1::{ErrorCode, Outcome};
use thiserror::Error;

/// The reason of every failed condition. Its address stands for the cause, because a new field of [`PushError::Rejected`] would
/// break the patterns of programs.
static CONDITION_FAILED: LazyLock<Arc<str>> = LazyLock::new(|| CONDITION_FAILED_REASON.into());

/// Why a message was not committed, or why its outcome is unknown.
///
/// With [`PushError::Unknown`] the message may be stored. With every other variant it is certainly not stored, so
/// pushing it again cannot create a duplicate.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum PushError {
    /// The message or batch is too large. Nothing was sent. Do not retry.
    ///
    /// Either its encoded size `bytes` exceeds `bytes_max`, or the batch has more than 65,536 messages.
    #[error("{}", exceeded_limit(*bytes, *bytes_max))]
    MessageTooLarge {
        /// The encoded size of the message or batch, in bytes.
        bytes: usize,
        /// The limit: for a message `ProducerOptions::message_bytes_max`, for a batch 4 MiB.
        bytes_max: usize,
    },
    /// Unsettled messages fill `ProducerOptions::in_flight_bytes_max`. Nothing was sent. Retry after some tickets are
    /// settled, or use `push`, which waits.
    #[error("the in-flight window is full")]
    WouldBlock,
    /// The producer or its client is closed, and accepts no more messages. Nothing was sent. Use a new producer.
    #[error("the producer is closed")]
    Closed,
    /// The broker rejected the message and did not store it.
    ///
    /// If `retry` is true, the cause is temporary, and a later push can succeed. A `Producer` reports such a rejection
    /// only after it has retried until the delivery timeout. If `retry` is false, the same message would be rejected
    /// again.
    #[error("rejected ({}): {reason}", if self.is_condition_failed() { Cause::ConditionFailed.name() } else { code.name() })]
    Rejected {
        /// The broker's error code. Its meaning is the same in every version.
        code: ErrorCode,
        /// The broker's explanation, for people to read.
        reason: Arc<str>,
        /// Whether a later push of the same message can succeed.
        retry: bool,
    },
    /// No node took the message before the delivery timeout. It was never sent. Retry once a node is reachable.
    #[error("not sent within the delivery timeout: {reason}")]
    NotSent {
        /// Why the last attempt to send failed.
        reason: Arc<str>,
    },
    /// The producer sent the message and got no answer before the delivery timeout. The message may be stored now or
    /// later. Pushing it again may store it twice.
    #[error("outcome unknown: {reason}")]
    Unknown {
        /// Why the producer got no answer.
        reason: Arc<str>,
    },
}

impl PushError {
    /// Whether the message may have been stored despite the error.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }

    /// Whether the message was rejected because it matches a group whose backlog is full. The error's text names the
    /// group. A retry succeeds once the group's members have settled messages.
    #[must_use]
    pub fn is_backlog_full(&self) -> bool {
        matches!(self, Self::Rejected { code: ErrorCode::BacklogFull, retry: true, .. })
    }

    /// Whether `Message::if_absent` or `Message::if_offset` did not hold. Read the value again before you retry.
    #[must_use]
    pub fn is_condition_failed(&self) -> bool {
        matches!(self, Self::Rejected { reason, .. } if Arc::ptr_eq(reason, &CONDITION_FAILED))
    }

    /// Whether pushing the message again can succeed. After [`PushError::Unknown`] a second push may store a duplicate.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::MessageTooLarge { .. } | Self::Closed => false,
            Self::WouldBlock | Self::NotSent { .. } | Self::Unknown { .. } => true,
            Self::Rejected { retry, .. } => *retry,
        }
    }
}

/// Whether the node names a failed condition as the cause of an outcome.
pub(super) fn has_failed_condition(outcome: &Outcome) -> bool {
    outcome.cause == Cause::ConditionFailed.name()
}

/// The error of a message that a node has rejected.
pub(super) fn rejection(outcome: &Outcome) -> PushError {
    let reason = if has_failed_condition(outcome) { CONDITION_FAILED.clone() } else { outcome.reason.as_str().into() };
    PushError::Rejected { code: outcome.code(), reason, retry: outcome.retry }
}

/// The text of [`PushError::MessageTooLarge`].
fn exceeded_limit(bytes: usize, bytes_max: usize) -> String {
    if bytes > bytes_max {
        format!("{bytes} encoded bytes; the limit is {bytes_max}")
    } else {
        format!("the batch has more than {BATCH_MESSAGES_MAX} messages")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cause_makes_a_failed_condition() {
        let error = |cause: &str, reason: &str| {
            let code = ErrorCode::SequenceTooLow.into();
            rejection(&Outcome { code, cause: cause.to_owned(), reason: reason.to_owned(), ..Outcome::default() })
        };
        let failed = error("CONDITION_FAILED", "too many reasons to list");
        assert!(failed.clone().is_condition_failed());
        assert_eq!(failed.to_string(), format!("rejected (CONDITION_FAILED): {CONDITION_FAILED_REASON}"));
        assert!(!error("", CONDITION_FAILED_REASON).is_condition_failed());
    }
}

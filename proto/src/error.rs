//! The stable error codes, with their gRPC status and whether to retry. docs/reference/errors.md describes each code.

use crate::v1::ErrorCode;

/// A failed call carries the name of its [`ErrorCode`] under this metadata key, in addition to the gRPC status.
pub const CODE_METADATA: &str = "broky-code";

/// The cause of a message whose `if_offset` or `if_absent` does not hold.
pub const CONDITION_FAILED: &str = "CONDITION_FAILED";
/// The reason of such a message. Nodes and clients recognise the cause by this text, so it must not change.
pub const CONDITION_FAILED_REASON: &str = "the value of the key is not the one that the condition names";

/// The cause of a call whose signed token has expired. The call can succeed with a fresh token.
pub const TOKEN_EXPIRED: &str = "TOKEN_EXPIRED";
/// The reason of such a call. It must not change either.
pub const TOKEN_EXPIRED_REASON: &str = "the token has expired";

/// The cause of a push whose retry key belongs to a stored message with other content.
pub const RETRY_KEY_REUSED: &str = "RETRY_KEY_REUSED";
/// The reason of such a push.
pub const RETRY_KEY_REUSED_REASON: &str = "another message has used this retry_key; this one is not stored";

/// The cause of a call at a node that reaches no majority of its cluster. The call can succeed at another node.
pub const CUT_OFF: &str = "CUT_OFF";
/// The reason of such a call. It must not change either.
pub const CUT_OFF_REASON: &str = "this node reaches no majority of the cluster: retry at another node";

/// The end of the reason when a call needs a group that does not exist. It must not change either.
pub const NO_SUCH_GROUP: &str = "no group has this name";

/// The gRPC status codes that broky uses, by number.
///
/// Source: <https://grpc.io/docs/guides/status-codes/>.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u16)]
#[expect(missing_docs, reason = "named as in the gRPC specification")]
pub enum Status {
    Ok = 0,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl ErrorCode {
    /// The gRPC status of a call that fails with this code.
    #[must_use]
    pub fn status(self) -> Status {
        match self {
            Self::Unspecified => Status::Internal,
            Self::Malformed
            | Self::MessageTooLarge
            | Self::BatchTooLarge
            | Self::BadPattern
            | Self::LimitExceeded
            | Self::ProtocolViolation => Status::InvalidArgument,
            Self::OutOfSequence
            | Self::SequenceTooLow
            | Self::SequenceForgotten
            | Self::ForeignCluster
            | Self::GroupMismatch => Status::FailedPrecondition,
            Self::NotEnoughReplicas | Self::NotLeader | Self::ShuttingDown | Self::NotReady => Status::Unavailable,
            Self::Overloaded | Self::SlowSubscriber | Self::MemoryPressure | Self::RetainedFull | Self::BacklogFull => {
                Status::ResourceExhausted
            }
            Self::PositionAhead => Status::OutOfRange,
            Self::Unimplemented => Status::Unimplemented,
            Self::TimedOut => Status::DeadlineExceeded,
            Self::Unauthenticated => Status::Unauthenticated,
            Self::Denied => Status::PermissionDenied,
        }
    }

    /// Whether a retry can succeed, later or at another node.
    #[must_use]
    pub fn is_retryable(self) -> bool {
        match self {
            Self::OutOfSequence
            | Self::NotEnoughReplicas
            | Self::NotLeader
            | Self::Overloaded
            | Self::ShuttingDown
            | Self::SlowSubscriber
            | Self::MemoryPressure
            | Self::TimedOut
            | Self::BacklogFull
            | Self::NotReady => true,
            Self::Unspecified
            | Self::Malformed
            | Self::MessageTooLarge
            | Self::BatchTooLarge
            | Self::BadPattern
            | Self::LimitExceeded
            | Self::ForeignCluster
            | Self::SequenceTooLow
            | Self::SequenceForgotten
            | Self::PositionAhead
            | Self::Unimplemented
            | Self::RetainedFull
            | Self::GroupMismatch
            | Self::Unauthenticated
            | Self::Denied
            | Self::ProtocolViolation => false,
        }
    }

    /// The code's name without its prefix, for example `NOT_LEADER`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.as_str_name().trim_start_matches("ERROR_CODE_")
    }

    /// The most exact stable name of a failure with this code and this reason, such as `CONDITION_FAILED`. Mostly it is the
    /// name of the code. Later versions may add names.
    #[must_use]
    pub fn cause(self, reason: &str) -> &'static str {
        match reason {
            CONDITION_FAILED_REASON => CONDITION_FAILED,
            TOKEN_EXPIRED_REASON => TOKEN_EXPIRED,
            RETRY_KEY_REUSED_REASON => RETRY_KEY_REUSED,
            CUT_OFF_REASON => CUT_OFF,
            _ => self.name(),
        }
    }

    /// The code with this [`ErrorCode::name`]. `Unspecified` when there is none.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self::from_str_name(&format!("ERROR_CODE_{name}")).unwrap_or_default()
    }
}

/// Why a request was rejected: a stable code, and a text for people.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {reason}", code.cause(reason))]
pub struct Refusal {
    /// The stable code.
    pub code: ErrorCode,
    /// The reason as text for people, with the values that led to the rejection.
    pub reason: String,
}

impl Refusal {
    /// Creates a refusal.
    pub fn new(code: ErrorCode, reason: impl Into<String>) -> Self {
        Self { code, reason: reason.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for number in 0..=25 {
            let code = ErrorCode::try_from(number).unwrap();
            assert_eq!(ErrorCode::from_name(code.name()), code);
        }
        assert_eq!(ErrorCode::from_name("no such"), ErrorCode::Unspecified);
    }
}

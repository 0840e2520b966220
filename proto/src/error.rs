//! The stable error codes, with their gRPC status and whether to retry. docs/reference/errors.md describes each code.
//!
//! A code tells a client what to do, and a [`Cause`] names the exact case. Both travel as fields. A reason is for people.

use std::fmt;

use crate::v1::{ErrorCode, Outcome};

/// A failed call carries the name of its [`ErrorCode`] under this metadata key, in addition to the gRPC status.
pub const CODE_METADATA: &str = "broky-code";
/// A failed call that has a [`Cause`] carries its name under this metadata key.
pub const CAUSE_METADATA: &str = "broky-cause";

// Nodes and clients of 0.7.0 recognise a cause by its reason, so these texts must not change.
/// The reason of [`Cause::ConditionFailed`].
pub const CONDITION_FAILED_REASON: &str = "the value of the key is not the one that the condition names";
/// The reason of [`Cause::TokenExpired`].
pub const TOKEN_EXPIRED_REASON: &str = "the token has expired";
/// The reason of [`Cause::RetryKeyReused`].
pub const RETRY_KEY_REUSED_REASON: &str = "another message has used this retry_key; this one is not stored";
/// The reason of [`Cause::CutOff`].
pub const CUT_OFF_REASON: &str = "this node reaches no majority of the cluster: retry at another node";
/// The end of the reason of [`Cause::NoSuchGroup`].
pub const NO_SUCH_GROUP: &str = "no group has this name";

/// A stable name for a failure that is more exact than its code. Later versions may add causes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// A gRPC message has a compression flag that its call does not allow.
    BadCompressionFlag,
    /// A message's `if_offset` or `if_absent` does not hold, and no attempt has stored the message.
    ConditionFailed,
    /// The node or the user has no room for more connections or calls. Closing one helps.
    ConnectionLimit,
    /// The node reaches no majority of its cluster. The call can succeed at another node.
    CutOff,
    /// The header `Host` of a request to the admin port has no name of the node.
    ForeignHost,
    /// The call needs a group that does not exist.
    NoSuchGroup,
    /// The retry key of a push belongs to a stored message with other content.
    RetryKeyReused,
    /// A signed token has expired. The call can succeed with a fresh token.
    TokenExpired,
}

impl Cause {
    const ALL: [Self; 8] = [
        Self::BadCompressionFlag,
        Self::ConditionFailed,
        Self::ConnectionLimit,
        Self::CutOff,
        Self::ForeignHost,
        Self::NoSuchGroup,
        Self::RetryKeyReused,
        Self::TokenExpired,
    ];

    /// The name in all protocols, for example `CUT_OFF`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::BadCompressionFlag => "BAD_COMPRESSION_FLAG",
            Self::ConditionFailed => "CONDITION_FAILED",
            Self::ConnectionLimit => "CONNECTION_LIMIT",
            Self::CutOff => "CUT_OFF",
            Self::ForeignHost => "FOREIGN_HOST",
            Self::NoSuchGroup => "NO_SUCH_GROUP",
            Self::RetryKeyReused => "RETRY_KEY_REUSED",
            Self::TokenExpired => "TOKEN_EXPIRED",
        }
    }

    /// The cause with this [`Cause::name`]. `None` for an empty name, and for a name of a later version.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|cause| cause.name() == name)
    }
}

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

    /// The code with this [`ErrorCode::name`]. `Unspecified` when there is none.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self::from_str_name(&format!("ERROR_CODE_{name}")).unwrap_or_default()
    }
}

/// Why a request was rejected: a stable code, perhaps a cause, and a text for people.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Refusal {
    /// The stable code.
    pub code: ErrorCode,
    /// The exact case, where a program must tell it from others with the same code.
    pub cause: Option<Cause>,
    /// The reason as text for people, with the values that led to the rejection.
    pub reason: String,
}

impl Refusal {
    /// Creates a refusal without a cause.
    pub fn new(code: ErrorCode, reason: impl Into<String>) -> Self {
        Self { code, cause: None, reason: reason.into() }
    }

    /// Adds the cause.
    #[must_use]
    pub fn with_cause(self, cause: Cause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// The refusal of a message that is not committed.
    #[must_use]
    pub fn of_outcome(outcome: &Outcome) -> Self {
        Self { code: outcome.code(), cause: Cause::from_name(&outcome.cause), reason: outcome.reason.clone() }
    }
}

/// The text of a gRPC status. docs/grpc.md tells programs with which name it begins.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.cause {
            Some(cause @ (Cause::ConditionFailed | Cause::CutOff | Cause::RetryKeyReused | Cause::TokenExpired)) => {
                cause.name()
            }
            Some(Cause::BadCompressionFlag | Cause::ConnectionLimit | Cause::ForeignHost | Cause::NoSuchGroup)
            | None => self.code.name(),
        };
        write!(f, "{name}: {}", self.reason)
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
        for cause in Cause::ALL {
            assert_eq!(Cause::from_name(cause.name()), Some(cause));
        }
        assert_eq!(Cause::from_name(""), None);
    }

    #[test]
    fn text_begins_with_the_documented_name() {
        let text = |code, cause| Refusal::new(code, "why").with_cause(cause).to_string();
        assert_eq!(text(ErrorCode::Unauthenticated, Cause::TokenExpired), "TOKEN_EXPIRED: why");
        assert_eq!(text(ErrorCode::GroupMismatch, Cause::NoSuchGroup), "GROUP_MISMATCH: why");
    }
}

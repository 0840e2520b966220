//! The error of a client that cannot join a group, or has lost its membership.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::ErrorCode;
use thiserror::Error;

use crate::stream::OpenError;
use crate::transport::{CallError, ConnectError};

/// Why a client could not join a group, or is no longer a member.
///
/// The client itself retries after temporary errors. After an error from `GroupMember::next`, the membership has ended.
/// The group delivers the unsettled messages to other members.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The client could not connect to any node in time. Retry once a node is up.
    #[error(transparent)]
    Connect(ConnectError),
    /// No node confirmed the membership in time. Retry if [`CallError::is_retryable`] says so.
    #[error("membership not confirmed: {0}")]
    Open(CallError),
    /// The group has other options than this client states, or it is exclusive and already has a member. Or the client
    /// states no patterns, and the group does not exist. The text names the cause. If the options differ, omit them or
    /// update the group. If the group is exclusive, retry after its member has left.
    #[error("{0}")]
    Mismatch(String),
    /// A pattern does not parse. Correct the pattern.
    #[error("bad pattern: {0}")]
    BadPattern(String),
    /// The node rejected the member permanently, for example because of an invalid option. The same request fails
    /// again.
    #[error("refused ({}): {reason}", code.name())]
    Refused {
        /// The broker's error code. Its meaning is the same in every version.
        code: ErrorCode,
        /// The node's explanation, for people to read.
        reason: String,
    },
    /// The cluster has a new cluster id, for example because all nodes have restarted. The messages and the progress of
    /// the groups are lost. To work in the new cluster, join again.
    #[error("the cluster was founded anew: its messages and the progress of the group are lost")]
    ClusterLost,
    /// A message arrived damaged. The application does not get this message.
    #[error("message {offset} of vbucket {vbucket} is damaged: its checksum is wrong")]
    Corrupted {
        /// The vbucket (partition) of the damaged message.
        vbucket: VBucketId,
        /// The offset of the damaged message.
        offset: Offset,
    },
    /// A response of the node broke the protocol. The application gets no message of this response.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
    /// The cluster has lost all replicas of the group's stored progress, and the group has started anew. Its
    /// backlog may be lost, and it may redeliver settled messages. To continue, join again.
    #[error("the position of the group is lost: messages may be skipped or repeated")]
    PositionLost,
}

impl GroupError {
    /// Whether joining again with the same options can succeed, after a while or at another node.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Connect(ConnectError::Unreachable { .. }) | Self::ClusterLost | Self::PositionLost => true,
            Self::Open(error) => error.is_retryable(),
            Self::Connect(_)
            | Self::Mismatch(_)
            | Self::BadPattern(_)
            | Self::Refused { .. }
            | Self::Corrupted { .. }
            | Self::InvalidResponse(_) => false,
        }
    }

    /// Converts the error of a failed call that the client does not retry.
    pub(super) fn refused(error: CallError) -> Self {
        match error {
            CallError::Refused { code: ErrorCode::GroupMismatch, message, .. } => Self::Mismatch(message),
            CallError::Refused { code: ErrorCode::BadPattern, message, .. } => Self::BadPattern(message),
            CallError::Refused { code, message: reason, .. } => Self::Refused { code, reason },
            CallError::Connection(_) | CallError::Invalid(_) | CallError::TimedOut(_) => Self::Open(error),
        }
    }
}

impl From<OpenError> for GroupError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Connect(error) => Self::Connect(error),
            OpenError::Unconfirmed(error) => Self::Open(error),
            OpenError::Refused(error) => Self::refused(error),
        }
    }
}

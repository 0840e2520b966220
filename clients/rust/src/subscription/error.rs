//! The errors of subscriptions.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::ErrorCode;
use thiserror::Error;

use crate::stream::OpenError;
use crate::transport::{CallError, ConnectError};

/// Why a subscription could not be opened, or ended.
///
/// After an error, the subscription has ended and returns nothing more. To continue, use its resume token with
/// `Client::subscribe` or `Subscription::restart`. The application then misses no message, unless the error itself
/// reports a loss.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SubscribeError {
    /// The options break a limit of the protocol. Nothing was sent. Correct the options.
    #[error("invalid subscription: {0}")]
    Options(String),
    /// The client could not connect to any node in time. Retry once a node is up.
    #[error(transparent)]
    Connect(ConnectError),
    /// No node confirmed the subscription in time. Retry later.
    #[error("subscription not confirmed: {0}")]
    Open(CallError),
    /// A pattern does not parse. Correct the pattern.
    #[error("bad pattern: {0}")]
    BadPattern(String),
    /// The resume position belongs to another cluster. Either the resume token comes from another cluster, or a new
    /// cluster has replaced the old one. After a replacement, the old cluster's messages are lost. The subscription
    /// ends with this error, so that the loss does not go unnoticed.
    ///
    /// To continue, call `Subscription::restart` with a new `Start`, or subscribe with `Start::Earliest`. To continue
    /// automatically after a replacement, call `Subscription::follow_new_clusters` in advance.
    #[error("the position belongs to another cluster: {0}")]
    ForeignCluster(String),
    /// The resume position is ahead of the committed messages that the node has. The node may simply be lagging behind
    /// the cluster, so a later retry can succeed. If the error persists, call `Subscription::restart` with a new
    /// `Start`, or subscribe with `Start::Earliest`.
    #[error("the position lies ahead of the cluster: {0}")]
    PositionAhead(String),
    /// The subscription was too slow, and its options ask for `OnSlow::Disconnect`. Subscribe again with the resume
    /// token. Messages that were evicted in the meantime are reported as a gap.
    #[error("disconnected for being too slow: {0}")]
    SlowSubscriber(String),
    /// The node rejected the subscription permanently. The same request fails again.
    #[error("refused ({}): {reason}", code.name())]
    Refused {
        /// The broker's error code. Its meaning is the same in every version.
        code: ErrorCode,
        /// The node's explanation, for people to read.
        reason: String,
    },
    /// A message arrived damaged. The application gets neither this message nor any later message.
    #[error("message {offset} of vbucket {vbucket} is damaged: checksum {actual:#010x}, not {expected:#010x}")]
    Corrupted {
        /// The vbucket (partition) of the damaged message.
        vbucket: VBucketId,
        /// The offset of the damaged message.
        offset: Offset,
        /// The checksum that the broker assigned.
        expected: u32,
        /// The checksum of the received bytes.
        actual: u32,
    },
    /// A delivery broke the protocol. The application gets no message of this delivery.
    #[error("invalid delivery: {0}")]
    InvalidDelivery(String),
}

impl SubscribeError {
    /// Converts a gRPC call's error into the error that ends the subscription.
    pub(super) fn refused(error: CallError) -> Self {
        match error {
            CallError::Refused { code: ErrorCode::BadPattern, message, .. } => Self::BadPattern(message),
            CallError::Refused { code: ErrorCode::ForeignCluster, message, .. } => Self::ForeignCluster(message),
            CallError::Refused { code: ErrorCode::PositionAhead, message, .. } => Self::PositionAhead(message),
            CallError::Refused { code: ErrorCode::SlowSubscriber, message, .. } => Self::SlowSubscriber(message),
            CallError::Refused { code, message: reason, .. } => Self::Refused { code, reason },
            CallError::Connection(_) | CallError::Invalid(_) | CallError::TimedOut(_) => Self::Open(error),
        }
    }
}

impl From<OpenError> for SubscribeError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Connect(error) => Self::Connect(error),
            OpenError::Unconfirmed(error) => Self::Open(error),
            OpenError::Refused(error) => Self::refused(error),
        }
    }
}

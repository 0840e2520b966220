//! Creates a consumer group, updates its options, or moves its position, without joining the group.
//!
//! A change is one call to the group's coordinator. The client waits for its answer while the node is working. When the
//! call breaks, the client repeats it until the connect timeout. That is safe, because two equal changes in a row have the
//! effect of the second one alone. At worst, a repeated seek makes the members process some messages once more.

use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_proto::frame::encode;
use broky_proto::v1::{self, ConsumeRequest, ErrorCode, GroupAction, JobsAction, consume_request::Request};
use bytes::Bytes;

use thiserror::Error;

use super::definition::GroupDefinition;
use super::driver::coordinator;
use super::options::{GroupMode, GroupStart, WhenFull, option_setters};
use crate::client::Shared;
use crate::stream::{Asked, OpenError, ask_encoded};

use crate::topology::Topology;
use crate::transport::{CallError, ConnectError, Method};

/// Where a group continues after `Client::seek_group`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GroupSeek {
    /// The group continues with the oldest messages in its backlog and in the nodes' memory, including settled ones.
    Earliest,
    /// The group drops its waiting messages, and continues with new ones. Each seek keeps scheduled jobs and dead letters.
    Live,
    /// The group continues with the messages that were stored at this time or later.
    Since(SystemTime),
    /// The same as [`GroupSeek::Since`], with the time that is this long ago on the client's clock.
    Ago(Duration),
}

/// The result of creating, updating or seeking a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupChanged {
    /// The group's patterns and options after the change.
    pub definition: GroupDefinition,
    /// A remark for people, such as that a seek reaches beyond the oldest message. Usually empty.
    pub note: String,
    /// The number of waiting jobs that a seek has dropped.
    pub dropped: u64,
}

/// Why a group was not created or changed. After every error but `Unconfirmed` and `InvalidResponse`, the last attempt
/// has changed nothing.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[non_exhaustive]
pub enum GroupChangeError {
    /// The client could not connect to any node in time. Retry once a node is up.
    #[error(transparent)]
    Connect(ConnectError),
    /// No node confirmed the change in time. The group may have changed. A retry is safe.
    #[error("change not confirmed: {0}")]
    Unconfirmed(CallError),
    /// The group does not exist, exists with other options, or has members that prevent the change. The text says which.
    #[error("{0}")]
    Mismatch(String),
    /// A pattern does not parse. Correct the pattern.
    #[error("bad pattern: {0}")]
    BadPattern(String),
    /// The time of a seek is in the future. Choose an earlier time.
    #[error("{0}")]
    FutureTime(String),
    /// The change exceeds a limit of the nodes, such as the largest `backlog_max`. The text names the limit.
    #[error("{0}")]
    LimitExceeded(String),
    /// The change needs a newer release than a node has. Retry after all nodes are upgraded.
    #[error("not all nodes support this change of a group; upgrade them ({0})")]
    Unsupported(String),
    /// The node rejected the change for another reason, such as an invalid option or a missing permission.
    #[error("refused ({}): {reason}", code.name())]
    Refused {
        /// The broker's error code. Its meaning is the same in every version.
        code: ErrorCode,
        /// The node's explanation, for people to read.
        reason: String,
    },
    /// The node's response broke the protocol. The group may have changed.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
}

impl GroupChangeError {
    /// Whether the same change can succeed after a while.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Connect(ConnectError::Unreachable { .. }) | Self::Unconfirmed(_))
    }
}

impl From<OpenError> for GroupChangeError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Connect(error) => Self::Connect(error),
            OpenError::Unconfirmed(error) => Self::Unconfirmed(error),
            OpenError::Refused(CallError::Refused { code, message, .. }) => match code {
                ErrorCode::GroupMismatch => Self::Mismatch(message),
                ErrorCode::BadPattern => Self::BadPattern(message),
                ErrorCode::PositionAhead => Self::FutureTime(message),
                ErrorCode::LimitExceeded => Self::LimitExceeded(message),
                ErrorCode::Unimplemented => Self::Unsupported(message),
                code => Self::Refused { code, reason: message },
            },
            OpenError::Refused(error) => Self::InvalidResponse(error.to_string()),
        }
    }
}

/// The options for a new or changed consumer group. `Client::create_group` and `Client::update_group` create this
/// builder. Await it to apply the change.
#[must_use = "the group changes when this value is awaited"]
pub struct GroupChangeBuilder {
    shared: Arc<Shared>,
    change: v1::GroupChange,
}

impl GroupChangeBuilder {
    pub(crate) fn new(shared: Arc<Shared>, group: String, action: GroupAction) -> Self {
        Self { shared, change: v1::GroupChange { group, action: action.into(), ..v1::GroupChange::default() } }
    }

    pub(crate) fn seek(shared: Arc<Shared>, group: String, to: GroupSeek) -> Self {
        let (action, time) = match to {
            GroupSeek::Earliest => (GroupAction::SeekEarliest, UNIX_EPOCH),
            GroupSeek::Live => (GroupAction::SeekLive, UNIX_EPOCH),
            GroupSeek::Since(time) => (GroupAction::SeekTime, time),
            GroupSeek::Ago(age) => (GroupAction::SeekTime, SystemTime::now().checked_sub(age).unwrap_or(UNIX_EPOCH)),
        };
        let mut builder = Self::new(shared, group, action);
        // No message is older than 1970, so earlier times need not differ.
        let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        builder.change.time = i64::try_from(nanos).unwrap_or(i64::MAX);
        builder
    }

    /// Replaces the patterns of the group. The messages in its backlog stay there.
    pub fn patterns(mut self, patterns: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        self.change.patterns = patterns.into_iter().map(Into::into).collect();
        self
    }

    option_setters!(change);

    async fn apply(self) -> Result<GroupChanged, GroupChangeError> {
        let Self { shared, change } = self;
        let response = ask_coordinator(&shared, change.group.clone(), Request::Change(change)).await?;
        let missing = || GroupChangeError::InvalidResponse("no definition of the group".to_owned());
        Ok(GroupChanged {
            definition: response.definition.ok_or_else(missing)?.into(),
            note: response.note,
            dropped: response.dropped,
        })
    }

    pub(crate) fn queue(mut self) -> Self {
        self.change.is_queue = true;
        self
    }

    pub(crate) async fn delete(self) -> Result<Option<u64>, GroupChangeError> {
        let group = self.change.group.clone();
        match ask_coordinator(&self.shared, group.clone(), Request::Change(self.change)).await {
            Ok(response) => Ok(Some(response.dropped)),
            Err(GroupChangeError::Mismatch(reason)) => match exists(&self.shared, group).await? {
                true => Err(GroupChangeError::Mismatch(reason)),
                false => Ok(None),
            },
            Err(error) => Err(error),
        }
    }
}

impl IntoFuture for GroupChangeBuilder {
    type Output = Result<GroupChanged, GroupChangeError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.apply())
    }
}

/// Whether a group exists. A count of its jobs states nothing about it, so only a missing group is a mismatch.
async fn exists(shared: &Arc<Shared>, group: String) -> Result<bool, GroupChangeError> {
    let action = JobsAction::Count.into();
    let count = v1::JobsRequest { group: group.clone(), action, stale: true, ..v1::JobsRequest::default() };
    match ask_coordinator(shared, group, Request::Jobs(count)).await {
        Ok(_) | Err(GroupChangeError::Refused { .. }) => Ok(true),
        Err(GroupChangeError::Mismatch(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Sends the only request of a call to the coordinator of a group.
pub(super) async fn ask_coordinator(
    shared: &Arc<Shared>,
    group: String,
    request: Request,
) -> Result<v1::ConsumeResponse, GroupChangeError> {
    if shared.is_closed() {
        return Err(GroupChangeError::Connect(ConnectError::Closed));
    }
    let asked = match &request {
        Request::Jobs(jobs) if jobs.action() == JobsAction::Take => Asked::Take,
        Request::Change(_) => Asked::Change,
        _ => Asked::Plain,
    };
    let request = encode(&ConsumeRequest { request: Some(request) });
    let mut map = shared.feed.subscribe();
    loop {
        let seen = map.clone();
        let name = group.clone();
        let wanted = move || coordinator(seen.borrow().as_ref()?, &name);
        let first = wanted();
        // A paused coordinator does not end the call.
        let has_moved = |map: &Option<Arc<Topology>>| {
            first.is_some()
                && map.as_ref().and_then(|map| coordinator(map, &group)).is_some_and(|now| Some(now) != first)
        };
        tokio::select! {
            biased;
            response = ask_encoded(shared, Method::Consume, request.clone(), asked, wanted) => return Ok(response?),
            true = async { map.wait_for(has_moved).await.is_ok() } => {}
        }
    }
}

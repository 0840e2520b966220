//! [`Failure`]: an error on its way to Python, and the exception class for each error of the Rust client.

use std::time::Duration;

use broky_client::{
    ConnectError, EnqueueError, ErrorCode, GroupChangeError, GroupError, LockError, Loss, PushError, ReplyError,
    RequestError, SubscribeError, TopologyError,
};
use pyo3::prelude::*;

use crate::convert::ToPython as _;

/// An exception of `broky._errors`, without a Python object. So the background thread can create it.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    class: &'static str,
    text: String,
    code: ErrorCode,
    is_retryable: bool,
    gap: Option<Loss>,
}

impl Failure {
    fn new(class: &'static str, text: impl ToString, code: ErrorCode, is_retryable: bool) -> Self {
        Self { class, text: text.to_string(), code, is_retryable, gap: None }
    }

    fn plain(class: &'static str, text: impl ToString) -> Self {
        Self::new(class, text, ErrorCode::Unspecified, false)
    }

    pub(crate) fn config(text: impl ToString) -> Self {
        Self::plain("ConfigError", text)
    }

    pub(crate) fn closed(name: &str) -> Self {
        Self::plain("ClosedError", format!("the {name} is closed"))
    }

    pub(crate) fn forked() -> Self {
        Self::plain("ForkError", "this object is from before a fork; create it again in the child process")
    }

    pub(crate) fn panic(text: &str) -> Self {
        Self::plain("InternalError", format!("a bug in broky caused a panic: {text}; connect again"))
    }

    pub(crate) fn timed_out(timeout: Duration) -> Self {
        Self::new("ReceiveTimeoutError", format!("nothing arrived within {timeout:?}"), ErrorCode::Unspecified, true)
    }

    pub(crate) fn exception(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let exception = py.import("broky._errors")?.getattr(self.class)?.call1((self.text,))?;
        exception.setattr("code", (self.code != ErrorCode::Unspecified).then(|| self.code.name()))?;
        exception.setattr("retryable", self.is_retryable)?;
        if let Some(gap) = self.gap {
            exception.setattr("gap", gap.to_python(py)?)?;
        }
        Ok(exception)
    }
}

/// Only Python threads convert a failure, and they hold the GIL.
impl From<Failure> for PyErr {
    fn from(failure: Failure) -> Self {
        Python::attach(|py| failure.exception(py).map_or_else(|error| error, Self::from_value))
    }
}

impl From<Loss> for Failure {
    fn from(loss: Loss) -> Self {
        let failure = Self::plain("GapError", &loss);
        Self { gap: Some(loss), is_retryable: true, ..failure }
    }
}

impl From<ConnectError> for Failure {
    fn from(error: ConnectError) -> Self {
        let class = match error {
            ConnectError::NoAddress | ConnectError::BadAddress(_) => "ConfigError",
            ConnectError::Unreachable { .. } => "ConnectError",
            ConnectError::Closed => "ClosedError",
        };
        Self::new(class, &error, ErrorCode::Unspecified, error.is_retryable())
    }
}

impl From<PushError> for Failure {
    fn from(error: PushError) -> Self {
        let (class, code) = match &error {
            PushError::Closed => return Self::closed("producer or its client"),
            PushError::MessageTooLarge { .. } => ("PushRejectedError", ErrorCode::MessageTooLarge),
            PushError::Rejected { code, .. } if error.is_condition_failed() => ("ConditionFailedError", *code),
            PushError::Rejected { code, .. } => ("PushRejectedError", *code),
            PushError::WouldBlock | PushError::NotSent { .. } => ("PushRejectedError", ErrorCode::Unspecified),
            PushError::Unknown { .. } => ("PushUnknownError", ErrorCode::Unspecified),
        };
        Self::new(class, &error, code, error.is_retryable())
    }
}

impl From<SubscribeError> for Failure {
    fn from(error: SubscribeError) -> Self {
        let (code, is_retryable) = match &error {
            SubscribeError::Connect(error) => return error.clone().into(),
            SubscribeError::Options(_) => return Self::config(error),
            SubscribeError::Open(call) => (call.code(), call.is_retryable()),
            SubscribeError::BadPattern(_) => (ErrorCode::BadPattern, false),
            SubscribeError::ForeignCluster(_) => (ErrorCode::ForeignCluster, false),
            SubscribeError::PositionAhead(_) => (ErrorCode::PositionAhead, true),
            SubscribeError::SlowSubscriber(_) => (ErrorCode::SlowSubscriber, true),
            SubscribeError::Refused { code, .. } => (*code, false),
            SubscribeError::Corrupted { .. } | SubscribeError::InvalidDelivery(_) => (ErrorCode::Unspecified, false),
        };
        Self::new("SubscribeError", error, code, is_retryable)
    }
}

impl From<GroupError> for Failure {
    fn from(error: GroupError) -> Self {
        let code = match &error {
            GroupError::Connect(error) => return error.clone().into(),
            GroupError::Open(call) => call.code(),
            GroupError::Mismatch(_) => ErrorCode::GroupMismatch,
            GroupError::BadPattern(_) => ErrorCode::BadPattern,
            GroupError::Refused { code, .. } => *code,
            GroupError::ClusterLost => ErrorCode::ForeignCluster,
            _ => ErrorCode::Unspecified,
        };
        Self::new("GroupError", &error, code, error.is_retryable())
    }
}

impl From<GroupChangeError> for Failure {
    fn from(error: GroupChangeError) -> Self {
        let code = match &error {
            GroupChangeError::Connect(error) => return error.clone().into(),
            GroupChangeError::Unconfirmed(call) => call.code(),
            GroupChangeError::Mismatch(_) => ErrorCode::GroupMismatch,
            GroupChangeError::BadPattern(_) => ErrorCode::BadPattern,
            GroupChangeError::FutureTime(_) => ErrorCode::PositionAhead,
            GroupChangeError::LimitExceeded(_) => ErrorCode::LimitExceeded,
            GroupChangeError::Unsupported(_) => ErrorCode::Unimplemented,
            GroupChangeError::Refused { code, .. } => *code,
            _ => ErrorCode::Unspecified,
        };
        Self::new("GroupError", &error, code, error.is_retryable())
    }
}

impl From<EnqueueError> for Failure {
    fn from(error: EnqueueError) -> Self {
        let (class, code, is_retryable) = match &error {
            EnqueueError::NoQueue(_) => ("NoQueueError", ErrorCode::GroupMismatch, false),
            EnqueueError::Full(_) => ("QueueFullError", ErrorCode::BacklogFull, true),
            EnqueueError::Rejected { code, .. } => ("EnqueueRejectedError", *code, false),
            EnqueueError::Unconfirmed(GroupChangeError::Connect(ConnectError::Closed)) => {
                return Self::closed("client");
            }
            EnqueueError::Unconfirmed(cause) => {
                return Self { class: "EnqueueUnknownError", ..Self::from(cause.clone()) };
            }
            _ => ("EnqueueUnknownError", ErrorCode::Unspecified, false),
        };
        Self::new(class, error, code, is_retryable)
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Push(error) => error.into(),
            RequestError::Inbox(error) => error.into(),
            _ if error.is_no_responder() => Self::new("NoResponderError", error, ErrorCode::Unspecified, true),
            RequestError::NoReply(_) => Self::new("NoReplyError", error, ErrorCode::Unspecified, true),
            RequestError::Failed(reason) => Self::plain("ResponderError", reason),
            _ => Self::plain("RequestError", error),
        }
    }
}

impl From<ReplyError> for Failure {
    fn from(error: ReplyError) -> Self {
        match error {
            ReplyError::Push(error) => error.into(),
            _ => Self::plain("RequestError", error),
        }
    }
}

impl From<TopologyError> for Failure {
    fn from(error: TopologyError) -> Self {
        match error {
            TopologyError::Connect(error) => error.into(),
            TopologyError::Call(call) => Self::new("ConnectError", &call, call.code(), call.is_retryable()),
        }
    }
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Self {
        match error {
            LockError::Push(error) => error.into(),
            _ => Self::new("LockInUseError", error, ErrorCode::Unspecified, true),
        }
    }
}

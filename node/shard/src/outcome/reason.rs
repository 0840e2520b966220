//! The text of a rejection.

use std::ops::Deref;
use std::sync::Arc;

use broky_proto::error::{CONDITION_FAILED_REASON, Cause};

/// Why a message is not committed, as text for people. A clone allocates nothing, because one request can have tens of
/// thousands of messages with the same reason.
#[derive(Clone, Debug)]
pub enum Reason {
    /// A constant text.
    Fixed(&'static str),
    /// A text that was built at run time.
    Shared(Arc<str>),
    /// A constant text, with the cause that programs act on.
    Caused(Cause, &'static str),
}

impl Reason {
    pub(crate) const CONDITION_FAILED: Self = Self::Caused(Cause::ConditionFailed, CONDITION_FAILED_REASON);

    pub(crate) fn cause(&self) -> Option<Cause> {
        match self {
            Self::Fixed(_) | Self::Shared(_) => None,
            Self::Caused(cause, _) => Some(*cause),
        }
    }
}

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Fixed(text) | Self::Caused(_, text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl PartialEq for Reason {
    fn eq(&self, other: &Self) -> bool {
        let has_same_text = std::ptr::eq::<str>(&**self, &**other) || **self == **other;
        has_same_text && self.cause() == other.cause()
    }
}

impl Eq for Reason {}

impl From<&'static str> for Reason {
    fn from(text: &'static str) -> Self {
        Self::Fixed(text)
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self::Shared(text.into())
    }
}

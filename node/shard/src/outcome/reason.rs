//! The text of a rejection.

use std::ops::Deref;
use std::sync::Arc;

/// Why a message is not committed, as text for people. A clone allocates nothing, because one request can have tens of
/// thousands of messages with the same reason.
#[derive(Clone, Debug)]
pub enum Reason {
    /// A constant text.
    Fixed(&'static str),
    /// A text that was built at run time.
    Shared(Arc<str>),
}

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Fixed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

impl PartialEq for Reason {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq::<str>(&**self, &**other) || **self == **other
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

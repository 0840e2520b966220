//! The latest failure of a job, for people.

use broky_proto::limits::{ERROR_BYTES_MAX, NAME_BYTES_MAX};

/// The cause, the member and the time of a failure.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Failure {
    /// The member's error, or the group's own text. Never empty.
    pub error: String,
    /// The member's name. Empty when the record lacks it.
    pub member: String,
    /// Unix milliseconds. 0 when the record lacks them.
    pub at_ms: u64,
}

impl Failure {
    /// The most bytes of both texts.
    pub(crate) const BYTES_MAX: usize = ERROR_BYTES_MAX + NAME_BYTES_MAX;

    /// Cuts the texts to their limits. `None` without an error.
    pub(crate) fn new(error: &str, member: &str, at_ms: u64) -> Option<Self> {
        let (error, _) = error.split_at(error.floor_char_boundary(ERROR_BYTES_MAX));
        let (member, _) = member.split_at(member.floor_char_boundary(NAME_BYTES_MAX));
        (!error.is_empty()).then(|| Self { error: error.to_owned(), member: member.to_owned(), at_ms })
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        size_of::<Self>() + self.error.len() + self.member.len()
    }
}

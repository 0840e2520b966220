//! Reads the *postponed* key_partitions in records of broky 0.2. That version dropped the messages behind a failed one
//! from memory, and recorded only the first dropped offset of their key_partition. A group that finds such a record
//! reads these messages into its backlog. Until it has read them all, its own records list the rest in the same way.

use std::collections::BTreeMap;

use broky_proto::id::{Offset, Token};

/// The postponed key_partitions of one vbucket: the token (hash) of each, and the offset of its first postponed message.
#[derive(Default)]
pub(crate) struct Postponed(BTreeMap<Token, Offset>);

impl Postponed {
    pub(crate) fn new(partitions: impl IntoIterator<Item = (Token, Offset)>) -> Self {
        Self(partitions.into_iter().collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, token: Token, offset: Offset) -> bool {
        self.0.get(&token).is_some_and(|from| *from <= offset)
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// All key_partitions, each with the first offset that the group must still read. `next` is the read position.
    pub(crate) fn iter(&self, next: Offset) -> impl Iterator<Item = (Token, Offset)> {
        self.0.iter().map(move |(token, from)| (*token, next.max(*from)))
    }
}

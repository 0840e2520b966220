//! Summarizes messages, so that a later interest can tell without a search that it wants none of them.
//!
//! The *stems* of a message are its key, its key_partition, and the beginnings of its key that end with a separator. So
//! `user.17.mail` also has the stems `user.` and `user.17.`. A summary keeps their hashes.
//!
//! **Invariant:** a summary can report a wanted message that does not exist, but never overlooks one.

use std::hash::BuildHasher as _;

use rustc_hash::FxBuildHasher;

use crate::interest::InterestKey;
use crate::pattern::{Pattern, PatternKind};

const SEPARATORS: &[u8] = b"./:";
/// Only the first separators of a key end a stem.
const SEPARATORS_MAX: usize = 4;

/// The hash of a stem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Stem(u32);

/// A wanted message has a stem of each of these lists.
pub(crate) struct WantedStems {
    /// `None` when a pattern has a wildcard before its first separator.
    of_patterns: Option<Vec<Stem>>,
    /// `None` when the interest wants all key_partitions.
    of_partitions: Option<Vec<Stem>>,
    /// Whether a message with such stems is most likely wanted.
    pub(crate) is_exact: bool,
}

impl Stem {
    #[expect(clippy::cast_possible_truncation, reason = "any 32 bits of the hash serve")]
    fn new(text: &[u8]) -> Self {
        Self(FxBuildHasher.hash_one(text) as u32)
    }

    pub(crate) fn of_message<'a>(key: &'a [u8], key_partition: &'a [u8]) -> impl Iterator<Item = Self> {
        let key_partition = Some(key_partition).filter(|it| !it.is_empty());
        beginnings(key).chain([key]).chain(key_partition).map(Self::new)
    }

    /// The longest stem that all matching keys have.
    fn of_pattern(pattern: &Pattern) -> Option<Self> {
        let prefix = pattern.literal_prefix();
        if pattern.kind() == PatternKind::Exact {
            Some(Self::new(prefix))
        } else {
            beginnings(prefix).last().map(Self::new)
        }
    }
}

impl WantedStems {
    pub(crate) fn new(InterestKey { patterns, key_partitions }: &InterestKey) -> Self {
        let is_narrowed = !key_partitions.is_empty();
        Self {
            of_patterns: patterns.iter().map(Stem::of_pattern).collect(),
            of_partitions: is_narrowed.then(|| key_partitions.iter().map(|it| Stem::new(it)).collect()),
            is_exact: is_narrowed || patterns.iter().all(|pattern| pattern.kind() == PatternKind::Exact),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.lists().map(Vec::len).sum()
    }

    /// Whether messages with these stems may include a wanted one. The stems must ascend.
    pub(crate) fn may_be_in(&self, summary: &[Stem]) -> bool {
        self.lists().all(|list| list.iter().any(|stem| summary.binary_search(stem).is_ok()))
    }

    fn lists(&self) -> impl Iterator<Item = &Vec<Stem>> {
        self.of_patterns.iter().chain(&self.of_partitions)
    }
}

fn beginnings(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = text.iter().enumerate().filter(|(_, byte)| SEPARATORS.contains(byte));
    ends.take(SEPARATORS_MAX).filter_map(|(at, _)| text.get(..=at))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn summary_never_overlooks_a_wanted_message(
            start in "[ab./]{0,12}",
            rest in "[ab./]{0,6}",
            key_partition in "p?",
            is_narrowed: bool,
        ) {
            let key = format!("{start}{rest}");
            let mut summary: Vec<_> = Stem::of_message(key.as_bytes(), key_partition.as_bytes()).collect();
            summary.sort_unstable();
            let effective = if key_partition.is_empty() { key.clone() } else { key_partition };
            let partitions = Vec::from_iter(is_narrowed.then(|| effective.into()));
            for pattern in [key, format!("{start}*"), format!("{start}*{rest}")] {
                let interest = InterestKey::parse(&[pattern.into(), "other".into()], &partitions).unwrap();
                prop_assert!(WantedStems::new(&interest).may_be_in(&summary));
            }
        }
    }
}

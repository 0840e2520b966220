//! The filter of a reader's subscription, and the test whether a message matches the filter.
//!
//! The checker has its own matching code, so that it can find bugs in the broker's code. Speed does not matter here,
//! because the checker matches each key with each filter only once.

use rustc_hash::FxHashMap;

use super::compact::{Entry, PartitionNo};
use super::names::{FilterNo, KeyNo, Names};

/// The prefix of the keys that broky itself uses. Only patterns that begin with this prefix match such keys.
const SYSTEM: &str = "!system";

/// The patterns and key_partitions of a subscription.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub(crate) struct Filter {
    pub(crate) patterns: Vec<String>,
    /// The key_partitions that match. If the list is empty, all key_partitions match.
    pub(crate) partitions: Vec<PartitionNo>,
}

impl Filter {
    /// Whether the filter matches all messages that clients push. It need not match the messages that broky itself
    /// pushes.
    pub(crate) fn is_everything(&self) -> bool {
        self.partitions.is_empty() && self.patterns.iter().any(|pattern| pattern == "*")
    }

    fn matches_key(&self, key: &str) -> bool {
        self.patterns.iter().any(|pattern| {
            let is_system = key.starts_with(SYSTEM);
            (!is_system || pattern.starts_with(SYSTEM)) && matches(&globs(pattern), key.as_bytes())
        })
    }

    fn matches_partition(&self, partition: PartitionNo) -> bool {
        self.partitions.is_empty() || self.partitions.contains(&partition)
    }
}

/// A part of a pattern: `Run` matches any sequence of bytes (`*`), `One` any single byte (`?`), and `Byte` this byte.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Glob {
    Run,
    One,
    Byte(u8),
}

/// Parses a pattern: `*` matches any sequence of bytes, `?` matches any single byte, and `\` makes the next byte
/// literal.
fn globs(pattern: &str) -> Vec<Glob> {
    let mut bytes = pattern.bytes();
    let mut globs = Vec::new();
    while let Some(byte) = bytes.next() {
        globs.push(match byte {
            b'*' => Glob::Run,
            b'?' => Glob::One,
            b'\\' => Glob::Byte(bytes.next().unwrap_or(byte)),
            byte => Glob::Byte(byte),
        });
    }
    globs
}

/// Whether a key matches a pattern. After a mismatch, the search resumes at the previous `*`, which then matches one
/// byte more. Hence the number of steps is at most the product of the two lengths.
fn matches(pattern: &[Glob], key: &[u8]) -> bool {
    let (mut at, mut byte, mut retry) = (0, 0, None);
    while byte < key.len() || at < pattern.len() {
        match (pattern.get(at), key.get(byte)) {
            (Some(Glob::Run), _) => {
                at += 1;
                retry = Some((at, byte));
            }
            (Some(Glob::One), Some(_)) => (at, byte) = (at + 1, byte + 1),
            (Some(Glob::Byte(literal)), Some(other)) if literal == other => (at, byte) = (at + 1, byte + 1),
            (_, _) => match retry {
                Some((after, from)) if from < key.len() => {
                    (at, byte) = (after, from + 1);
                    retry = Some((after, from + 1));
                }
                Some(_) | None => return false,
            },
        }
    }
    true
}

/// The distinct filters of a run, by number.
#[derive(Default, Debug)]
pub(crate) struct Filters {
    filters: Vec<Filter>,
    numbers: FxHashMap<Filter, FilterNo>,
}

impl Filters {
    pub(crate) fn number(&mut self, filter: Filter) -> FilterNo {
        let next = FilterNo(u32::try_from(self.filters.len()).unwrap_or(u32::MAX));
        let number = *self.numbers.entry(filter.clone()).or_insert(next);
        if number == next {
            self.filters.push(filter);
        }
        number
    }

    pub(crate) fn filter(&self, number: FilterNo) -> Option<&Filter> {
        self.filters.get(usize::try_from(number.0).ok()?)
    }
}

/// Whether the message has one of the keys that broky itself uses. The pattern `*` does not match such messages.
pub(crate) fn is_of_system(keys: &Names, entry: &Entry) -> bool {
    entry.key.is_some_and(|key| keys.name(key.0).starts_with(SYSTEM))
}

/// Remembers which keys match which filters.
#[derive(Default, Debug)]
pub(crate) struct Matches(FxHashMap<(FilterNo, KeyNo), bool>);

impl Matches {
    /// Whether a filter matches a message. A message with an unknown key matches only filters that want all messages. A
    /// key is unknown if the run has too many different keys, or if the push was not recorded.
    pub(crate) fn wants(&mut self, filters: &Filters, keys: &Names, number: FilterNo, entry: &Entry) -> bool {
        let Some(filter) = filters.filter(number) else { return false };
        let Some(key) = entry.key else { return filter.is_everything() };
        let is_match = self.0.entry((number, key)).or_insert_with(|| filter.matches_key(keys.name(key.0)));
        *is_match && filter.matches_partition(entry.partition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(patterns: &[&str]) -> Filter {
        Filter { patterns: patterns.iter().map(|&pattern| pattern.to_owned()).collect(), partitions: Vec::new() }
    }

    #[test]
    fn patterns_match_as_the_protocol_says() {
        for (pattern, key, is_match) in [
            ("a", "a", true),
            ("a", "ab", false),
            ("", "", true),
            ("*", "", true),
            ("*", "anything", true),
            ("a*c", "abbbc", true),
            ("a*c", "ac", true),
            ("a*c", "acb", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("*ab*ab", "aabbabab", true),
            ("*ab*ab?", "aabbabab", false),
            (r"a\*", "a*", true),
            (r"a\*", "ab", false),
            (r"a\\", r"a\", true),
            ("*.b.*", "a.b.c", true),
        ] {
            assert_eq!(filter(&[pattern]).matches_key(key), is_match, "{pattern:?} {key:?}");
        }
    }

    #[test]
    fn keys_of_the_system_are_wanted_by_name_only() {
        assert!(!filter(&["*"]).matches_key("!system.node"));
        assert!(filter(&["*", "!system*"]).matches_key("!system.node"));
    }

    #[test]
    fn everything_is_one_pattern_and_no_partitions() {
        assert!(filter(&["a", "*"]).is_everything());
        assert!(!filter(&["a*"]).is_everything());
        let narrowed = Filter { partitions: vec![PartitionNo::default()], ..filter(&["*"]) };
        assert!(!narrowed.is_everything());
    }
}

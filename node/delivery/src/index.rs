//! An index of patterns. Each pattern has values, such as ids that identify its subscribers. For the key of a message,
//! the index finds the values of all matching patterns.
//!
//! A pattern is stored under the literal bytes that a matching key must have. So a lookup checks few patterns that do
//! not match:
//! - Exact patterns are in a hash table.
//! - Patterns with wildcards are in a radix tree, by literal prefix. For example, `orders.*` is under `orders.`.
//! - A *glob* has a wildcard other than a final `*`. Each prefix in the tree has a hash table of its globs, by literal
//!   suffix. For example, `*.log` is under the empty prefix and the suffix `.log`.
//!
//! Globs with the same prefix and suffix differ only in the middle: see `index/bucket.rs`.
//!
//! A key that begins with `!system` matches only patterns that also begin with `!system`. For such a key, a lookup
//! skips the shorter prefixes, and with them patterns such as `*` and `!sys*`.
//!
//! **Invariant:** the index keeps no empty entries. A prefix, suffix or glob is removed together with its last value.
//! Clients choose the patterns, so the hash of the tables has a seed that differs in each process. The tables are never
//! iterated, so no answer depends on that seed.
//!
//! A hash table for prefixes, with one lookup per prefix length in use, was slower than the tree. With 8,000 prefixes,
//! matching keys took 81 to 105 ns (tree: 31 to 58 ns). Other keys took 74 ns (tree: 5 ns). With prefixes of a thousand
//! lengths, a long key cost 25 us.

mod bucket;
mod prefix_tree;
mod text_map;
mod values;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use broky_proto::SYSTEM_PREFIX;

use crate::pattern::{Pattern, PatternKind, is_system_key};
use bucket::Bucket;
use prefix_tree::PrefixTree;
use text_map::{Slot, TextMap};
use values::{Hits, Values};

/// A multiset of (pattern, value) pairs that finds the values for a key.
///
/// Insert and remove walk along the literal prefix or use a hash table. Then they shift the sorted list of values of
/// the same pattern. So their cost hardly depends on the number of other patterns. Memory is proportional to the pairs
/// that the index holds now, not to an earlier maximum.
#[derive(Debug)]
pub struct PatternIndex<V> {
    exact: TextMap<Values<V>>,
    /// Patterns with a wildcard, by literal prefix.
    branches: PrefixTree<Branch<V>>,
    /// For each (pattern, value) pair that was inserted several times: the number of insertions after the first.
    /// `exact` and `branches` hold each pair only once, so lookups never see the repeats.
    repeats: BTreeMap<Pattern, BTreeMap<V, usize>>,
    /// Counts the (pattern, value) pairs by how many leading key bytes their pattern examines. For example, `orders.*`
    /// examines 7 bytes. [`Self::deciding_bytes`] returns the largest key of this map.
    deciding: BTreeMap<usize, usize>,
    len: usize,
}

/// The wildcard patterns that share the same literal prefix.
#[derive(Debug)]
struct Branch<V> {
    /// Values of the pattern that consists of the prefix and `*`.
    values: Values<V>,
    /// All other wildcard patterns with this prefix, by literal suffix. For `a*.log`, the suffix is `.log`.
    globs: TextMap<Bucket<V>>,
}

impl<V: Copy + Ord> PatternIndex<V> {
    /// Creates an empty index.
    #[must_use]
    pub fn new() -> Self {
        Self {
            exact: TextMap::default(),
            branches: PrefixTree::default(),
            repeats: BTreeMap::new(),
            deciding: BTreeMap::new(),
            len: 0,
        }
    }

    /// Inserts `value` for `pattern`. The same pair may be inserted several times.
    pub fn insert(&mut self, pattern: &Pattern, value: V) {
        self.len += 1;
        *self.deciding.entry(deciding_bytes(pattern)).or_default() += 1;
        let prefix = pattern.literal_prefix();
        let is_new = match pattern.kind() {
            PatternKind::Exact => self.exact.get_or_default(prefix).insert(value),
            PatternKind::Prefix | PatternKind::MatchAll => self.branches.get_or_default(prefix).values.insert(value),
            PatternKind::Glob => {
                let globs = &mut self.branches.get_or_default(prefix).globs;
                globs.get_or_default(pattern.literal_suffix()).insert(pattern.middle(), value)
            }
        };
        if !is_new {
            *self.repeats.entry(pattern.clone()).or_default().entry(value).or_default() += 1;
        }
    }

    /// Removes `value` from `pattern` once. If the pair was inserted several times, the other insertions remain.
    /// Returns false if the index does not hold the pair.
    pub fn remove(&mut self, pattern: &Pattern, value: V) -> bool {
        let prefix = pattern.literal_prefix();
        let is_removed = self.remove_repeat(pattern, value)
            || match pattern.kind() {
                PatternKind::Exact => self.exact.edit(prefix, |values| values.remove(value)),
                PatternKind::Prefix | PatternKind::MatchAll => {
                    self.branches.edit(prefix, |branch| branch.values.remove(value))
                }
                PatternKind::Glob => self.branches.edit(prefix, |branch| {
                    branch.globs.edit(pattern.literal_suffix(), |bucket| bucket.remove(pattern.middle(), value))
                }),
            };
        self.len -= usize::from(is_removed);
        if is_removed && let Entry::Occupied(mut pairs) = self.deciding.entry(deciding_bytes(pattern)) {
            *pairs.get_mut() -= 1;
            if *pairs.get() == 0 {
                pairs.remove();
            }
        }
        is_removed
    }

    /// The number of leading key bytes that the patterns examine. Two keys that agree in these bytes match the same
    /// patterns, unless one key begins with `!system`.
    #[must_use]
    pub fn deciding_bytes(&self) -> usize {
        self.deciding.last_key_value().map_or(0, |(bytes, _)| *bytes)
    }

    /// Finds the patterns that match `key`, and appends their values to `out`. Appends a value only once, even if
    /// several of its patterns match.
    ///
    /// Keeps the earlier contents of `out`. The order of the new values depends only on the pairs in the index. It is
    /// ascending when all values come from one pattern. Allocates only when `out` has to grow.
    pub fn matches(&self, key: &[u8], out: &mut Vec<V>) {
        let mut hits = Hits::new(out);
        if let Some(values) = self.exact.get(key) {
            hits.add(values);
        }
        let prefix_bytes_min = if is_system_key(key) { SYSTEM_PREFIX.len() } else { 0 };
        self.branches.visit_prefixes_of(key, |branch, rest| {
            if key.len() - rest.len() < prefix_bytes_min {
                return;
            }
            hits.add(&branch.values);
            for (bucket, text) in branch.globs.suffixes_of(rest) {
                bucket.matches(text, &mut hits);
            }
        });
        hits.finish();
    }

    /// Number of pairs in the index. Each insertion counts, also repeated ones of the same pair.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the index holds no pair.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Checks the invariants of the index, in time proportional to its size. For tests and the simulator.
    ///
    /// # Panics
    /// When an invariant is broken.
    pub fn check_invariants(&self) {
        let mut len = 0;
        self.exact.check_invariants(|values| len += values.check_invariants());
        self.branches.check_invariants(|branch| {
            len += branch.values.check_invariants();
            branch.globs.check_invariants(|bucket| len += bucket.check_invariants());
        });
        for values in self.repeats.values() {
            assert!(!values.is_empty(), "a pattern without repeats is kept");
            assert!(values.values().all(|count| *count > 0), "a repeat that is none is kept");
            len += values.values().sum::<usize>();
        }
        assert_eq!(len, self.len, "pairs counted against pairs filed");
    }

    /// Removes one repeated insertion of a pair. Returns false if the pair was inserted at most once.
    fn remove_repeat(&mut self, pattern: &Pattern, value: V) -> bool {
        let Some(values) = self.repeats.get_mut(pattern) else { return false };
        let Some(count) = values.get_mut(&value) else { return false };
        *count -= 1;
        if *count == 0 {
            values.remove(&value);
        }
        if values.is_empty() {
            self.repeats.remove(pattern);
        }
        true
    }
}

impl<V: Copy + Ord> Default for PatternIndex<V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<V: Copy + Ord> Default for Branch<V> {
    fn default() -> Self {
        Self { values: Values::default(), globs: TextMap::default() }
    }
}

impl<V: Copy + Ord> Slot for Branch<V> {
    fn is_empty(&self) -> bool {
        self.values.is_empty() && self.globs.is_empty()
    }
}

/// The number of leading key bytes that decide whether a key matches `pattern`.
fn deciding_bytes(pattern: &Pattern) -> usize {
    match pattern.kind() {
        PatternKind::Prefix | PatternKind::MatchAll => pattern.literal_prefix().len(),
        // A longer key does not match, so the byte after the pattern's end matters too.
        PatternKind::Exact => pattern.literal_prefix().len() + 1,
        PatternKind::Glob => usize::MAX,
    }
}

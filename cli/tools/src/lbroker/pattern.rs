//! Patterns for topics, and a set of patterns that finds those that match a topic.
//!
//! `?` matches one character, and `*` matches one or more. Every other character matches itself, and `/` is not
//! special. The patterns of broky differ: there, `*` also matches the empty text, and `?` matches one byte.
//!
//! A topic that begins with `!system` only matches patterns that begin with the same text.

use std::collections::{BTreeMap, HashMap};

use broky_proto::system::PREFIX as SYSTEM_PREFIX;

/// Whether a topic or pattern begins with `!system`. A `!system` topic matches only `!system` patterns.
pub(super) fn is_system(topic: &str) -> bool {
    topic.starts_with(SYSTEM_PREFIX)
}

/// Whether the pattern matches the topic.
pub(super) fn matches(pattern: &str, topic: &str) -> bool {
    (is_system(pattern) || !is_system(topic)) && matches_text(pattern, topic)
}

/// Whether the pattern matches the whole topic, without special treatment of `!system` topics. Takes O(pattern length ×
/// topic length) time.
///
/// Each `*` first takes one character. After a mismatch, the latest `*` takes one more, and matching resumes after it.
///
/// An earlier `*` never needs to grow, because the latest one can take the extra characters instead. For example,
/// `*a*b` matches `xayazb` with the stars as `xay` and `z`. But it also matches with `x` and `yaz`, which this function
/// finds.
fn matches_text(mut pattern: &str, mut topic: &str) -> bool {
    // Where to backtrack: the pattern after the latest `*`, and the topic after the characters that this `*` matched.
    let mut last_star: Option<(&str, &str)> = None;
    loop {
        let mut wanted = pattern.chars();
        let mut given = topic.chars();
        match (wanted.next(), given.next()) {
            (None, None) => return true,
            // The topic is used up. Backtracking cannot help: a longer match for `*` leaves even fewer characters.
            (Some(_), None) => return false,
            (Some('*'), Some(_)) => {
                (pattern, topic) = (wanted.as_str(), given.as_str());
                last_star = Some((pattern, topic));
            }
            (Some(want), Some(got)) if want == '?' || want == got => {
                (pattern, topic) = (wanted.as_str(), given.as_str());
            }
            (_, Some(_)) => {
                let Some((after, from)) = last_star else { return false };
                let mut from = from.chars();
                if from.next().is_none() {
                    return false;
                }
                (pattern, topic) = (after, from.as_str());
                last_star = Some((pattern, topic));
            }
        }
    }
}

/// The id of a pattern. The caller of [`PatternSet::insert`] chooses it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) struct PatternId(pub(super) usize);

/// An index that finds the patterns that match a topic.
///
/// Patterns with wildcards are grouped by their prefix: the text before the first wildcard. A lookup tries a group only
/// if the topic starts with the group's prefix. Patterns without wildcards take one hash lookup in total.
#[derive(Default, Debug)]
pub(super) struct PatternSet {
    exact: HashMap<Box<str>, PatternId>,
    /// The patterns with wildcards. The key is the text before the first wildcard. Each entry of the value holds the
    /// rest of one pattern, and that pattern's id.
    globs: HashMap<Box<str>, Vec<(Box<str>, PatternId)>>,
    /// For each length in bytes, the number of keys in `globs` with this length.
    prefix_lens: BTreeMap<usize, usize>,
}

impl PatternSet {
    /// The id of this pattern, if it is in the set.
    pub(super) fn id(&self, pattern: &str) -> Option<PatternId> {
        match split(pattern) {
            None => self.exact.get(pattern).copied(),
            Some((prefix, rest)) => {
                let globs = self.globs.get(prefix)?;
                globs.iter().find(|(glob, _)| **glob == *rest).map(|(_, id)| *id)
            }
        }
    }

    /// Adds a pattern that is not in the set.
    pub(super) fn insert(&mut self, pattern: &str, id: PatternId) {
        debug_assert_eq!(self.id(pattern), None);
        let Some((prefix, rest)) = split(pattern) else {
            self.exact.insert(pattern.into(), id);
            return;
        };
        let globs = self.globs.entry(prefix.into()).or_default();
        if globs.is_empty() {
            *self.prefix_lens.entry(prefix.len()).or_default() += 1;
        }
        globs.push((rest.into(), id));
    }

    /// Removes a pattern, if it is in the set.
    pub(super) fn remove(&mut self, pattern: &str) {
        let Some((prefix, rest)) = split(pattern) else {
            self.exact.remove(pattern);
            return;
        };
        let Some(globs) = self.globs.get_mut(prefix) else { return };
        globs.retain(|(glob, _)| **glob != *rest);
        if globs.is_empty() {
            self.globs.remove(prefix);
            if let Some(texts) = self.prefix_lens.get_mut(&prefix.len()) {
                *texts -= 1;
                if *texts == 0 {
                    self.prefix_lens.remove(&prefix.len());
                }
            }
        }
    }

    /// The patterns that match this topic.
    pub(super) fn matches(&self, topic: &str) -> Vec<PatternId> {
        let mut found: Vec<_> = self.exact.get(topic).copied().into_iter().collect();
        let shortest = if is_system(topic) { SYSTEM_PREFIX.len() } else { 0 };
        for (len, _) in self.prefix_lens.range(shortest..=topic.len().max(shortest)) {
            let Some((prefix, rest)) = topic.split_at_checked(*len) else { continue };
            let globs = self.globs.get(prefix).into_iter().flatten();
            found.extend(globs.filter(|(glob, _)| matches_text(glob, rest)).map(|(_, id)| *id));
        }
        found
    }
}

/// Splits a pattern before its first wildcard. `None` when it has no wildcard.
pub(super) fn split(pattern: &str) -> Option<(&str, &str)> {
    pattern.find(['*', '?']).map(|at| pattern.split_at(at))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn is_match(pattern: &str, topic: &str) -> bool {
        let mut set = PatternSet::default();
        set.insert(pattern, PatternId(7));
        let is_found = set.matches(topic) == [PatternId(7)];
        assert_eq!(is_found, matches(pattern, topic), "{pattern:?} {topic:?}");
        is_found
    }

    /// A pattern must match the whole topic, case-sensitively. `?` matches one Unicode
    /// character, and `*` one or more.
    ///
    /// Only the empty pattern matches the empty topic.
    #[test]
    fn patterns_match_as_in_the_original() {
        let cases = [
            ("a", "a", true),
            ("a", "A", false),
            ("a", "ab", false),
            ("ab", "a", false),
            ("*", "a", true),
            ("*", "", false),
            ("", "", true),
            ("", "a", false),
            ("?", "", false),
            ("?", "é", true),
            ("é", "é", true),
            ("a?c", "abc", true),
            ("a?c", "a/c", true),
            ("a?c", "ac", false),
            ("ab*", "ab", false),
            ("ab*", "abc", true),
            ("ab*", "abcd", true),
            ("*ab", "ab", false),
            ("*ab", "xabab", true),
            ("a/*/c", "a/b/c", true),
            ("a/*/c", "a/b/x/c", true),
            ("a/*/c", "a//c", false),
            ("**", "a", false),
            ("**", "ab", true),
            ("**", "éé", true),
            ("a*b*c", "aXbYc", true),
            ("a*b*c", "abbc", false),
            ("a*b*c", "abbbc", true),
            ("a*b*c", "aXbYcZ", false),
            ("[a]", "a", false),
            ("a\\*", "a\\b", true),
            ("a#", "ab", false),
            ("+", "a", false),
            ("{a,b}", "a", false),
        ];
        for (pattern, topic, expected) in cases {
            assert_eq!(is_match(pattern, topic), expected, "{pattern:?} {topic:?}");
        }
    }

    /// A topic that starts with `!system` matches only patterns that start with
    /// `!system`.
    #[test]
    fn system_topics_match_only_system_patterns() {
        let topic = "!system/metrics/commands";
        for pattern in ["!system*", "!system/metrics/*", "!system/metrics/commands", "!system/*/commands"] {
            assert!(is_match(pattern, topic), "{pattern}");
        }
        for pattern in ["*", "!*", "?system*", "!syste?*", "!sys*", "*/commands"] {
            assert!(!is_match(pattern, topic), "{pattern}");
        }
        assert!(!is_match("*", "!systemfoo") && is_match("!system*", "!systemfoo") && is_match("!system", "!system"));
        assert!(is_match("!*", "!syste") && is_match("*", "system"));
    }

    /// Removing a pattern does not affect other patterns with the same prefix.
    #[test]
    fn patterns_with_a_common_prefix_are_independent() {
        let mut set = PatternSet::default();
        for (at, pattern) in ["ab", "abc", "ab*", "ab?", "a"].into_iter().enumerate() {
            set.insert(pattern, PatternId(at));
        }
        assert_eq!(set.matches("abc"), [1, 2, 3].map(PatternId));
        set.remove("ab*");
        set.remove("ab");
        set.remove("unknown");
        set.remove("unknown*");
        assert_eq!(set.matches("abc"), [1, 3].map(PatternId));
        assert_eq!(set.matches("ab"), []);
        assert_eq!((set.id("ab*"), set.id("ab?")), (None, Some(PatternId(3))));
    }

    /// A slow but obviously correct matcher, as the reference for tests.
    fn is_defined_match(pattern: &[char], topic: &[char]) -> bool {
        match (pattern.split_first(), topic.split_first()) {
            (None, None) => true,
            (Some(('*', rest)), Some((_, after))) => is_defined_match(rest, after) || is_defined_match(pattern, after),
            (Some((want, rest)), Some((got, after))) => (*want == '?' || want == got) && is_defined_match(rest, after),
            (None, Some(_)) | (Some(_), None) => false,
        }
    }

    proptest! {
        #[test]
        fn set_finds_the_patterns_that_match_by_definition(
            patterns in prop::collection::btree_set("[ab*?é]{0,7}", 0..8),
            topic in "[abé]{0,9}",
        ) {
            let mut set = PatternSet::default();
            for (at, pattern) in patterns.iter().enumerate() {
                set.insert(pattern, PatternId(at));
            }
            let mut found = set.matches(&topic);
            found.sort_unstable();
            let letters = |text: &str| text.chars().collect::<Vec<_>>();
            let is_match = |pattern: &&String| is_defined_match(&letters(pattern), &letters(&topic));
            let expected: Vec<_> =
                patterns.iter().enumerate().filter(|(_, pattern)| is_match(pattern)).map(|(at, _)| PatternId(at)).collect();
            prop_assert_eq!(found, expected);
            for pattern in &patterns {
                set.remove(pattern);
            }
            prop_assert!(set.exact.is_empty() && set.globs.is_empty() && set.prefix_lens.is_empty());
        }
    }
}

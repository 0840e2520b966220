//! The filters of MQTT, as far as sessions, groups and permissions all need them.
//!
//! A topic has *levels*, separated by `/`. In a filter, the level `+` matches one level. A last level `#` matches any
//! number of levels, also none. Source: section 4.7 of MQTT 5.

use crate::SYSTEM_PREFIX;

/// Whether a text has `+` or `#`.
#[must_use]
pub fn has_wildcard(text: &str) -> bool {
    text.bytes().any(|byte| matches!(byte, b'+' | b'#'))
}

/// Whether a filter is not empty, and has its wildcards only as whole levels, with `#` at the end.
#[must_use]
pub fn is_filter(filter: &str) -> bool {
    let head = if filter == "#" { "" } else { filter.strip_suffix("/#").unwrap_or(filter) };
    !filter.is_empty() && head.split('/').all(|level| level == "+" || !has_wildcard(level))
}

/// Whether a filter that begins with a wildcard omits this topic.
#[must_use]
pub fn is_hidden(topic: &[u8]) -> bool {
    topic.starts_with(b"$") || topic.starts_with(SYSTEM_PREFIX)
}

/// Whether a valid filter matches a topic.
#[must_use]
pub fn matches(filter: &str, topic: &[u8]) -> bool {
    if omits(filter, topic) {
        return false;
    }
    let mut levels = topic.split(|byte| *byte == b'/');
    for wanted in filter.split('/') {
        match (wanted, levels.next()) {
            ("#", _) => return true,
            (_, Some(level)) if wanted == "+" || wanted.as_bytes() == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

/// Whether `wide` matches all topics of `narrow`. Both must be valid filters.
#[must_use]
pub fn includes(wide: &str, narrow: &str) -> bool {
    if omits(wide, narrow.as_bytes()) {
        return false;
    }
    let mut levels = narrow.split('/');
    for wanted in wide.split('/') {
        match (wanted, levels.next()) {
            ("#", _) => return true,
            (_, Some(level)) if level != "#" && (wanted == "+" || wanted == level) => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

/// Whether some topic matches both of two valid filters.
#[must_use]
pub fn overlaps(one: &str, other: &str) -> bool {
    if omits(one, other.as_bytes()) || omits(other, one.as_bytes()) {
        return false;
    }
    let mut ones = one.split('/');
    let mut others = other.split('/');
    loop {
        match (ones.next(), others.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(one), Some(other)) if one == "+" || other == "+" || one == other => {}
            _ => return false,
        }
    }
}

fn omits(filter: &str, topic: &[u8]) -> bool {
    filter.starts_with(['+', '#']) && is_hidden(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All texts of up to `depth` of these levels.
    fn texts(levels: &[&str], depth: usize) -> Vec<String> {
        let mut all: Vec<String> = levels.iter().map(|level| (*level).to_owned()).collect();
        if depth > 1 {
            let tails = texts(levels, depth - 1);
            all.extend(levels.iter().flat_map(|level| tails.iter().map(move |tail| format!("{level}/{tail}"))));
        }
        all
    }

    #[test]
    fn relations_of_filters_agree_with_their_topics() {
        let topics = texts(&["a", "b", "$a"], 4);
        let filters = texts(&["a", "$a", "+", "#"], 3).into_iter().filter(|filter| is_filter(filter));
        let matched = |filter: &str| topics.iter().map(|topic| matches(filter, topic.as_bytes())).collect();
        let filters: Vec<(Vec<bool>, String)> = filters.map(|filter| (matched(&filter), filter)).collect();
        for (of_one, one) in &filters {
            for (of_other, other) in &filters {
                let pairs = || of_one.iter().zip(of_other);
                assert_eq!(overlaps(one, other), pairs().any(|(a, b)| *a && *b), "{one} and {other}");
                assert!(!includes(one, other) || pairs().all(|(a, b)| *a || !*b), "{one} and {other}");
            }
        }
        assert!(includes("a/#", "a") && includes("a/+/c", "a/b/c") && includes("#", "+/#"));
    }
}

//! A short list of filters that covers all filters of a hub.
//!
//! When the list grows too long, one level becomes a wildcard in all filters: the level that shortens the list most. So
//! the filters `device/ID/command` of a fleet become `device/+/command`, and a further device changes nothing.

use std::collections::BTreeSet;

use broky_proto::{SYSTEM_PREFIX, system};
use bytes::Bytes;

use crate::topic::patterns;

/// A change costs time for each filter, at each shard of each node.
const FILTERS_MAX: usize = 512;
const LEVELS_MAX: usize = 16;

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Cover {
    /// Bit `n` is set when level `n` is a wildcard.
    mask: u16,
    filters: BTreeSet<String>,
}

impl Cover {
    pub(super) fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }

    pub(super) fn contains(&self, filter: &str) -> bool {
        self.filters.contains(&widen(filter, self.mask))
    }

    pub(super) fn insert(&mut self, filter: &str) {
        self.filters.insert(widen(filter, self.mask));
        while self.filters.len() > FILTERS_MAX {
            let depth = self.filters.iter().map(|filter| filter.split('/').count()).max().unwrap_or(0).min(LEVELS_MAX);
            let masks = (0..depth).rev().map(|level| self.mask | 1 << level).filter(|mask| *mask != self.mask);
            let wider =
                masks.map(|mask| Self { mask, filters: self.filters.iter().map(|it| widen(it, mask)).collect() });
            let shortest = wider.min_by_key(|cover| cover.filters.len());
            *self = shortest.unwrap_or_else(|| unreachable!("few filters consist only of wildcards"));
        }
    }

    pub(super) fn patterns(&self) -> Vec<Bytes> {
        self.filters.iter().flat_map(|filter| patterns(filter)).collect()
    }
}

fn widen(filter: &str, mask: u16) -> String {
    let levels = filter.split('/').take(LEVELS_MAX + 1).enumerate().map(|(at, level)| match at {
        LEVELS_MAX => "#",
        _ if level == "#" || mask >> at & 1 == 0 => level,
        // A pattern matches system keys only if it begins like them.
        0 if level.as_bytes().starts_with(SYSTEM_PREFIX) => system::ANY_LEVEL,
        _ => "+",
    });
    levels.collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cover_of(filter: fn(u32) -> String) -> Cover {
        let mut cover = Cover::default();
        (0..2_000).for_each(|number| cover.insert(&filter(number)));
        assert!((0..2_000).all(|number| cover.contains(&filter(number))));
        cover
    }

    #[test]
    fn only_the_levels_that_differ_become_wildcards() {
        assert_eq!(cover_of(|id| format!("device/{id}/command")).patterns(), ["device/*/command"]);
        assert_eq!(cover_of(|id| format!("a/{id}/{id}/#")).patterns(), ["a/*/*/*", "a/*/*"]);
        assert_eq!(cover_of(|id| format!("!system{id}")).patterns(), ["!system*"]);
    }
}

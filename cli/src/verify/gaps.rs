//! The gaps that one subscription has received. They tell an eviction from a loss, and a reported loss from a silent one.

use std::collections::HashMap;
use std::ops::Range;

use broky_client::{Gap, GapReason, Offset, VBucketId};

#[derive(Default)]
pub(super) struct Gaps {
    pub(super) lost: Ranges,
    pub(super) evicted: Ranges,
}

/// For each vbucket, one range that spans all its gaps. So the memory does not grow with the gaps.
#[derive(Default)]
pub(super) struct Ranges(HashMap<VBucketId, Range<Offset>>);

impl Gaps {
    pub(super) fn add(&mut self, gap: &Gap) {
        let ranges = match gap.reason {
            GapReason::Slow | GapReason::Evicted => &mut self.evicted,
            GapReason::Lost | GapReason::Unspecified => &mut self.lost,
        };
        let range = ranges.0.entry(gap.vbucket).or_insert(gap.from..gap.to);
        *range = range.start.min(gap.from)..range.end.max(gap.to);
    }

    pub(super) fn covers(&self, vbucket: VBucketId, offset: Option<Offset>) -> bool {
        self.lost.covers(vbucket, offset) || self.evicted.covers(vbucket, offset)
    }
}

impl Ranges {
    /// Any gap of the vbucket covers a message whose offset is unknown.
    pub(super) fn covers(&self, vbucket: VBucketId, offset: Option<Offset>) -> bool {
        self.0.get(&vbucket).is_some_and(|range| offset.is_none_or(|offset| range.contains(&offset)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

//! A summary of the records of all readers of one vbucket: skipped offsets, gap notices, and the ranges that final
//! readers covered. Final readers read the whole log after the faults.

use std::collections::BTreeMap;

use broky_proto::id::{Lineage, Offset};

use super::compact::Step;
use super::finding::Origin;
use super::names::ClusterNo;
use crate::history::{GapReason, Nanos};

/// Maximum number of skipped offset ranges in [`ToldOf::passes`], and in [`ToldOf::unknown`]. Further ranges are
/// dropped to limit memory. They would only add more findings to a run that has already failed.
const PASSES_MAX: usize = 1 << 16;

/// The gap notices and skipped offsets of all readers of one vbucket, by cluster.
#[derive(Default, Debug)]
pub(super) struct Told {
    pub(super) by_cluster: BTreeMap<ClusterNo, ToldOf>,
}

/// The gap notices and skipped offsets of all readers of one vbucket in one cluster.
#[derive(Default, Debug)]
pub(super) struct ToldOf {
    /// Offset ranges that a subscription skipped without a gap notice. A range is listed only if it contains messages
    /// that match the subscription, or ends in another lineage than it begins in.
    pub(super) passes: Vec<Pass>,
    /// Offset ranges that a subscriber to all keys skipped without a gap notice. The recorded history shows no message
    /// at these offsets.
    pub(super) unknown: Vec<Pass>,
    /// The offsets of the ranges in `passes`, merged into one set, with two differences. The set includes the ranges
    /// that `passes` drops at its size limit ([`PASSES_MAX`]). It excludes offsets that are missing only from a dump of
    /// a node's log.
    pub(super) passed: Ranges,
    /// Offset ranges that gap notices report as lost, each with the time and the record of its first notice.
    lost: BTreeMap<(Offset, Offset), (Nanos, Origin)>,
    lost_ranges: Ranges,
    /// Offset ranges that gap notices report as evicted, or as missed by a slow reader.
    pub(super) trimmed: Ranges,
    /// The ranges that final readers covered. These readers read the whole log after the faults.
    pub(super) finals: Vec<FinalSpan>,
    /// Whether a reader continued after a loss of all replicas, in the vbucket's new lineage, without a gap notice.
    pub(super) is_change_untold: bool,
    /// The oldest and the newest lineage in the records of readers. `None` if there are no records.
    pub(super) lineages: Option<(Lineage, Lineage)>,
}

/// A range of offsets that a session skipped without a gap notice.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pass {
    pub(super) from: Offset,
    pub(super) to: Offset,
    /// The number of known messages in the skipped range that match the session's filter.
    pub(super) wanted: u64,
    /// Whether the skipped range begins in one lineage and ends in another.
    pub(super) is_across: bool,
    pub(super) is_dump: bool,
    pub(super) step: Step,
}

/// A range of offsets that a gap notice reports as lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct LostRange {
    pub(super) from: Offset,
    pub(super) to: Offset,
    pub(super) at: Nanos,
    pub(super) origin: Origin,
}

/// The offsets of one vbucket in one cluster that a final reader covered. A final reader reads the whole log after the
/// faults.
#[derive(Clone, Copy, Debug)]
pub(super) struct FinalSpan {
    /// The reader's first position.
    pub(super) start: Offset,
    pub(super) start_lineage: Lineage,
    /// The reader's final position: the offset after the last offset that the reader covered.
    pub(super) end: Offset,
    /// Whether the reader waited at the end of the log until no more messages arrived.
    pub(super) is_done: bool,
    pub(super) subscribed: Nanos,
    /// The file and line of this reader's last entry in the recorded history.
    pub(super) origin: Origin,
}

impl ToldOf {
    pub(super) fn see(&mut self, lineage: Lineage) {
        let (oldest, newest) = self.lineages.unwrap_or((lineage, lineage));
        self.lineages = Some((oldest.min(lineage), newest.max(lineage)));
    }

    pub(super) fn pass(&mut self, pass: Pass) {
        if !pass.is_dump {
            self.passed.add(pass.from, pass.to);
        }
        if self.passes.len() < PASSES_MAX {
            self.passes.push(pass);
        }
    }

    pub(super) fn pass_unknown(&mut self, pass: Pass) {
        if self.unknown.len() < PASSES_MAX {
            self.unknown.push(pass);
        }
    }

    pub(super) fn gap(&mut self, step: &Step, (from, to): (Offset, Offset), reason: GapReason) {
        match reason {
            GapReason::Lost => {
                let first = self.lost.entry((from, to)).or_insert((step.at, step.origin));
                *first = (*first).min((step.at, step.origin));
                self.lost_ranges.add(from, to);
            }
            GapReason::Evicted | GapReason::Slow => self.trimmed.add(from, to),
        }
    }

    /// The ranges that gap notices report as lost.
    pub(super) fn lost(&self) -> impl Iterator<Item = LostRange> {
        self.lost.iter().map(|((from, to), (at, origin))| LostRange { from: *from, to: *to, at: *at, origin: *origin })
    }

    pub(super) fn is_told_lost(&self, offset: Offset) -> bool {
        self.lost_ranges.contains(offset)
    }
}

/// A set of offsets, stored as ranges.
#[derive(Default, Debug)]
pub(super) struct Ranges {
    ranges: BTreeMap<Offset, Offset>,
}

impl Ranges {
    /// Adds the offsets from `from` to `to`, without `to` itself.
    pub(super) fn add(&mut self, mut from: Offset, mut to: Offset) {
        if from >= to {
            return;
        }
        // Merge the new range with all ranges that overlap or touch it. At most one of them begins before the new
        // range.
        if let Some((start, end)) = self.ranges.range(..from).next_back().map(|(start, end)| (*start, *end))
            && end >= from
        {
            (from, to) = (start, to.max(end));
        }
        while let Some((start, end)) = self.ranges.range(from..=to).next().map(|(start, end)| (*start, *end)) {
            to = to.max(end);
            self.ranges.remove(&start);
        }
        self.ranges.insert(from, to);
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        self.ranges.range(..=offset).next_back().is_some_and(|(_, end)| offset < *end)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Offset, Offset)> {
        self.ranges.iter().map(|(from, to)| (*from, *to))
    }

    /// The number of offsets in the set.
    pub(super) fn len(&self) -> u64 {
        self.iter().map(|(from, to)| to.since(from)).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ranges_are_the_set_of_their_offsets(added in prop::collection::vec((0..40_u64, 0..8_u64), 0..20)) {
            let mut ranges = Ranges::default();
            let mut set = std::collections::BTreeSet::new();
            for (from, len) in added {
                ranges.add(Offset(from), Offset(from + len));
                set.extend(from..from + len);
            }
            prop_assert_eq!(ranges.len(), set.len() as u64);
            for offset in 0..50 {
                prop_assert_eq!(ranges.contains(Offset(offset)), set.contains(&offset));
            }
            let spans: Vec<_> = ranges.iter().collect();
            prop_assert!(spans.windows(2).all(|pair| pair[0].1 < pair[1].0));
        }
    }
}

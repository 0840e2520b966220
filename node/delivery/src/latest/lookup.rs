//! Finds a reader's *candidates*: the retained values whose key begins with the literal prefix of one of its patterns.
//!
//! The indexes are ordered by key, but the reader gets values by vbucket and offset. Sorting all candidates would need
//! unbounded memory. So a *pass* walks the wanted ranges of an index, and keeps only a *batch*: the first locations
//! that the reader has not passed. When the reader has used up a full batch, the next pass begins.
//!
//! Many candidates need many passes. As soon as the passes would cost more than a scan of the wanted vbuckets, the
//! lookup gives up. The reader then scans from its current location.
//!
//! **Invariant:** a lookup covers only the offsets that existed when it began. Values at these offsets can disappear,
//! but none can appear. So a pass that takes many polls misses no value. The reader scans the newer offsets.

use std::collections::BinaryHeap;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::vbucket_map::VBucketMap;

use super::{Limits, SEEK_COST, VALUE_COST};
use crate::interest::Interest;
use crate::pattern::{Pattern, PatternKind};
use crate::retained::{KeyPlace, KeyRange, Location, Retained};

/// The search for the candidates of one reader.
#[derive(Debug)]
pub(super) struct Lookup {
    /// By vbucket: the lookup covers the offsets below this one.
    below: VBucketMap<Offset>,
    ranges: Ranges,
    /// The cost of a scan of the wanted vbuckets.
    scan_cost: usize,
    state: State,
}

/// The result of [`Lookup::peek`].
pub(super) enum Next {
    /// The location of the next candidate. Its value may be gone.
    At(Location),
    /// There are no more candidates.
    End,
    /// This poll has done enough work.
    Paused,
    /// A scan is cheaper than the lookup.
    GivenUp,
}

#[derive(Debug)]
enum State {
    Collecting(Pass),
    /// `batch` is descending, so its last location is the next one. `has_more` means that another pass must follow.
    Sending {
        batch: Vec<Location>,
        has_more: bool,
    },
}

/// The disjoint ranges of keys that hold all candidates: one for each pattern, or for each pattern in each
/// key_partition. The numbers are indexes into the lists of the reader's interest.
#[derive(Debug)]
struct Ranges {
    patterns: Vec<usize>,
    /// `None` when the reader wants all key_partitions.
    key_partitions: Option<Vec<usize>>,
}

/// The progress of one walk through all ranges.
#[derive(Default, Debug)]
struct Pass {
    /// The number of finished ranges.
    range: usize,
    /// The first entry that the pass has not visited, when it has paused inside a range.
    paused_at: Option<KeyPlace>,
    /// The first candidates, in the reader's order.
    batch: BinaryHeap<Location>,
    /// The number of visited entries.
    entries: usize,
    /// The number of visited entries that the reader still needs, including those that do not fit into `batch`.
    candidates: usize,
}

impl Lookup {
    /// Begins a lookup of the values below `wanted_below`. Returns `None` when every key is a candidate.
    pub(super) fn new(retained: &Retained, interest: &Interest, wanted_below: &VBucketMap<Offset>) -> Option<Self> {
        let is_open = |pattern: &Pattern| pattern.literal_prefix().is_empty() && !is_exact(pattern);
        if !interest.is_narrowed() && interest.key.patterns.iter().any(is_open) {
            return None;
        }
        let mut below = wanted_below.clone();
        let mut values = 0;
        for ((vbucket, extent), below) in retained.extents().iter().zip(below.values_mut()) {
            *below = if interest.may_want_vbucket(vbucket) { extent.end.min(*below) } else { Offset::ZERO };
            values += if *below > Offset::ZERO { extent.values } else { 0 };
        }
        let ranges = Ranges::new(interest, &below);
        Some(Self { below, ranges, scan_cost: values * VALUE_COST, state: State::Collecting(Pass::default()) })
    }

    /// The first offset of a vbucket that the lookup does not cover.
    pub(super) fn end(&self, vbucket: VBucketId) -> Offset {
        *self.below.at(vbucket)
    }

    /// Finds the first candidate at or after `from`, which must never decrease. Subtracts its work from `limits`.
    pub(super) fn peek(
        &mut self,
        retained: &Retained,
        interest: &Interest,
        from: Location,
        limits: &mut Limits,
    ) -> Next {
        loop {
            let pass = match &mut self.state {
                State::Collecting(pass) => pass,
                State::Sending { batch, has_more } => {
                    while batch.pop_if(|location| *location < from).is_some() {}
                    match batch.last() {
                        Some(location) => return Next::At(*location),
                        None if !*has_more => return Next::End,
                        None => self.state = State::Collecting(Pass::default()),
                    }
                    continue;
                }
            };
            if pass.total_cost(self.ranges.len(), limits) > self.scan_cost {
                return Next::GivenUp;
            }
            let Some((key_partition, pattern)) = self.ranges.get(pass.range, interest) else {
                let mut batch = std::mem::take(&mut pass.batch).into_vec();
                batch.sort_unstable();
                batch.reverse();
                self.state = State::Sending { has_more: pass.candidates > batch.len(), batch };
                continue;
            };
            if limits.work == 0 {
                return Next::Paused;
            }
            let keys = pass.take_rest_of(pattern);
            let is_needed = |location: Location| location >= from && location.offset < *self.below.at(location.vbucket);
            match key_partition {
                None => pass.walk(retained.by_key(&keys), is_needed, limits),
                Some((vbucket, name)) => pass.walk(retained.in_partition(vbucket, name, &keys), is_needed, limits),
            }
        }
    }
}

impl Ranges {
    fn new(interest: &Interest, below: &VBucketMap<Offset>) -> Self {
        // The patterns are sorted by their prefix, and an exact pattern comes before the others with its prefix. So a
        // range can overlap only the last one that was kept.
        let mut patterns: Vec<(usize, &Pattern)> = Vec::new();
        for (number, pattern) in interest.key.patterns.iter().enumerate() {
            if patterns.last().is_none_or(|(_, last)| !covers(last, pattern)) {
                patterns.pop_if(|(_, last)| covers(pattern, last));
                patterns.push((number, pattern));
            }
        }
        let key_partitions = interest.vbuckets.as_ref().map(|vbuckets| {
            let covered = vbuckets.iter().enumerate().filter(|(_, vbucket)| *below.at(**vbucket) > Offset::ZERO);
            covered.map(|(number, _)| number).collect()
        });
        Self { patterns: patterns.iter().map(|(number, _)| *number).collect(), key_partitions }
    }

    fn len(&self) -> usize {
        self.patterns.len() * self.key_partitions.as_ref().map_or(1, Vec::len)
    }

    /// The key_partition and the pattern of a range. `None` after the last range.
    #[expect(clippy::indexing_slicing, reason = "`new` took the numbers from this interest, which never changes")]
    fn get<'a>(&self, range: usize, interest: &'a Interest) -> Option<(Option<KeyPartition<'a>>, &'a Pattern)> {
        if range >= self.len() {
            return None;
        }
        let key_partition = self.key_partitions.as_ref().zip(interest.vbuckets.as_ref()).map(|(numbers, vbuckets)| {
            let number = numbers[range / self.patterns.len()];
            (vbuckets[number], &*interest.key.key_partitions[number])
        });
        Some((key_partition, &interest.key.patterns[self.patterns[range % self.patterns.len()]]))
    }
}

/// A key_partition and its vbucket.
type KeyPartition<'a> = (VBucketId, &'a [u8]);

impl Pass {
    /// The least cost of this pass, of the later ones, and of reading the candidates.
    fn total_cost(&self, ranges: usize, limits: &Limits) -> usize {
        let passes = self.candidates.div_ceil(limits.batch_len).max(1);
        (ranges * SEEK_COST + self.entries).saturating_mul(passes).saturating_add(self.candidates * VALUE_COST)
    }

    /// The keys of the current range that the pass has not visited.
    fn take_rest_of(&mut self, pattern: &Pattern) -> KeyRange {
        let prefix = pattern.literal_prefix();
        let first = self.paused_at.take().unwrap_or_else(|| KeyPlace::before(prefix));
        let end = if is_exact(pattern) { Some([prefix, &[0]].concat()) } else { after_prefix(prefix) };
        KeyRange { first, end }
    }

    /// Visits the entries of the current range, until they end or the poll has done enough work.
    fn walk<P: FnOnce() -> KeyPlace>(
        &mut self,
        entries: impl Iterator<Item = (P, Location)>,
        is_needed: impl Fn(Location) -> bool,
        limits: &mut Limits,
    ) {
        for (place, location) in entries {
            if limits.work == 0 {
                self.paused_at = Some(place());
                return;
            }
            limits.spend(1);
            self.entries += 1;
            if is_needed(location) {
                self.offer(location, limits);
            }
        }
        // Pay for the seek last, so that each call visits an entry or finishes a range.
        limits.spend(SEEK_COST);
        self.range += 1;
    }

    fn offer(&mut self, candidate: Location, limits: &Limits) {
        self.candidates += 1;
        if self.batch.len() < limits.batch_len {
            self.batch.push(candidate);
        } else if let Some(mut last) = self.batch.peek_mut().filter(|last| candidate < **last) {
            *last = candidate;
        }
    }
}

fn is_exact(pattern: &Pattern) -> bool {
    pattern.kind() == PatternKind::Exact
}

/// Whether the range of keys of `wide` includes that of `narrow`, which is another pattern.
fn covers(wide: &Pattern, narrow: &Pattern) -> bool {
    !is_exact(wide) && narrow.literal_prefix().starts_with(wide.literal_prefix())
}

/// The first key after all keys that begin with `prefix`. `None` when there is no such key.
fn after_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
    *end.last_mut()? += 1;
    Some(end)
}

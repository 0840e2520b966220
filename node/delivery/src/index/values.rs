//! The sorted list of values that the pattern index stores for each pattern, and the union of such lists.
//!
//! One message may match a pattern with ten thousand subscribers, and another pattern with only one. So [`Hits`] does
//! not sort all values that it finds. It keeps a long list as it is, because that list is already sorted and without
//! repetitions. Only the other values are sorted and looked up in the long list.

use smallvec::SmallVec;

use super::text_map::Slot;

/// The sorted values that the index stores for one pattern, such as interest ids. Most patterns have one or two values,
/// which need no allocation.
#[derive(Debug)]
pub(super) struct Values<V>(SmallVec<V, 2>);

impl<V: Copy + Ord> Values<V> {
    /// Adds `value`. Returns false if it was present.
    pub(super) fn insert(&mut self, value: V) -> bool {
        let Err(at) = self.0.binary_search(&value) else { return false };
        self.0.insert(at, value);
        true
    }

    /// Removes `value`. Returns false if it was not present.
    pub(super) fn remove(&mut self, value: V) -> bool {
        let Ok(at) = self.0.binary_search(&value) else { return false };
        self.0.remove(at);
        if self.0.len() <= self.0.capacity() / 4 {
            self.0.shrink_to_fit();
        }
        true
    }

    /// Panics when the values are not ascending. Returns their number.
    pub(super) fn check_invariants(&self) -> usize {
        assert!(self.0.is_sorted_by(|left, right| left < right), "values out of order");
        self.0.len()
    }
}

impl<V> Default for Values<V> {
    fn default() -> Self {
        Self(SmallVec::new())
    }
}

impl<V: Copy + Ord> Slot for Values<V> {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Collects the values of all patterns that match one message key. Appends them to a vector, which may already hold
/// other values.
pub(super) struct Hits<'a, V> {
    out: &'a mut Vec<V>,
    /// The length that `out` had before this lookup.
    start: usize,
    /// The length of the sorted, duplicate-free list that begins at `out[start]`. `finish` sorts only the values after
    /// this list.
    sorted: usize,
}

impl<'a, V: Copy + Ord> Hits<'a, V> {
    pub(super) fn new(out: &'a mut Vec<V>) -> Self {
        let start = out.len();
        Self { out, start, sorted: 0 }
    }

    /// Adds a list of values. Some of them may be present already.
    pub(super) fn add(&mut self, values: &Values<V>) {
        let count = values.0.len();
        self.out.extend_from_slice(&values.0);
        // `finish` sorts all values except those of the first list, so it is fastest when a long list comes first. But
        // moving a list to the front shifts all values. So move the new list only if it is at least twice as long as
        // the first one. That happens O(log n) times.
        if count / 2 >= self.sorted.max(1) || self.sorted == 0 {
            self.sorted = count;
            self.found().rotate_right(count);
        }
    }

    /// Removes repeated values, so that each value remains once.
    pub(super) fn finish(mut self) {
        let sorted = self.sorted;
        let (sorted, rest) = self.found().split_at_mut(sorted);
        if rest.is_empty() {
            return;
        }
        rest.sort_unstable();
        let rest_len = keep_new_values(sorted, rest);
        self.out.truncate(self.start + self.sorted + rest_len);
    }

    #[expect(clippy::indexing_slicing, reason = "`start` is an earlier length of `out`, which never shrinks below it")]
    fn found(&mut self) -> &mut [V] {
        &mut self.out[self.start..]
    }
}

/// Finds the distinct values of `rest` that are not in `sorted`, and moves them to the front of `rest`. Returns how
/// many there are. Both slices must be in ascending order.
#[expect(clippy::indexing_slicing, reason = "kept <= at < rest.len(), and kept - 1 is looked at only when kept > 0")]
fn keep_new_values<V: Copy + Ord>(sorted: &[V], rest: &mut [V]) -> usize {
    let mut kept = 0;
    for at in 0..rest.len() {
        let value = rest[at];
        let is_repeated = kept > 0 && rest[kept - 1] == value;
        if !is_repeated && sorted.binary_search(&value).is_err() {
            rest[kept] = value;
            kept += 1;
        }
    }
    kept
}

//! A map of byte strings. It finds all entries that are a suffix of a given text.
//!
//! A search makes one hash lookup for each distinct length of the stored strings. It skips lengths above that of the
//! given text. Real patterns have few distinct lengths. At worst, there are as many lengths as bytes in the longest
//! pattern.
//!
//! **Invariant:** `lengths` holds the number of entries of each length, ascending. No entry has an empty slot.

use foldhash::HashMap;

/// A collection of values that a [`TextMap`] or [`PrefixTree`](super::prefix_tree::PrefixTree) stores under one key.
/// Both containers remove a slot when it becomes empty.
pub(super) trait Slot: Default {
    /// Whether the slot holds no value.
    fn is_empty(&self) -> bool;
}

/// A hash table that maps each byte string to a [`Slot`], which is a collection of values.
#[derive(Debug)]
pub(super) struct TextMap<T> {
    /// The values of each stored text. Only `check_invariants` iterates over this table, so its arbitrary order affects
    /// no result.
    slots: HashMap<Box<[u8]>, T>,
    lengths: Vec<LengthCount>,
}

/// How many stored texts are `length` bytes long.
#[derive(Debug)]
struct LengthCount {
    length: usize,
    count: usize,
}

impl<T: Slot> TextMap<T> {
    pub(super) fn get(&self, text: &[u8]) -> Option<&T> {
        self.slots.get(text)
    }

    /// Finds the stored texts that are a suffix of `text`, shortest first. Yields the values of each, and the part of
    /// `text` before that suffix.
    pub(super) fn suffixes_of<'a>(&'a self, text: &'a [u8]) -> impl Iterator<Item = (&'a T, &'a [u8])> {
        self.lengths_within(text).filter_map(|length| {
            let (rest, suffix) = text.split_at_checked(text.len() - length)?;
            Some((self.slots.get(suffix)?, rest))
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// The values under this text. For a new text, creates an empty entry, to which the caller must add a value.
    pub(super) fn get_or_default(&mut self, text: &[u8]) -> &mut T {
        if !self.slots.contains_key(text) {
            self.count_length(text.len());
        }
        self.slots.entry(text.into()).or_default()
    }

    /// Calls `remove` with the values under this text, and drops the entry if none is left. Returns the result of
    /// `remove`, or false if there is no entry.
    pub(super) fn edit(&mut self, text: &[u8], remove: impl FnOnce(&mut T) -> bool) -> bool {
        let Some(slot) = self.slots.get_mut(text) else { return false };
        let is_removed = remove(slot);
        if slot.is_empty() {
            self.slots.remove(text);
            self.discount_length(text.len());
            self.shrink();
        }
        is_removed
    }

    /// Number of entries that fit without an allocation.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.slots.capacity()
    }

    /// Panics when an invariant is broken. Calls `check` with each slot.
    pub(super) fn check_invariants(&self, mut check: impl FnMut(&T)) {
        assert!(self.lengths.is_sorted_by(|left, right| left.length < right.length), "lengths out of order");
        let mut counts = std::collections::BTreeMap::<usize, usize>::new();
        for (text, slot) in &self.slots {
            assert!(!slot.is_empty(), "an empty slot is kept");
            *counts.entry(text.len()).or_default() += 1;
            check(slot);
        }
        assert!(
            counts.into_iter().eq(self.lengths.iter().map(|entry| (entry.length, entry.count))),
            "lengths do not count the entries"
        );
    }

    /// The distinct lengths of the stored texts, ascending. Omits lengths above that of `text`.
    fn lengths_within(&self, text: &[u8]) -> impl Iterator<Item = usize> {
        let length_max = text.len();
        self.lengths.iter().map(|entry| entry.length).take_while(move |length| *length <= length_max)
    }

    fn count_length(&mut self, length: usize) {
        let at = self.lengths.partition_point(|entry| entry.length < length);
        match self.lengths.get_mut(at) {
            Some(entry) if entry.length == length => entry.count += 1,
            Some(_) | None => self.lengths.insert(at, LengthCount { length, count: 1 }),
        }
    }

    fn discount_length(&mut self, length: usize) {
        let at = self.lengths.partition_point(|entry| entry.length < length);
        let Some(entry) = self.lengths.get_mut(at) else { unreachable!("no text of length {length} is counted") };
        debug_assert_eq!(entry.length, length);
        entry.count -= 1;
        if entry.count == 0 {
            self.lengths.remove(at);
        }
    }

    /// Shrinks the hash table when it is less than an eighth full. Leaves room for twice the entries, so that the next
    /// insert does not allocate.
    fn shrink(&mut self) {
        if self.slots.len() < self.slots.capacity() / 8 {
            self.slots.shrink_to(self.slots.len() * 2);
        }
    }
}

impl<T> Default for TextMap<T> {
    fn default() -> Self {
        Self { slots: HashMap::default(), lengths: Vec::new() }
    }
}

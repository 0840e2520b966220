//! A sorted list whose order the caller supplies. An entry of a `BTreeSet` would have to own or share its key.
//!
//! The entries lie in chunks, so a change moves at most one chunk, and rarely the list of chunks.

/// A chunk splits at this length.
const CHUNK_MAX: usize = 256;

/// Each method takes `is_before`, which must be true for the entries up to some place, and false for all others.
#[derive(Debug)]
pub(super) struct Sorted<T> {
    /// No chunk is empty.
    chunks: Vec<Vec<T>>,
}

impl<T> Default for Sorted<T> {
    fn default() -> Self {
        Self { chunks: Vec::new() }
    }
}

impl<T: Copy + PartialEq + std::fmt::Debug> Sorted<T> {
    pub(super) fn insert(&mut self, entry: T, is_before: impl Fn(T) -> bool) {
        let (number, at) = self.find(is_before);
        let Some(chunk) = self.chunks.get_mut(number) else { return self.chunks = vec![vec![entry]] };
        chunk.insert(at, entry);
        if chunk.len() == CHUNK_MAX {
            let second = chunk.split_off(CHUNK_MAX / 2);
            self.chunks.insert(number + 1, second);
        }
    }

    /// Removes `entry`, which must be the first one that is not before.
    pub(super) fn remove(&mut self, entry: T, is_before: impl Fn(T) -> bool) {
        let (number, at) = self.find(is_before);
        let Some(chunk) = self.chunks.get_mut(number) else { unreachable!("{entry:?} is in an empty list") };
        assert_eq!(chunk.remove(at), entry, "the list is not in the caller's order");
        if chunk.is_empty() {
            self.chunks.remove(number);
            return;
        }
        if chunk.len() <= chunk.capacity() / 4 {
            chunk.shrink_to(2 * chunk.len());
        }
        self.merge_if_small(number);
        if number > 0 {
            self.merge_if_small(number - 1);
        }
    }

    /// The entries that are not before.
    pub(super) fn from<F: Fn(T) -> bool>(&self, is_before: F) -> impl Iterator<Item = T> + use<'_, T, F> {
        let (number, at) = self.find(is_before);
        self.chunks.iter().skip(number).flatten().skip(at).copied()
    }

    /// The chunk and the index of the first entry that is not before. Without such an entry, the end of the last chunk.
    fn find(&self, is_before: impl Fn(T) -> bool) -> (usize, usize) {
        let Some((last, others)) = self.chunks.split_last() else { return (0, 0) };
        let number = others.partition_point(|chunk| chunk.last().copied().is_some_and(&is_before));
        (number, others.get(number).unwrap_or(last).partition_point(|entry| is_before(*entry)))
    }

    /// Merges a chunk with the next one.
    fn merge_if_small(&mut self, number: usize) {
        if let Some([first, second]) = self.chunks.get_mut(number..number + 2)
            && first.len() + second.len() <= CHUNK_MAX / 2
        {
            first.append(second);
            self.chunks.remove(number + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn behaves_as_a_set(runs in proptest::collection::vec((any::<bool>(), 0_u32..2_000, 1_usize..4), 1..20)) {
            let mut sorted = Sorted::default();
            let mut model = BTreeSet::new();
            for (is_insert, first, step) in runs {
                for number in (first..first + 700).step_by(step) {
                    if is_insert && model.insert(number) {
                        sorted.insert(number, |other| other < number);
                    } else if !is_insert && model.remove(&number) {
                        sorted.remove(number, |other| other < number);
                    }
                }
                for from in [0, first + 350, 3_000] {
                    prop_assert!(sorted.from(|other| other < from).eq(model.range(from..).copied()));
                }
                let fits = |chunk: &Vec<u32>| chunk.len() < CHUNK_MAX && chunk.capacity() <= 4 * chunk.len();
                prop_assert!(sorted.chunks.iter().all(fits));
            }
        }
    }
}

//! Sets of message numbers.

use std::collections::VecDeque;

/// A set of numbers: a bit for each, up to the highest.
#[derive(Default)]
pub(crate) struct Numbers {
    words: VecDeque<u64>,
    /// The number of dropped words. The set contains all their numbers.
    dropped: u64,
}

impl Numbers {
    /// Adds a number. Returns false when the number is already in the set.
    pub(crate) fn insert(&mut self, number: u64) -> bool {
        let Some(at) = self.word_of(number).filter(|_| !self.contains(number)) else { return false };
        self.words.resize(self.words.len().max(at + 1), 0);
        if let Some(word) = self.words.get_mut(at) {
            *word |= bit_of(number);
        }
        true
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.word_of(number).is_none_or(|at| self.words.get(at).is_some_and(|word| word & bit_of(number) != 0))
    }

    pub(crate) fn len(&self) -> u64 {
        self.dropped * 64 + self.words.iter().map(|word| u64::from(word.count_ones())).sum::<u64>()
    }

    /// Frees the whole words below `end`. Their numbers then count as contained.
    pub(super) fn fill_below(&mut self, end: u64) {
        if let Some(at) = self.word_of(end) {
            self.words.drain(..at.min(self.words.len()));
            self.dropped = end / 64;
        }
    }

    fn word_of(&self, number: u64) -> Option<usize> {
        usize::try_from((number / 64).checked_sub(self.dropped)?).ok()
    }
}

fn bit_of(number: u64) -> u64 {
    1 << (number % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filled_numbers_take_no_memory() {
        let mut numbers = Numbers::default();
        numbers.insert(6_401);
        numbers.fill_below(6_400);
        assert_eq!(numbers.words.len(), 1);
        assert_eq!([5, 6_400, 6_401].map(|number| numbers.insert(number)), [false, true, false]);
    }
}

//! Finds the pairs of a user and a key with the most bytes, in bounded memory.
//!
//! A full table drops its lighter half. A new entry may have been dropped before, so its rank begins at the highest dropped
//! rank. Thus a heavy pair that comes late still displaces the old ones. Reports have only the bytes since an entry's
//! creation, so the table never overstates a pair. This is the algorithm Space-Saving, with evictions in batches.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::BuildHasher as _;

use super::Usage;
use super::report::ROWS_MAX;
use crate::worker::Excerpt;

/// A pair with more than 2 / `ENTRIES_MAX` of all bytes is always in the table.
pub(super) const ENTRIES_MAX: usize = 256;

#[derive(Clone, Copy)]
pub(super) struct Amount {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

#[derive(Default)]
pub(super) struct Heavy {
    /// By a keyed hash of the pair, so that a look-up allocates nothing.
    entries: HashMap<u64, Entry>,
    dropped_rank: u64,
}

struct Entry {
    user: String,
    key: Option<Excerpt>,
    amount: Amount,
    rank: u64,
}

impl Heavy {
    pub(super) fn add(&mut self, user: &str, key: Option<&[u8]>, amount: Amount) {
        let hash = self.entries.hasher().hash_one((user, key));
        if let Some(entry) = self.entries.get_mut(&hash) {
            entry.amount.messages += amount.messages;
            entry.amount.bytes += amount.bytes;
            entry.rank += amount.bytes;
            return;
        }
        if self.len() >= ENTRIES_MAX {
            let mut ranks: Vec<_> = self.entries.values().map(|entry| entry.rank).collect();
            self.dropped_rank = *ranks.select_nth_unstable(ENTRIES_MAX / 2).1;
            self.entries.retain(|_, entry| entry.rank > self.dropped_rank);
        }
        let rank = self.dropped_rank + amount.bytes;
        self.entries.insert(hash, Entry { user: user.to_owned(), key: key.map(Excerpt::of_key), amount, rank });
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The heaviest pairs, with their amounts divided by `divisor`.
    pub(super) fn heaviest(&self, divisor: f64) -> Vec<Usage> {
        let mut entries: Vec<_> = self.entries.values().collect();
        entries.sort_unstable_by_key(|entry| Reverse(entry.amount.bytes));
        let usage = |entry: &Entry| Usage {
            user: entry.user.clone(),
            key: entry.key.clone(),
            messages: entry.amount.messages as f64 / divisor,
            bytes: entry.amount.bytes as f64 / divisor,
        };
        entries.into_iter().take(ROWS_MAX).map(usage).collect()
    }
}

//! Finds the unsettled jobs of one vbucket by their offsets.
//!
//! Jobs arrive with ascending offsets, and mostly leave in that order. So they are in a sorted list, where a settled job
//! leaves an empty entry. The list has pages, so that its growth and its compaction never visit more than one page.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use broky_proto::id::Offset;

use crate::jobs::Job;
use crate::pool::Key;

const PAGE_ENTRIES: usize = 1_024;
/// A page removes empty entries from its middle only when it has at least this many entries.
const COMPACT_MIN: usize = 64;
/// The newest page keeps the memory for this many entries.
const KEPT_ENTRIES: usize = 256;

#[derive(Default)]
pub(super) struct ByOffset {
    /// The pages that were full, by their lowest possible offset. Each has a job.
    older: BTreeMap<Offset, Page>,
    newest: Page,
    /// The lowest possible offset in `newest`.
    newest_from: Offset,
    len: usize,
}

#[derive(Default)]
struct Page {
    /// An entry has `None` when its job is settled. The first entry has a job.
    entries: VecDeque<(Offset, Option<Key<Job>>)>,
    /// The number of entries without a job.
    settled: usize,
}

impl ByOffset {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a job. Offsets must ascend.
    #[inline]
    pub(super) fn push(&mut self, offset: Offset, key: Key<Job>) {
        if self.newest.entries.len() == PAGE_ENTRIES {
            self.older.insert(self.newest_from, std::mem::take(&mut self.newest));
            self.newest_from = offset;
        }
        self.newest.entries.push_back((offset, Some(key)));
        self.len += 1;
    }

    pub(super) fn find(&self, offset: Offset) -> Option<Key<Job>> {
        let page = if offset >= self.newest_from { &self.newest } else { self.older.range(..=offset).next_back()?.1 };
        page.entries.get(page.index_of(offset)?)?.1
    }

    /// Removes the job at an offset, if there is one.
    pub(super) fn remove(&mut self, offset: Offset) {
        if offset >= self.newest_from {
            self.len -= usize::from(self.newest.remove(offset, KEPT_ENTRIES));
        } else if let Some((&from, page)) = self.older.range_mut(..=offset).next_back() {
            self.len -= usize::from(page.remove(offset, COMPACT_MIN));
            if page.entries.is_empty() {
                self.older.remove(&from);
            }
        }
    }

    /// The jobs from an offset on.
    pub(super) fn starting_at(&self, from: Offset) -> impl Iterator<Item = (Offset, Key<Job>)> {
        let first = self.older.range(..=from).next_back();
        let later = self.older.range((Bound::Excluded(from), Bound::Unbounded));
        let pages = first.into_iter().chain(later).map(|(_, page)| page).chain([&self.newest]);
        let entries = pages.flat_map(move |page| page.entries.range(page.index_from(from)..));
        entries.filter_map(|(offset, key)| Some((*offset, (*key)?)))
    }

    /// The jobs before an offset, the latest first.
    pub(super) fn before(&self, end: Offset) -> impl Iterator<Item = Key<Job>> {
        let pages = self.older.range(..end).map(|(_, page)| page).chain([&self.newest]);
        pages.flat_map(move |page| page.entries.range(..page.index_from(end))).rev().filter_map(|(_, key)| *key)
    }
}

impl Page {
    /// Returns whether the offset had a job. The page keeps the memory for `kept_entries`.
    fn remove(&mut self, offset: Offset, kept_entries: usize) -> bool {
        if self.index_of(offset).and_then(|index| self.entries.get_mut(index)?.1.take()).is_none() {
            return false;
        }
        self.settled += 1;
        let entries = &mut self.entries;
        while entries.pop_front_if(|(_, job)| job.is_none()).is_some() {
            self.settled -= 1;
        }
        if entries.len() >= COMPACT_MIN && self.settled > entries.len() / 2 {
            entries.retain(|(_, job)| job.is_some());
            self.settled = 0;
        }
        if entries.capacity() > kept_entries && entries.len() < entries.capacity() / 8 {
            entries.shrink_to(kept_entries.max(2 * entries.len()));
        }
        true
    }

    fn index_of(&self, offset: Offset) -> Option<usize> {
        let (first, _) = *self.entries.front()?;
        if offset < first {
            return None;
        }
        // Fast path: if the entries have consecutive offsets, the index is `offset - first`. That is usual when every
        // message matches the group's patterns.
        let guess = usize::try_from(offset.since(first)).unwrap_or(usize::MAX);
        if self.entries.get(guess).is_some_and(|(at, _)| *at == offset) {
            return Some(guess);
        }
        self.entries.binary_search_by_key(&offset, |(at, _)| *at).ok()
    }

    /// The index of the first entry at or after an offset.
    fn index_from(&self, from: Offset) -> usize {
        // Each range of acknowledgements starts at the first entry.
        if self.entries.front().is_none_or(|(first, _)| from <= *first) {
            return 0;
        }
        self.entries.partition_point(|(at, _)| *at < from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Pool;

    #[test]
    fn small_pages_behave_like_one_sorted_map() {
        for count in [2_000, 20_000] {
            let mut pool = Pool::default();
            let mut model: BTreeMap<_, _> = (0..count).map(|it| (Offset(2 * it), pool.insert(()).cast())).collect();
            let mut list = ByOffset::default();
            model.iter().for_each(|(offset, key)| list.push(*offset, *key));
            assert!(list.older.values().chain([&list.newest]).all(|page| page.entries.capacity() <= PAGE_ENTRIES));
            for step in 0..2 * count {
                let offset = Offset(step * 7_919 % (2 * count));
                if step % (count / 3) == 0 {
                    assert!(list.starting_at(offset).eq(model.range(offset..).map(|(at, key)| (*at, *key))));
                    assert!(list.before(offset).eq(model.range(..offset).rev().map(|(_, key)| *key)));
                }
                assert_eq!(list.find(offset), model.remove(&offset));
                list.remove(offset);
                assert_eq!(list.len(), model.len());
            }
            assert!(list.older.is_empty());
        }
    }
}

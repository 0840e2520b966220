//! A slab that grows and shrinks by pages, for the jobs and messages of an owner.
//!
//! One slab doubles by copying, which takes 250 ms for a million jobs. Here, no call copies or frees more than one page of
//! entries. New entries fill the lowest page with room, so the higher pages become empty after a burst.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slab::Slab;

const PAGE_ENTRIES: usize = 512;

/// Stores values under small indexes. An index is valid until its value is removed.
pub struct PagedSlab<T> {
    /// The first page grows by doubling, so a small table stays small. Each other page has memory only while it has values.
    pages: Vec<Slab<T>>,
    /// The numbers of the pages that are not full.
    open: BinaryHeap<Reverse<usize>>,
    /// The page that became empty last. A table whose length swings around a page's end reuses it.
    spare: Slab<T>,
    len: usize,
}

impl<T> Default for PagedSlab<T> {
    fn default() -> Self {
        Self { pages: Vec::new(), open: BinaryHeap::new(), spare: Slab::new(), len: 0 }
    }
}

impl<T> PagedSlab<T> {
    /// Adds the value that `make` returns for a free index. Returns that index.
    #[inline]
    pub fn insert_with(&mut self, make: impl FnOnce(usize) -> T) -> usize {
        let number = match self.open.peek() {
            Some(Reverse(number)) => *number,
            None => self.add_page(),
        };
        let Some(page) = self.pages.get_mut(number) else { unreachable!("page {number} is open, and missing") };
        if number > 0 && page.is_empty() {
            *page = std::mem::take(&mut self.spare);
            page.reserve_exact(PAGE_ENTRIES);
        }
        let index = number * PAGE_ENTRIES + page.vacant_key();
        page.insert(make(index));
        if page.len() == PAGE_ENTRIES {
            self.open.pop();
        }
        self.len += 1;
        index
    }

    /// Removes a value.
    ///
    /// # Panics
    /// The index has no value.
    #[inline]
    pub fn remove(&mut self, index: usize) -> T {
        let number = index / PAGE_ENTRIES;
        let Some(page) = self.pages.get_mut(number) else { unreachable!("index {index} has no page") };
        if page.len() == PAGE_ENTRIES {
            self.open.push(Reverse(number));
        }
        let value = page.remove(index % PAGE_ENTRIES);
        if number > 0 && page.is_empty() {
            self.spare = std::mem::take(page);
        }
        self.len -= 1;
        value
    }

    /// The value at an index, if there is one.
    #[inline]
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&T> {
        self.pages.get(index / PAGE_ENTRIES)?.get(index % PAGE_ENTRIES)
    }

    /// Like [`PagedSlab::get`], for a change.
    #[inline]
    pub fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        self.pages.get_mut(index / PAGE_ENTRIES)?.get_mut(index % PAGE_ENTRIES)
    }

    /// The number of values.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there is no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The values, by ascending indexes.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        self.iter_from(0)
    }

    /// Like [`PagedSlab::iter`], from the index `first` on.
    pub fn iter_from(&self, first: usize) -> impl Iterator<Item = (usize, &T)> {
        let pages = self.pages.iter().enumerate().skip(first / PAGE_ENTRIES);
        pages
            .flat_map(|(number, page)| page.iter().map(move |(at, value)| (number * PAGE_ENTRIES + at, value)))
            .skip_while(move |(index, _)| *index < first)
    }

    /// Like [`PagedSlab::iter`], for changes.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (usize, &mut T)> {
        let pages = self.pages.iter_mut().enumerate();
        pages.flat_map(|(number, page)| page.iter_mut().map(move |(at, value)| (number * PAGE_ENTRIES + at, value)))
    }

    /// Takes the values out. The iterator frees each page after its last value.
    pub fn into_values(self) -> impl Iterator<Item = T> {
        self.pages.into_iter().flatten().map(|(_, value)| value)
    }

    #[cold]
    fn add_page(&mut self) -> usize {
        let number = self.pages.len();
        self.pages.push(Slab::new());
        self.open.push(Reverse(number));
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_comes_and_goes_by_pages() {
        for count in [2_000, 20_000] {
            let mut slab = PagedSlab::default();
            for _ in 0..2 {
                let indexes: Vec<_> = (0..count).map(|_| slab.insert_with(|index| index)).collect();
                assert_eq!(slab.pages.len(), usize::div_ceil(count, PAGE_ENTRIES));
                assert!(slab.pages.iter().all(|page| page.capacity() == PAGE_ENTRIES));
                assert_eq!(slab.iter().filter(|(index, value)| index == *value).count(), count);
                for index in indexes {
                    assert_eq!(slab.remove(index), index);
                    assert_eq!(slab.get(index), None);
                }
                assert_eq!(slab.pages.iter().map(Slab::capacity).sum::<usize>(), PAGE_ENTRIES);
            }
        }
    }
}

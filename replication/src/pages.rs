//! A table from producer ids to entries that can hold millions, and still changes in short steps.
//!
//! The table is a list of hash tables, its *pages*. New and changed entries go to the last page. So each page covers a range of
//! offsets, and the search for old or for new entries visits only a few pages. A page that is full and large enough is closed
//! instead of grown. That keeps the pages dense, and bounds each rehash.
//!
//! **Invariant:** an id is in at most one page, and the offset of its entry is within the bounds of that page.

use std::cmp::Reverse;
use std::ops::Range;

use broky_proto::id::{Offset, ProducerId};

/// A full page is closed when it has this many entries, and this fraction of the table. A search for an unknown id visits each page.
const PAGE_ENTRIES_MIN: usize = 448;
const PAGE_DIVISOR: usize = 5;

/// Clients choose the ids, so the hash has a random seed.
#[expect(clippy::disallowed_types, reason = "each result of an iteration is sorted, or has no order")]
type Table<V> = std::collections::HashMap<ProducerId, V, foldhash::fast::RandomState>;

pub(crate) trait Entry: Sized {
    /// A page with this many entries is closed. It is the capacity of a hash table: seven eighths of a power of two.
    const PAGE_ENTRIES_MAX: usize;

    /// The offset of the entry's newest message. `page_start` is at most that offset.
    fn offset(&self, page_start: Offset) -> Offset;

    /// Whether a page that starts at `page_start` can take an entry with this offset.
    fn fits(page_start: Offset, offset: Offset) -> bool;
}

#[derive(Clone, Debug)]
struct Page<V> {
    offsets: Range<Offset>,
    /// The most entries since the table was last shrunk. Its capacity would depend on the seed, and a simulation must repeat.
    len_max: usize,
    entries: Table<V>,
}

#[derive(Clone, Debug)]
pub(crate) struct Pages<V> {
    closed: Vec<Page<V>>,
    last: Page<V>,
    closed_len: usize,
    closed_bytes: usize,
}

impl<V: Entry> Pages<V> {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.closed_len + self.last.entries.len()
    }

    /// The memory of the hash tables.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.closed_bytes + self.last.bytes()
    }

    /// The entry of an id, and its offset.
    #[inline]
    pub(crate) fn get(&self, id: ProducerId) -> Option<(&V, Offset)> {
        let mut pages = std::iter::once(&self.last).chain(self.closed.iter().rev());
        pages.find_map(|page| page.entries.get(&id).map(|entry| (entry, entry.offset(page.offsets.start))))
    }

    /// Calls `change` with the entry of an id. It may raise the entry's offset.
    #[inline(always)]
    pub(crate) fn change<T>(&mut self, id: ProducerId, change: impl FnOnce(&mut V) -> T) -> Option<T> {
        let Page { offsets, entries, .. } = &mut self.last;
        if let Some(entry) = entries.get_mut(&id) {
            let result = change(entry);
            offsets.end = offsets.end.max(entry.offset(offsets.start).plus(1));
            return Some(result);
        }
        let mut pages = self.closed.iter_mut().rev();
        let (entry, offsets) = pages.find_map(|page| Some((page.entries.get_mut(&id)?, &page.offsets)))?;
        let result = change(entry);
        if entry.offset(offsets.start) >= offsets.end {
            let (entry, offset) = self.remove_closed(id)?;
            self.insert(id, offset, entry);
        }
        Some(result)
    }

    /// Adds an id that the table lacks. `offset` is the offset of the entry.
    pub(crate) fn insert(&mut self, id: ProducerId, offset: Offset, entry: V) {
        let len = self.last.entries.len();
        let is_large = len >= PAGE_ENTRIES_MIN.max(self.len() / PAGE_DIVISOR) && slots_for(len + 1) > slots_for(len);
        if len > 0 && (is_large || len >= V::PAGE_ENTRIES_MAX || !V::fits(self.last.offsets.start, offset)) {
            let mut page = std::mem::take(&mut self.last);
            page.offsets = page.bounds();
            self.closed.push(page);
            self.recount();
        }
        let Range { start, end } =
            if self.last.entries.is_empty() { offset..offset } else { self.last.offsets.clone() };
        self.last.offsets = start.min(offset)..end.max(offset.plus(1));
        self.last.entries.insert(id, entry);
        self.last.len_max = self.last.len_max.max(self.last.entries.len());
    }

    pub(crate) fn remove(&mut self, id: ProducerId) -> Option<V> {
        self.last.entries.remove(&id).or_else(|| Some(self.remove_closed(id)?.0))
    }

    /// The entries with these offsets, in no order.
    pub(crate) fn within(&self, offsets: Range<Offset>) -> impl Iterator<Item = (Offset, ProducerId, &V)> {
        let Range { start, end } = offsets;
        let pages = self.pages().filter(move |page| page.offsets.start < end && start < page.offsets.end);
        pages.flat_map(Page::iter).filter(move |(offset, ..)| offsets.contains(offset))
    }

    /// An offset above `from`, with about `count` entries between the two. `None` when no more than `count` entries follow `from`.
    pub(crate) fn end_of(&self, from: Offset, count: usize) -> Option<Offset> {
        let mut offsets = Vec::new();
        for page in self.pages().filter(|page| self.len() > count && from < page.offsets.end) {
            offsets.extend(page.iter().map(|(offset, ..)| offset).filter(|offset| *offset >= from));
            if offsets.len() > count {
                return Some(from.plus(1).max(*offsets.select_nth_unstable(count).1));
            }
        }
        None
    }

    /// An offset from which on there are at most about `count` entries.
    pub(crate) fn start_of_newest(&self, count: usize) -> Offset {
        let mut offsets = Vec::new();
        for page in std::iter::once(&self.last).chain(self.closed.iter().rev()).filter(|_| self.len() > count) {
            offsets.extend(page.iter().map(|(offset, ..)| Reverse(offset)));
            if offsets.len() > count {
                return offsets.select_nth_unstable(count).1.0.plus(1);
            }
        }
        Offset::ZERO
    }

    /// Removes the entries from an offset on, and returns them in ascending order.
    pub(crate) fn take_from(&mut self, from: Offset) -> Vec<(Offset, ProducerId, V)> {
        let mut taken = Vec::new();
        for page in self.closed.iter_mut().chain([&mut self.last]).filter(|page| from < page.offsets.end) {
            let start = page.offsets.start;
            page.offsets.end = from;
            let entries = page.entries.extract_if(|_, entry| entry.offset(start) >= from);
            taken.extend(entries.map(|(id, entry)| (entry.offset(start), id, entry)));
        }
        self.recount();
        taken.sort_unstable_by_key(|(offset, id, _)| (*offset, *id));
        taken
    }

    /// Removes the entries of one page that lie below an offset, and passes them to `forget`. Returns false when no page may have one.
    pub(crate) fn forget_below(&mut self, below: Offset, mut forget: impl FnMut(V)) -> bool {
        let is_old = |page: &&mut Page<V>| page.offsets.start < below && !page.entries.is_empty();
        let Some(page) = self.closed.iter_mut().chain([&mut self.last]).find(is_old) else { return false };
        let start = std::mem::replace(&mut page.offsets.start, below);
        page.entries.extract_if(|_, entry| entry.offset(start) < below).for_each(|(_, entry)| forget(entry));
        page.shrink();
        self.recount();
        true
    }

    fn pages(&self) -> impl Iterator<Item = &Page<V>> {
        self.closed.iter().chain([&self.last])
    }

    fn remove_closed(&mut self, id: ProducerId) -> Option<(V, Offset)> {
        let page = self.closed.iter_mut().rev().find(|page| page.entries.contains_key(&id))?;
        let entry = page.entries.remove(&id)?;
        let offset = entry.offset(page.offsets.start);
        // Otherwise a few idle producers would keep the room of all those that have moved on.
        if page.entries.len() < page.len_max / 4 {
            page.shrink();
        }
        self.recount();
        Some((entry, offset))
    }

    fn recount(&mut self) {
        self.closed.retain(|page| !page.entries.is_empty());
        self.closed_len = self.closed.iter().map(|page| page.entries.len()).sum();
        self.closed_bytes = self.closed.iter().map(Page::bytes).sum();
    }
}

impl<V: Entry> Page<V> {
    fn iter(&self) -> impl Iterator<Item = (Offset, ProducerId, &V)> {
        self.entries.iter().map(|(id, entry)| (entry.offset(self.offsets.start), *id, entry))
    }

    fn bounds(&self) -> Range<Offset> {
        let offsets = || self.iter().map(|(offset, ..)| offset);
        offsets().min().unwrap_or_default()..offsets().max().unwrap_or_default().plus(1)
    }

    fn shrink(&mut self) {
        self.entries.shrink_to_fit();
        self.len_max = self.entries.len();
    }

    /// Each slot has a control byte.
    #[inline]
    fn bytes(&self) -> usize {
        slots_for(self.len_max) * (size_of::<(ProducerId, V)>() + 1)
    }
}

/// A hash table has a power of two slots, and fills seven eighths of them.
#[inline]
fn slots_for(len: usize) -> usize {
    if len == 0 { 0 } else { (len * 8).div_ceil(7).next_power_of_two() }
}

impl<V> Default for Page<V> {
    fn default() -> Self {
        Self { offsets: Offset::ZERO..Offset::ZERO, len_max: 0, entries: Table::default() }
    }
}

impl<V> Default for Pages<V> {
    fn default() -> Self {
        Self { closed: Vec::new(), last: Page::default(), closed_len: 0, closed_bytes: 0 }
    }
}

//! Entries with stable keys, and linked lists that run through them. An entry has two pairs of links, so it can be in two
//! lists at a time. Moving an entry to another list takes constant time, and allocates no memory.

use std::cmp::Ordering;
use std::fmt;
use std::marker::PhantomData;
use std::num::NonZeroU32;
use std::ops::{Index, IndexMut};

use broky_records::PagedSlab;

/// The key of an entry in a [`Pool`] or a [`SmallPool`]. It is valid until the entry is removed.
pub(crate) struct Key<T> {
    /// The index plus one, so that an `Option<Key>` has four bytes.
    number: NonZeroU32,
    of: PhantomData<fn() -> T>,
}

impl<T> Clone for Key<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Key<T> {}

impl<T> PartialEq for Key<T> {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl<T> Eq for Key<T> {}

impl<T> PartialOrd for Key<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for Key<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.number.cmp(&other.number)
    }
}

impl<T> fmt::Debug for Key<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.index().fmt(f)
    }
}

impl<T> Key<T> {
    /// Hides or restores the type of the entry, so that a component can keep a key into a higher one.
    pub(crate) fn cast<U>(self) -> Key<U> {
        Key { number: self.number, of: PhantomData }
    }

    fn new(index: usize) -> Self {
        let Some(number) = u32::try_from(index + 1).ok().and_then(NonZeroU32::new) else {
            unreachable!("the limits of a group allow no {index} entries")
        };
        Self { number, of: PhantomData }
    }

    fn index(self) -> usize {
        self.number.get() as usize - 1
    }
}

struct Node<T> {
    value: T,
    links: [Links<T>; 2],
}

struct Links<T> {
    previous: Option<Key<T>>,
    next: Option<Key<T>>,
}

/// Stores entries of one type. Each entry has links to previous and next entries, so that a [`List`] can contain it.
pub(crate) struct Pool<T> {
    nodes: PagedSlab<Node<T>>,
}

impl<T> Default for Pool<T> {
    fn default() -> Self {
        Self { nodes: PagedSlab::default() }
    }
}

impl<T> Pool<T> {
    pub(crate) fn insert(&mut self, value: T) -> Key<T> {
        let links = [(); 2].map(|()| Links { previous: None, next: None });
        Key::new(self.nodes.insert_with(|_| Node { value, links }))
    }

    /// Removes an entry. The entry must not be in a list.
    pub(crate) fn remove(&mut self, key: Key<T>) -> T {
        self.nodes.remove(key.index()).value
    }

    /// Frees all memory if the pool is empty.
    pub(crate) fn shrink(&mut self) {
        if self.nodes.is_empty() {
            *self = Self::default();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key<T>, &T)> {
        self.nodes.iter().map(|(index, node)| (Key::new(index), &node.value))
    }

    /// The entries after `last`, which may be removed. Without `last`, all entries.
    pub(crate) fn iter_after(&self, last: Option<Key<T>>) -> impl Iterator<Item = (Key<T>, &T)> {
        let first = last.map_or(0, |key| key.index() + 1);
        self.nodes.iter_from(first).map(|(index, node)| (Key::new(index), &node.value))
    }

    /// Each item of the result frees one entry.
    pub(crate) fn into_drops(self) -> impl Iterator<Item = ()> {
        self.nodes.into_values().map(drop)
    }

    #[inline]
    fn node(&self, key: Key<T>) -> &Node<T> {
        self.nodes.get(key.index()).unwrap_or_else(|| stale_key())
    }

    #[inline]
    fn node_mut(&mut self, key: Key<T>) -> &mut Node<T> {
        self.nodes.get_mut(key.index()).unwrap_or_else(|| stale_key())
    }
}

impl<T> Index<Key<T>> for Pool<T> {
    type Output = T;

    fn index(&self, key: Key<T>) -> &T {
        &self.node(key).value
    }
}

impl<T> IndexMut<Key<T>> for Pool<T> {
    fn index_mut(&mut self, key: Key<T>) -> &mut T {
        &mut self.node_mut(key).value
    }
}

/// Stores few entries, without pages and links. So a scan of all entries is cheap enough for each delivery.
pub(crate) struct SmallPool<T> {
    entries: Vec<Option<(Key<T>, T)>>,
}

impl<T> Default for SmallPool<T> {
    fn default() -> Self {
        Self { entries: Vec::new() }
    }
}

impl<T> SmallPool<T> {
    pub(crate) fn insert(&mut self, value: T) -> Key<T> {
        let key = Key::new(self.entries.iter().take_while(|entry| entry.is_some()).count());
        match self.entries.get_mut(key.index()) {
            Some(free) => *free = Some((key, value)),
            None => self.entries.push(Some((key, value))),
        }
        key
    }

    pub(crate) fn remove(&mut self, key: Key<T>) -> T {
        self.entries.get_mut(key.index()).and_then(Option::take).unwrap_or_else(|| stale_key()).1
    }

    pub(crate) fn try_index(&self, key: Key<T>) -> Option<&T> {
        self.entries.get(key.index())?.as_ref().map(|(_, value)| value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key<T>, &T)> {
        self.entries.iter().flatten().map(|(key, value)| (*key, value))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (Key<T>, &mut T)> {
        self.entries.iter_mut().flatten().map(|(key, value)| (*key, value))
    }
}

impl<T> Index<Key<T>> for SmallPool<T> {
    type Output = T;

    fn index(&self, key: Key<T>) -> &T {
        self.try_index(key).unwrap_or_else(|| stale_key())
    }
}

impl<T> IndexMut<Key<T>> for SmallPool<T> {
    fn index_mut(&mut self, key: Key<T>) -> &mut T {
        &mut self.entries.get_mut(key.index()).and_then(Option::as_mut).unwrap_or_else(|| stale_key()).1
    }
}

/// One value for each entry of another component's [`SmallPool`]. A new entry with the key of a removed one gets its value.
pub(crate) struct SideTable<T, V> {
    values: Vec<V>,
    of: PhantomData<fn() -> T>,
}

impl<T, V> Default for SideTable<T, V> {
    fn default() -> Self {
        Self { values: Vec::new(), of: PhantomData }
    }
}

impl<T, V: Default> SideTable<T, V> {
    /// Adds the default value for a key, unless the key has a value.
    pub(crate) fn grow_to(&mut self, key: Key<T>) {
        self.values.resize_with(self.values.len().max(key.index() + 1), V::default);
    }

    /// The values in the order of [`SmallPool::iter`], also those of removed entries.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key<T>, &V)> {
        self.values.iter().enumerate().map(|(index, value)| (Key::new(index), value))
    }
}

#[expect(clippy::indexing_slicing, reason = "the table grows with each new entry, so a missing value is a bug")]
impl<T, V> Index<Key<T>> for SideTable<T, V> {
    type Output = V;

    fn index(&self, key: Key<T>) -> &V {
        &self.values[key.index()]
    }
}

#[expect(clippy::indexing_slicing, reason = "the table grows with each new entry, so a missing value is a bug")]
impl<T, V> IndexMut<Key<T>> for SideTable<T, V> {
    fn index_mut(&mut self, key: Key<T>) -> &mut V {
        &mut self.values[key.index()]
    }
}

/// A doubly linked list through the entries of a [`Pool`]. `LINKS` is 0 or 1, and selects the entries' pair of links.
pub(crate) struct List<T, const LINKS: usize = 0> {
    first: Option<Key<T>>,
    last: Option<Key<T>>,
}

impl<T, const LINKS: usize> Default for List<T, LINKS> {
    fn default() -> Self {
        Self { first: None, last: None }
    }
}

#[expect(clippy::indexing_slicing, reason = "the compiler checks the constant index")]
impl<T, const LINKS: usize> List<T, LINKS> {
    pub(crate) fn first(&self) -> Option<Key<T>> {
        self.first
    }

    pub(crate) fn last(&self) -> Option<Key<T>> {
        self.last
    }

    /// The entry after `key`, which must be in this list.
    pub(crate) fn next(&self, pool: &Pool<T>, key: Key<T>) -> Option<Key<T>> {
        pool.node(key).links[LINKS].next
    }

    /// The entry before `key`, which must be in this list.
    pub(crate) fn previous(&self, pool: &Pool<T>, key: Key<T>) -> Option<Key<T>> {
        pool.node(key).links[LINKS].previous
    }

    pub(crate) fn iter<'a>(&'a self, pool: &'a Pool<T>) -> impl Iterator<Item = Key<T>> {
        std::iter::successors(self.first, |key| self.next(pool, *key))
    }

    pub(crate) fn push_back(&mut self, pool: &mut Pool<T>, key: Key<T>) {
        self.insert_before(pool, None, key);
    }

    /// Inserts an entry before `next`. Without `next`, inserts the entry at the end of the list.
    pub(crate) fn insert_before(&mut self, pool: &mut Pool<T>, next: Option<Key<T>>, key: Key<T>) {
        let previous = next.map_or(self.last, |next| self.previous(pool, next));
        pool.node_mut(key).links[LINKS] = Links { previous, next };
        *self.next_of(pool, previous) = Some(key);
        *self.previous_of(pool, next) = Some(key);
    }

    /// Removes an entry, which must be in this list.
    pub(crate) fn remove(&mut self, pool: &mut Pool<T>, key: Key<T>) {
        let links = &mut pool.node_mut(key).links[LINKS];
        let (previous, next) = (links.previous.take(), links.next.take());
        *self.next_of(pool, previous) = next;
        *self.previous_of(pool, next) = previous;
    }

    /// The link to the entry after `key`. Without a key: the link to the first entry.
    fn next_of<'a>(&'a mut self, pool: &'a mut Pool<T>, key: Option<Key<T>>) -> &'a mut Option<Key<T>> {
        match key {
            Some(key) => &mut pool.node_mut(key).links[LINKS].next,
            None => &mut self.first,
        }
    }

    /// The link to the entry before `key`. Without a key: the link to the last entry.
    fn previous_of<'a>(&'a mut self, pool: &'a mut Pool<T>, key: Option<Key<T>>) -> &'a mut Option<Key<T>> {
        match key {
            Some(key) => &mut pool.node_mut(key).links[LINKS].previous,
            None => &mut self.last,
        }
    }
}

#[cold]
fn stale_key() -> ! {
    unreachable!("a key has outlived its entry")
}

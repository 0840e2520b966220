//! Small collections that all parts use.

use std::collections::{BTreeSet, VecDeque};
use std::ops::{Index, IndexMut};

use broky_proto::time::Timestamp;
use broky_records::PagedSlab;
use serde::{Deserialize, Serialize};

/// One turn handles at most this many deadlines of one kind. The others stay due, so the next turn follows at once.
const DUE_MAX: usize = 64;

/// Identifies an entry of a table, and none of its successors. `KIND` keeps the keys of different tables apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Key<const KIND: char> {
    index: u32,
    generation: u32,
}

/// Indexing panics for a removed entry.
pub(crate) struct Table<const KIND: char, T> {
    entries: PagedSlab<(Key<KIND>, T)>,
    generation: u32,
}

/// One deadline for each owner, which keeps a copy of it.
pub(crate) struct Timers<K>(BTreeSet<(Timestamp, K)>);

impl<const KIND: char> Key<KIND> {
    /// A small number that is unique among the present entries.
    #[must_use]
    pub fn index(self) -> usize {
        self.index as usize
    }
}

impl<const KIND: char, T> Table<KIND, T> {
    pub(crate) fn insert(&mut self, make: impl FnOnce(Key<KIND>) -> T) -> Key<KIND> {
        self.generation = self.generation.wrapping_add(1);
        let key_at = |index| {
            let Ok(index) = u32::try_from(index) else { unreachable!("the memory bounds each table") };
            Key { index, generation: self.generation }
        };
        key_at(self.entries.insert_with(|index| (key_at(index), make(key_at(index)))))
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn find(&mut self, key: Key<KIND>) -> Option<&mut T> {
        self.entries.get_mut(key.index()).filter(|(own, _)| *own == key).map(|(_, value)| value)
    }

    pub(crate) fn remove(&mut self, key: Key<KIND>) -> T {
        let (own, value) = self.entries.remove(key.index());
        assert_eq!(own, key, "the entry was removed before");
        value
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().map(|(_, (_, value))| value)
    }

    pub(crate) fn values_from(&self, index: usize) -> impl Iterator<Item = &T> {
        self.entries.iter_from(index).map(|(_, (_, value))| value)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().map(|(_, (_, value))| value)
    }
}

impl<const KIND: char, T> Default for Table<KIND, T> {
    fn default() -> Self {
        Self { entries: PagedSlab::default(), generation: 0 }
    }
}

impl<const KIND: char, T> Index<Key<KIND>> for Table<KIND, T> {
    type Output = T;

    fn index(&self, key: Key<KIND>) -> &T {
        match self.entries.get(key.index()) {
            Some((own, value)) if *own == key => value,
            _ => unreachable!("{key:?} of table {KIND} was removed"),
        }
    }
}

impl<const KIND: char, T> IndexMut<Key<KIND>> for Table<KIND, T> {
    fn index_mut(&mut self, key: Key<KIND>) -> &mut T {
        self.find(key).unwrap_or_else(|| unreachable!("{key:?} of table {KIND} was removed"))
    }
}

impl<K: Ord + Copy> Timers<K> {
    pub(crate) fn set(&mut self, owner: K, armed: &mut Option<Timestamp>, at: Option<Timestamp>) {
        if let Some(before) = std::mem::replace(armed, at) {
            self.0.remove(&(before, owner));
        }
        self.0.extend(at.map(|at| (at, owner)));
    }

    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.0.first().map(|(at, _)| *at)
    }

    /// Removes the first due deadlines. The caller must set those of the returned owners again.
    pub(crate) fn take_due(&mut self, now: Timestamp) -> Vec<K> {
        let pop = || self.next().filter(|at| *at <= now).and_then(|_| self.0.pop_first());
        std::iter::from_fn(pop).take(DUE_MAX).map(|(_, owner)| owner).collect()
    }
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

pub(crate) fn earliest(times: impl IntoIterator<Item = Option<Timestamp>>) -> Option<Timestamp> {
    times.into_iter().flatten().min()
}

/// Frees the memory of a burst, so that an idle client holds none.
pub(crate) fn trim<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 4 && queue.len() < queue.capacity() / 8 {
        queue.shrink_to(2 * queue.len());
    }
}

/// FNV-1a with a final mix. Hosts, groups and stored messages depend on its values, so it must never change.
pub(crate) fn stable_hash(value: &impl Serialize) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let hash = serialize(value, Vec::new()).iter().fold(0xcbf2_9ce4_8422_2325, step);
    (hash ^ hash >> 32).max(1)
}

pub(crate) fn serialize(value: &impl Serialize, mut head: Vec<u8>) -> Vec<u8> {
    postcard::to_extend(value, &mut head).unwrap_or_else(|error| unreachable!("plain data has no encoding: {error}"));
    head
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_deadlines_fire_in_steps_and_in_order() {
        for count in [1_000, 10_000] {
            let mut timers = Timers::default();
            (0..count).for_each(|owner| timers.set(owner, &mut None, Some(Timestamp(owner))));
            let steps: Vec<_> =
                std::iter::from_fn(|| timers.next().map(|_| timers.take_due(Timestamp(count)))).collect();
            assert_eq!(steps.iter().map(Vec::len).max(), Some(DUE_MAX));
            assert!(steps.into_iter().flatten().eq(0..count));
        }
    }
}

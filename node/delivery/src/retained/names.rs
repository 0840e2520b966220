//! Finds the slot of a name without loading other values.
//!
//! One hash table would stall the shard when it grows or shrinks. So the names are spread over many tables.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::slots::{SlotId, Slots};
use super::value::{LogNumber, Name, Value};

const TABLES: usize = 256;

/// Each entry has the hash of its name, so that a table can grow without loading the values.
#[derive(Debug)]
pub(super) struct Names {
    tables: Box<[HashTable<(u32, SlotId)>; TABLES]>,
    hasher: RandomState,
}

impl Default for Names {
    fn default() -> Self {
        Self { tables: Box::new(std::array::from_fn(|_| HashTable::new())), hasher: RandomState::default() }
    }
}

#[expect(clippy::indexing_slicing, reason = "`hash` returns the number of a table")]
impl Names {
    #[inline]
    pub(super) fn find(&self, slots: &Slots, log: LogNumber, name: Name<'_>) -> Option<SlotId> {
        let (table, hash) = self.hash(log, name);
        let is_named = |value: &Value| value.log == log && value.name() == name;
        let found = self.tables[table].find(widen(hash), |(other, id)| *other == hash && is_named(slots.at(*id)));
        found.map(|(_, id)| *id)
    }

    /// The slot of some name with this [hash](Names::hash). Loads no value.
    #[inline]
    pub(super) fn guess(&self, (table, hash): (usize, u32)) -> Option<SlotId> {
        self.tables[table].find(widen(hash), |(other, _)| *other == hash).map(|(_, id)| *id)
    }

    pub(super) fn insert(&mut self, id: SlotId, value: &Value) {
        let (table, hash) = self.hash(value.log, value.name());
        self.tables[table].insert_unique(widen(hash), (hash, id), |(hash, _)| widen(*hash));
    }

    pub(super) fn remove(&mut self, id: SlotId, value: &Value) {
        let (table, hash) = self.hash(value.log, value.name());
        let table = &mut self.tables[table];
        let Ok(entry) = table.find_entry(widen(hash), |(_, other)| *other == id) else {
            unreachable!("{id:?} has no name")
        };
        entry.remove();
        if table.len() < table.capacity() / 4 {
            table.shrink_to(2 * table.len(), |(hash, _)| widen(*hash));
        }
    }

    /// The number of a name's table, and its hash there.
    #[expect(clippy::cast_possible_truncation, reason = "each result takes one half of the hash")]
    pub(super) fn hash(&self, log: LogNumber, name: Name<'_>) -> (usize, u32) {
        let hash = self.hasher.hash_one((log, name));
        ((hash >> 32) as usize % TABLES, hash as u32)
    }
}

/// A table uses both the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

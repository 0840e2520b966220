//! The indexes of the values that one log of a vbucket has left.

use std::collections::BTreeMap;

use broky_proto::id::Offset;

use super::names::Names;
use super::slots::{SlotId, Slots};
use super::sorted::Sorted;
use super::value::{LogNumber, Name, Value};

/// The values of all logs of a shard.
#[derive(Default, Debug)]
pub(super) struct Table {
    pub(super) slots: Slots,
    pub(super) by_key: Sorted<SlotId>,
    pub(super) names: Names,
}

/// The values of one log.
#[derive(Debug)]
pub(super) struct LogValues {
    pub(super) number: LogNumber,
    pub(super) by_offset: BTreeMap<Offset, SlotId>,
    by_name: Sorted<SlotId>,
    /// See [`Retained::kept_bytes`](super::Retained::kept_bytes).
    pub(super) kept_bytes: usize,
}

impl LogValues {
    pub(super) fn new(number: LogNumber) -> Self {
        Self { number, by_offset: BTreeMap::new(), by_name: Sorted::default(), kept_bytes: 0 }
    }

    pub(super) fn find(&self, table: &Table, name: Name<'_>) -> Option<SlotId> {
        table.names.find(&table.slots, self.number, name)
    }

    /// The values from a name on, ascending.
    pub(super) fn starting_at<'a>(&'a self, table: &'a Table, first: Name<'a>) -> impl Iterator<Item = &'a Value> {
        let slots = &table.slots;
        self.by_name.from(move |id| slots.at(id).name() < first).map(|id| slots.at(id))
    }

    /// Adds a value whose name has none.
    pub(super) fn insert(&mut self, table: &mut Table, value: Value) {
        let Table { slots, by_key, names } = table;
        let id = slots.insert(value);
        let value = slots.at(id);
        self.by_offset.insert(value.location().offset, id);
        names.insert(id, value);
        self.by_name.insert(id, |other| slots.at(other).name() < value.name());
        by_key.insert(id, |other| slots.at(other).key_rank() < value.key_rank());
    }

    /// Puts a value into the slot of an older one with its name, and returns that.
    pub(super) fn replace(&mut self, table: &mut Table, id: SlotId, value: Value) -> Value {
        let offset = value.location().offset;
        let old = table.slots.replace(id, value);
        self.by_offset.remove(&old.location().offset);
        self.by_offset.insert(offset, id);
        old
    }

    pub(super) fn remove(&mut self, table: &mut Table, offset: Offset) -> Option<Value> {
        let id = self.by_offset.remove(&offset)?;
        let Table { slots, by_key, names } = table;
        let value = slots.at(id);
        names.remove(id, value);
        self.by_name.remove(id, |other| slots.at(other).name() < value.name());
        by_key.remove(id, |other| slots.at(other).key_rank() < value.key_rank());
        Some(slots.remove(id))
    }
}

//! The table of a shard's values. A replacement takes the slot of the old value, so the indexes by name need no change.
//!
//! The slots lie in pages, so that the table grows without moving its entries. A new value takes the first page with room.
//! So the last pages become empty after many values have gone, and return their memory.

use std::collections::BTreeSet;

use slab::Slab;

use super::value::Value;

const PAGE_SLOTS: usize = 256;

/// The place of a value in [`Slots`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SlotId(u32);

#[derive(Default, Debug)]
pub(super) struct Slots {
    pages: Vec<Slab<Value>>,
    /// The pages that are not full.
    with_room: BTreeSet<usize>,
}

impl SlotId {
    fn page(self) -> usize {
        self.0 as usize / PAGE_SLOTS
    }

    fn in_page(self) -> usize {
        self.0 as usize % PAGE_SLOTS
    }
}

#[expect(clippy::indexing_slicing, reason = "the indexes hold only the ids of present values")]
impl Slots {
    pub(super) fn insert(&mut self, value: Value) -> SlotId {
        let number = self.with_room.first().copied().unwrap_or_else(|| {
            self.with_room.insert(self.pages.len());
            self.pages.push(Slab::new());
            self.pages.len() - 1
        });
        let page = &mut self.pages[number];
        let slot = number * PAGE_SLOTS + page.insert(value);
        if page.len() == PAGE_SLOTS {
            self.with_room.remove(&number);
        }
        SlotId(slot.try_into().unwrap_or_else(|_| unreachable!("{slot} values of one shard take a terabyte")))
    }

    pub(super) fn remove(&mut self, id: SlotId) -> Value {
        let page = &mut self.pages[id.page()];
        if page.len() == PAGE_SLOTS {
            self.with_room.insert(id.page());
        }
        let value = page.remove(id.in_page());
        if page.is_empty() && id.page() > 0 {
            *page = Slab::new();
        }
        value
    }

    #[inline]
    pub(super) fn at(&self, id: SlotId) -> &Value {
        &self.pages[id.page()][id.in_page()]
    }

    #[inline]
    pub(super) fn replace(&mut self, id: SlotId, value: Value) -> Value {
        std::mem::replace(&mut self.pages[id.page()][id.in_page()], value)
    }

    /// Whether an earlier page has room for this value.
    pub(super) fn has_room_before(&self, id: SlotId) -> bool {
        self.with_room.first().is_some_and(|first| *first < id.page())
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Value> {
        self.pages.iter().flatten().map(|(_, value)| value)
    }

    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.pages.iter().map(Slab::capacity).sum()
    }
}

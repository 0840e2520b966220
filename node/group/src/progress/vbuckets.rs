//! The state of a group in all its vbuckets.
//!
//! A group has a position in up to 1,024 vbuckets, but work in only a few of them. A vbucket without work *rests*: the
//! group keeps only its lineage and its read position, in a few bytes. A message or a gap makes the vbucket *active*,
//! with a whole [`VBucket`]. So the size of a group follows its work.

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::job::ENQUEUED;

use super::vbucket::{Known, VBucket};

#[derive(Default)]
pub(super) struct VBuckets {
    /// By vbucket id. Empty while all vbuckets rest.
    active: Vec<Option<Box<VBucket>>>,
    active_count: usize,
    /// The enqueued jobs, from the first one on. They have the id [`ENQUEUED`], and never rest.
    enqueued: Option<Box<VBucket>>,
    resting: Set,
    /// The positions of the resting vbuckets.
    lineages: Column,
    nexts: Column,
    /// The vbuckets whose position has changed while they rested, and is not stored yet.
    moved: Set,
}

/// A set of vbuckets, with one bit for each.
#[derive(Clone, Default)]
pub(crate) struct Set(Vec<u64>);

/// One number for each vbucket. Each takes as many bytes as the largest difference to the first number needs.
#[derive(Default)]
struct Column {
    first: Option<u64>,
    width: usize,
    bytes: Vec<u8>,
}

impl VBuckets {
    /// The state of a vbucket, unless the vbucket rests or is unknown.
    pub(super) fn active(&self, id: VBucketId) -> Option<&VBucket> {
        match self.active.get(usize::from(id.0)) {
            Some(active) => active.as_deref(),
            None => self.enqueued.as_deref().filter(|_| id == ENQUEUED),
        }
    }

    /// The state of the enqueued jobs. `None` until the group has had one.
    pub(super) fn enqueued(&self) -> Option<&VBucket> {
        self.enqueued.as_deref()
    }

    /// Lets the group have enqueued jobs. The cluster must have no vbucket with their id.
    pub(super) fn open_enqueued(&mut self) -> &mut VBucket {
        self.enqueued.get_or_insert_with(|| Box::new(VBucket::of_enqueued()))
    }

    /// The state of a vbucket. The vbucket becomes active.
    #[inline]
    pub(super) fn at(&mut self, id: VBucketId) -> &mut VBucket {
        if self.active(id).is_none() {
            self.activate(id);
        }
        let active = self.active.get_mut(usize::from(id.0)).unwrap_or(&mut self.enqueued).as_deref_mut();
        active.unwrap_or_else(|| unreachable!("vbucket {id} is active"))
    }

    /// The lineage of a vbucket, and the next offset to read.
    pub(super) fn position(&self, id: VBucketId) -> Option<(Lineage, Offset)> {
        self.active(id).map(|vbucket| (vbucket.lineage, vbucket.next)).or_else(|| self.resting(id))
    }

    /// The position of a vbucket that rests.
    pub(super) fn resting(&self, id: VBucketId) -> Option<(Lineage, Offset)> {
        self.resting.contains(id).then(|| (Lineage(self.lineages.get(id)), Offset(self.nexts.get(id))))
    }

    pub(super) fn find(&self, id: VBucketId, offset: Offset) -> Known {
        match self.active(id) {
            Some(vbucket) => vbucket.find(offset),
            None if self.resting(id).is_some_and(|(_, next)| offset < next) => Known::Settled,
            None => Known::Ahead,
        }
    }

    /// All ids up to the highest known vbucket, and that of the enqueued jobs. Some of them can be unknown.
    pub(super) fn ids(&self) -> impl Iterator<Item = VBucketId> + use<> {
        let logs = (0..=u16::MAX).take(self.active.len().max(self.resting.0.len() * 64)).map(VBucketId);
        logs.chain(self.enqueued.is_some().then_some(ENQUEUED))
    }

    pub(super) fn all_active(&self) -> impl Iterator<Item = &VBucket> {
        self.active.iter().flatten().chain(&self.enqueued).map(Box::as_ref)
    }

    /// Sets the stored position of a vbucket that is not active.
    pub(super) fn rest_at(&mut self, id: VBucketId, lineage: Lineage, next: Offset) {
        self.resting.insert(id);
        self.lineages.set(id, lineage.0);
        self.nexts.set(id, next.0);
    }

    /// Advances a vbucket that is not active.
    pub(super) fn move_to(&mut self, id: VBucketId, lineage: Lineage, offset: Offset) {
        let before = self.resting(id);
        let next = before.map_or(offset, |(_, next)| next.max(offset));
        if before != Some((lineage, next)) {
            self.rest_at(id, lineage, next);
            self.moved.insert(id);
        }
    }

    pub(super) fn has_moved(&self) -> bool {
        !self.moved.0.is_empty()
    }

    /// The vbuckets that [`VBuckets::move_to`] has changed since the previous call.
    pub(super) fn take_moved(&mut self) -> impl Iterator<Item = VBucketId> + use<> {
        let moved = std::mem::take(&mut self.moved);
        (0..=u16::MAX).take(moved.0.len() * 64).map(VBucketId).filter(move |id| moved.contains(*id))
    }

    /// Lets the vbuckets without work rest.
    pub(super) fn shrink(&mut self) {
        let mut active = std::mem::take(&mut self.active);
        for (id, place) in (0..=u16::MAX).map(VBucketId).zip(&mut active) {
            if let Some(vbucket) = place.take_if(|vbucket| vbucket.may_rest()) {
                self.rest_at(id, vbucket.lineage, vbucket.next);
                self.active_count -= 1;
            }
        }
        if self.active_count > 0 {
            self.active = active;
        }
        self.lineages.bytes.shrink_to_fit();
        self.nexts.bytes.shrink_to_fit();
    }

    /// The memory of the positions, without that of unsettled messages.
    pub(super) fn heap_bytes(&self) -> usize {
        let active = self.active.len() * size_of::<usize>() + self.active_count * size_of::<VBucket>();
        active + self.lineages.bytes.len() + self.nexts.bytes.len()
    }

    #[cold]
    fn activate(&mut self, id: VBucketId) {
        let vbucket = self.resting(id).map_or_else(VBucket::default, |(lineage, next)| VBucket::at(lineage, next));
        self.resting.remove(id);
        let index = usize::from(id.0);
        self.active.resize_with(self.active.len().max(index + 1), || None);
        if let Some(place) = self.active.get_mut(index) {
            *place = Some(Box::new(vbucket));
            self.active_count += 1;
        }
    }
}

impl Set {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, removed)| *word &= !removed);
    }

    fn contains(&self, id: VBucketId) -> bool {
        self.0.get(usize::from(id.0 / 64)).is_some_and(|word| word >> (id.0 % 64) & 1 == 1)
    }

    pub(crate) fn insert(&mut self, id: VBucketId) {
        let index = usize::from(id.0 / 64);
        self.0.resize(self.0.len().max(index + 1), 0);
        self.0.iter_mut().skip(index).take(1).for_each(|word| *word |= 1 << (id.0 % 64));
    }

    fn remove(&mut self, id: VBucketId) {
        self.0.iter_mut().skip(usize::from(id.0 / 64)).take(1).for_each(|word| *word &= !(1 << (id.0 % 64)));
    }
}

impl Column {
    fn get(&self, id: VBucketId) -> u64 {
        let bytes = self.bytes.iter().skip(usize::from(id.0) * self.width).take(self.width);
        bytes.rfold(0, |bits, byte| bits << 8 | u64::from(*byte)) ^ self.first.unwrap_or_default()
    }

    fn set(&mut self, id: VBucketId, number: u64) {
        let bits = number ^ *self.first.get_or_insert(number);
        let width = (u64::BITS - bits.leading_zeros()).div_ceil(8) as usize;
        if width > self.width {
            let widened = |old: &[u8]| old.iter().copied().chain(std::iter::repeat(0)).take(width).collect::<Vec<_>>();
            self.bytes = self.bytes.chunks(self.width.max(1)).flat_map(widened).collect();
            self.width = width;
        }
        let start = usize::from(id.0) * self.width;
        self.bytes.resize(self.bytes.len().max(start + self.width), 0);
        let places = self.bytes.iter_mut().skip(start).take(self.width);
        places.zip(bits.to_le_bytes()).for_each(|(place, byte)| *place = byte);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn column_returns_the_last_number_of_each_vbucket(
            changes in prop::collection::vec((0..1_024_u16, any::<u64>(), 0..64_u32), 1..100),
        ) {
            let mut column = Column::default();
            let mut model = BTreeMap::new();
            for (id, number, shift) in changes {
                column.set(VBucketId(id), number >> shift);
                model.insert(id, number >> shift);
                prop_assert!(model.iter().all(|(id, number)| column.get(VBucketId(*id)) == *number));
            }
        }
    }

    #[test]
    fn thousand_resting_vbuckets_take_three_bytes_each() {
        let mut vbuckets = VBuckets::default();
        let next = |id: u16| Offset((1 << 48) + u64::from(id) * 10_000);
        (0..1_024).for_each(|id| vbuckets.move_to(VBucketId(id), Lineage(2), next(id)));
        assert_eq!(vbuckets.take_moved().count(), 1_024);
        assert_eq!(vbuckets.at(VBucketId(1_000)).next, next(1_000));
        vbuckets.shrink();
        assert_eq!(vbuckets.heap_bytes(), 3 * 1_024);
        assert_eq!(vbuckets.position(VBucketId(1_000)), Some((Lineage(2), next(1_000))));
    }
}

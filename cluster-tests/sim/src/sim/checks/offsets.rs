//! Invariant I4 (offsets): no offset holds two messages, and no message has two offsets in one lineage.
//!
//! The simulator learns the vbucket and offset of a message from acknowledgements, from the replicas' committed logs,
//! and from deliveries. All three sources must show the same message and the same epoch at an offset.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broky_proto::id::VBucketId;
use broky_ring::lineage::STRETCH_BITS;

use super::{Broken, MessageId, Place, Sight};

/// The stored messages, indexed both ways. `placed` maps a vbucket and offset to the message and its epoch. `at` maps a
/// message and its stretch of offsets to its vbucket and offset.
#[derive(Default)]
pub(super) struct Offsets {
    placed: BTreeMap<(VBucketId, u64), (MessageId, u64)>,
    at: BTreeMap<(MessageId, u64), (VBucketId, u64)>,
    /// The offsets that a node has committed and evicted in one step.
    unseen: Vec<(VBucketId, Range<u64>)>,
    /// The messages that are taken to be at one of those offsets.
    presumed: BTreeSet<(VBucketId, MessageId)>,
}

impl Offsets {
    pub(super) fn note_unseen(&mut self, vbucket: VBucketId, offsets: Range<u64>) {
        if !offsets.is_empty() {
            self.unseen.push((vbucket, offsets));
        }
    }

    /// Whether a message without a known place can be at a committed offset that nobody has seen. Each offset excuses one message.
    pub(super) fn presume_unseen(&mut self, vbucket: VBucketId, id: MessageId) -> bool {
        self.presumed.insert((vbucket, id));
        let offsets = self.unseen.iter().filter(|(of, _)| *of == vbucket).flat_map(|(_, offsets)| offsets.clone());
        let free: BTreeSet<u64> = offsets.filter(|offset| !self.placed.contains_key(&(vbucket, *offset))).collect();
        self.presumed.iter().filter(|(of, _)| *of == vbucket).count() <= free.len()
    }

    /// Records the vbucket, offset and epoch of a message. Returns false if they were already recorded.
    pub(super) fn note(&mut self, id: MessageId, place: Place) -> Result<bool, Broken> {
        let key = (place.vbucket, place.offset);
        match self.placed.get(&key) {
            Some(known) if *known == (id, place.epoch) => return Ok(false),
            Some(known) => return Err(("offsets", format!("{id:?} at {place:?}, where {known:?} was"))),
            None => {}
        }
        if let Some(other) = self.at.insert((id, place.offset >> STRETCH_BITS), key) {
            return Err(("offsets", format!("{id:?} at {place:?}, and at {other:?} as well")));
        }
        self.placed.insert(key, (id, place.epoch));
        Ok(true)
    }

    /// The offset of the first message in `[from, to)` that a reader subscribes to. `sight` gives the vbucket and the
    /// reader's key filter.
    pub(super) fn find(&self, sight: Sight, from: u64, to: u64) -> Option<u64> {
        if from >= to {
            return None;
        }
        let mut range = self.placed.range((sight.vbucket, from)..(sight.vbucket, to));
        range.find(|(_, (id, _))| sight.wants(*id)).map(|((_, offset), _)| *offset)
    }

    /// The offsets in `[from, to)` with messages that producers pushed. If `tag` is set, the message's key must begin
    /// with this byte.
    pub(super) fn pushed(&self, vbucket: VBucketId, tag: Option<u8>, from: u64, to: u64) -> impl Iterator<Item = u64> {
        let range = self.placed.range((vbucket, from)..(vbucket, to.max(from)));
        let is_wanted = move |id: &MessageId| !id.is_of_group() && tag.is_none_or(|tag| tag == id.tag());
        range.filter(move |(_, (id, _))| is_wanted(id)).map(|((_, offset), _)| *offset)
    }

    /// Whether every offset in `[from, to)` holds a record with the stored state of a consumer group. An offset that nobody
    /// has seen may hold one.
    pub(super) fn are_records(&self, vbucket: VBucketId, from: u64, to: u64) -> bool {
        let is_unseen = |offset| self.unseen.iter().any(|(of, offsets)| *of == vbucket && offsets.contains(&offset));
        (from..to).all(|offset| self.id_at(vbucket, offset).map_or_else(|| is_unseen(offset), MessageId::is_record))
    }

    /// The offset after the last known message of a vbucket.
    pub(super) fn end(&self, vbucket: VBucketId) -> u64 {
        self.placed.range((vbucket, 0)..(vbucket, u64::MAX)).next_back().map_or(0, |((_, offset), _)| offset + 1)
    }

    /// The vbucket and the first offset of a stored message.
    pub(super) fn place_of(&self, id: MessageId) -> Option<(VBucketId, u64)> {
        self.at.range((id, 0)..=(id, u64::MAX)).next().map(|(_, place)| *place)
    }

    pub(super) fn epoch_at(&self, vbucket: VBucketId, offset: u64) -> Option<u64> {
        self.placed.get(&(vbucket, offset)).map(|(_, epoch)| *epoch)
    }

    pub(super) fn id_at(&self, vbucket: VBucketId, offset: u64) -> Option<MessageId> {
        self.placed.get(&(vbucket, offset)).map(|(id, _)| *id)
    }
}

//! Invariant I2 (order): each vbucket stores the messages of a producer in the order in which the producer pushed them.

use std::collections::BTreeMap;

use broky_proto::id::VBucketId;
use broky_ring::lineage::STRETCH_BITS;

use super::{Broken, MessageId, Place};

/// For each producer, vbucket and stretch of offsets: the sequence of the message at each offset. A new lineage can repeat
/// messages.
#[derive(Default)]
pub(super) struct Order(BTreeMap<(u64, VBucketId, u64), BTreeMap<u64, u64>>);

impl Order {
    pub(super) fn note(&mut self, id: MessageId, place: Place) -> Result<(), Broken> {
        let log = self.0.entry((id.producer, place.vbucket, place.offset >> STRETCH_BITS)).or_default();
        let before = log.range(..place.offset).next_back().map(|(_, sequence)| *sequence);
        let behind = log.range(place.offset..).next().map(|(_, sequence)| *sequence);
        log.insert(place.offset, id.sequence);
        if before.is_some_and(|before| before >= id.sequence) || behind.is_some_and(|behind| behind <= id.sequence) {
            return Err(("order", format!("{id:?} at {place:?} stands between {before:?} and {behind:?}")));
        }
        Ok(())
    }
}

//! The rule that reads of a value are linearizable.
//!
//! The offsets of a key's writes give their order. A key's *floor* is the newest write that a finished call has shown: an
//! acknowledged write, or the answer to a read. A read must return a committed write at or above the floor of its beginning.
//!
//! A new lineage may lack writes, so it resets the floors of its vbucket.

use std::collections::BTreeMap;

use broky_proto::id::VBucketId;
use broky_proto::v1::Message;
use bytes::Bytes;

use crate::sim::checks::{Broken, Place};

const RULE: &str = "reads of a value are linearizable";

#[derive(Default)]
pub(super) struct ReadRules {
    keys: BTreeMap<Bytes, Key>,
    /// The first offset of each vbucket's lineage, after the first one.
    bases: BTreeMap<VBucketId, u64>,
}

/// The committed writes of a key in the present lineage, and its floor.
struct Key {
    vbucket: VBucketId,
    writes: BTreeMap<u64, Write>,
    floor: Option<u64>,
}

struct Write {
    id: i64,
    /// Whether a read can find no value after this write: it is a removal, or has a time to live.
    can_be_absent: bool,
}

/// The floors when a read began.
pub(super) struct Floors(BTreeMap<Bytes, u64>);

impl ReadRules {
    pub(super) fn note_committed(&mut self, place: Place, message: &Message) {
        if place.offset < self.base_of(place.vbucket) {
            return;
        }
        let new = || Key { vbucket: place.vbucket, writes: BTreeMap::new(), floor: None };
        let write = Write { id: message.ts_producer, can_be_absent: message.payload.is_empty() || message.ttl_ms > 0 };
        self.keys.entry(message.key.clone()).or_insert_with(new).writes.insert(place.offset, write);
    }

    pub(super) fn note_acknowledged(&mut self, write: &Message) {
        let Some(key) = self.keys.get_mut(&write.key) else { return };
        let offset = key.writes.iter().rev().find(|(_, it)| it.id == write.ts_producer).map(|(offset, _)| *offset);
        key.floor = key.floor.max(offset);
    }

    pub(super) fn floors(&self) -> Floors {
        Floors(self.keys.iter().filter_map(|(name, key)| Some((name.clone(), key.floor?))).collect())
    }

    /// Checks the answer for one key, to a read that began at `floors`.
    pub(super) fn check(&mut self, floors: &Floors, name: &Bytes, found: Option<&Message>) -> Result<(), Broken> {
        let Some(base) = self.keys.get(name).map(|key| self.base_of(key.vbucket)) else { return Ok(()) };
        let key = self.keys.get_mut(name).unwrap();
        let floor = floors.0.get(name).copied().filter(|floor| *floor >= base);
        let shown = match (found, floor) {
            (None, None) => return Ok(()),
            (Some(value), None) if value.offset < base => return Ok(()),
            (Some(value), _) => {
                let is_committed = key.writes.get(&value.offset).is_some_and(|write| write.id == value.ts_producer);
                Some(value.offset).filter(|offset| is_committed && Some(*offset) >= floor)
            }
            (None, Some(floor)) => {
                key.writes.range(floor..).find(|(_, it)| it.can_be_absent).map(|(offset, _)| *offset)
            }
        };
        key.floor = key.floor.max(shown);
        let found = found.map(|value| value.offset);
        shown
            .map(drop)
            .ok_or_else(|| (RULE, format!("a read of {name:?} finds offset {found:?}, after {floor:?} was shown")))
    }

    pub(super) fn lose(&mut self, vbucket: VBucketId, base: u64) {
        self.keys.retain(|_, key| key.vbucket != vbucket);
        self.bases.insert(vbucket, base);
    }

    fn base_of(&self, vbucket: VBucketId) -> u64 {
        self.bases.get(&vbucket).copied().unwrap_or(0)
    }
}

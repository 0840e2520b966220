//! Retained values: for each key and key_partition, the last committed message with `retain`.
//!
//! A value stays in memory when its block is evicted, so each value has a copy of its message. The values of a vbucket
//! are ordered by offset. A reader, or a link to a follower, continues after the offset of its last value. If a value
//! is replaced in the meantime, the new value has a higher offset, and the reader gets it from the log.

use std::collections::BTreeMap;

use broky_proto::id::{Offset, VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;
use rustc_hash::FxHashMap;

use crate::interest::effective_partition;
use crate::matching::scan_stored;

/// Memory that a value needs in addition to its message: two entries in the tables, and the header of its allocation.
const VALUE_OVERHEAD_BYTES: usize = 240;

/// The key and key_partition of a value. Both are slices of the value's message, so they need no memory of their own.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Identity {
    key_partition: Bytes,
    key: Bytes,
}

/// The values of one vbucket. `by_offset` holds the messages, each with its tag and length.
#[derive(Default, Debug)]
struct Values {
    by_offset: BTreeMap<Offset, Bytes>,
    by_identity: FxHashMap<Identity, Offset>,
    bytes: usize,
}

/// The retained values of all vbuckets.
#[derive(Debug)]
pub struct Retained {
    vbuckets: VBucketMap<Option<Box<Values>>>,
    bytes: usize,
}

impl Values {
    /// Makes a committed message with `retain` the value of its key. An empty payload removes the value. Ignores the
    /// message when a newer value is known.
    fn take(&mut self, stored: &Bytes) {
        let Some((message, fields)) = scan_stored(stored) else { return };
        let identity = Identity {
            key_partition: stored.slice_ref(effective_partition(message, &fields)),
            key: stored.slice_ref(fields.key.of(message)),
        };
        let offset = Offset(fields.offset);
        if self.by_identity.get(&identity).is_some_and(|known| *known >= offset) {
            return;
        }
        if let Some(old) = self.by_identity.remove(&identity).and_then(|old| self.by_offset.remove(&old)) {
            self.bytes -= old.len() + VALUE_OVERHEAD_BYTES;
        }
        if fields.payload.len > 0 {
            self.bytes += stored.len() + VALUE_OVERHEAD_BYTES;
            self.by_identity.insert(identity, offset);
            self.by_offset.insert(offset, stored.clone());
        }
    }
}

impl Retained {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self { vbuckets: VBucketMap::new(vbuckets, |_| None), bytes: 0 }
    }

    /// Makes a committed message with `retain` the value of its key. `stored` is the message with its tag and length.
    /// An empty payload removes the value.
    pub fn take(&mut self, vbucket: VBucketId, stored: &Bytes) {
        let values = self.vbuckets.at_mut(vbucket).get_or_insert_default();
        self.bytes -= values.bytes;
        values.take(stored);
        self.bytes += values.bytes;
    }

    /// Forgets the values of a vbucket.
    pub(crate) fn clear(&mut self, vbucket: VBucketId) {
        let values = self.vbuckets.at_mut(vbucket).take();
        self.bytes -= values.map_or(0, |values| values.bytes);
    }

    /// The values of a vbucket from an offset on, in the order of their offsets.
    pub fn from(&self, vbucket: VBucketId, from: Offset) -> impl Iterator<Item = (Offset, &Bytes)> {
        let values = self.vbuckets.at(vbucket).as_deref();
        values
            .into_iter()
            .flat_map(move |values| values.by_offset.range(from..))
            .map(|(offset, stored)| (*offset, stored))
    }

    /// Memory that all values need.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::Epoch;
    use broky_proto::v1::Message;
    use broky_proto::wire::{Stored, append_stored};
    use bytes::BytesMut;
    use prost::Message as _;

    use super::*;

    const VBUCKET: VBucketId = VBucketId(3);

    fn stored(offset: u64, key_partition: &'static str, key: &'static str, payload: &'static str) -> Bytes {
        let message = Message {
            key_partition: key_partition.into(),
            key: key.into(),
            payload: payload.into(),
            retain: true,
            ..Message::default()
        };
        let assigned = Stored { crc32: 0, ts_broker: 0, epoch: Epoch(1), vbucket: VBUCKET, offset: Offset(offset) };
        let mut block = BytesMut::new();
        append_stored(&mut block, &message.encode_to_vec(), &assigned);
        block.freeze()
    }

    fn offsets(retained: &Retained) -> Vec<u64> {
        retained.from(VBUCKET, Offset(0)).map(|(offset, _)| offset.0).collect()
    }

    #[test]
    fn last_message_of_each_key_and_partition_is_its_value() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        let messages =
            [(0, "", "a", "1"), (1, "p", "a", "2"), (2, "a", "a", "3"), (3, "q", "a", "4"), (4, "p", "a", "5")];
        for (offset, key_partition, key, payload) in messages {
            retained.take(VBUCKET, &stored(offset, key_partition, key, payload));
        }
        // Without a key_partition, the key takes its place. So the message at offset 2 replaces the one at 0.
        assert_eq!(offsets(&retained), [2, 3, 4]);
        retained.take(VBUCKET, &stored(1, "p", "a", "2"));
        assert_eq!(offsets(&retained), [2, 3, 4], "an older message changes nothing");
    }

    #[test]
    fn empty_payload_removes_a_value_and_its_memory() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        retained.take(VBUCKET, &stored(0, "", "a", "1"));
        let one = retained.bytes();
        retained.take(VBUCKET, &stored(1, "", "b", "1"));
        assert_eq!(retained.bytes(), 2 * one);
        retained.take(VBUCKET, &stored(2, "", "a", ""));
        assert_eq!((offsets(&retained), retained.bytes()), (vec![1], one));
        retained.clear(VBUCKET);
        assert_eq!((offsets(&retained), retained.bytes()), (Vec::new(), 0));
    }
}

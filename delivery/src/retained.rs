//! Retained values: for each key and key_partition, the last committed message with `retain`.
//!
//! A value must outlive the eviction of its block, so each value is a copy of the message.
//!
//! The values of a vbucket are ordered by offset. Readers and followers get them in portions, and each portion
//! continues after the last offset sent. A new message may replace a value that was not sent yet. The receiver still
//! gets that key, because the new message reaches it through the log.
//!
//! Expired values are freed when new values arrive, and when the caller asks for it ([`Retained::expire`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broky_proto::id::{Epoch, Offset, VBucketCount, VBucketId};
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Fields, Stored, stored_len, stored_len_max};
use bytes::Bytes;

use crate::delivery::expires_at;
use crate::interest::effective_partition;
use crate::matching::scan_stored;
use crate::records::is_record;
use crate::tally::{Quota, Tally};

/// Memory of a retained value in addition to its message: two table entries, and the header of its allocation.
const VALUE_OVERHEAD_BYTES: usize = 240;
/// [`Retained::expire`] frees at most this many values per call, so that a push never waits long.
const EXPIRED_MAX: usize = 4_096;

/// The key and key_partition of a value. Both are slices of the value's message, so they need no memory of their own.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Identity {
    key_partition: Bytes,
    key: Bytes,
}

/// The values of one vbucket. `by_offset` holds the messages, each with its protobuf tag and length.
#[derive(Default, Debug)]
struct Values {
    by_offset: BTreeMap<Offset, Bytes>,
    by_identity: BTreeMap<Identity, Offset>,
}

/// The retained values of all vbuckets.
#[derive(Debug)]
pub struct Retained {
    vbuckets: VBucketMap<Option<Box<Values>>>,
    /// The values with a time to live, ordered by their expiry in Unix nanoseconds.
    by_expiry: BTreeSet<(i64, VBucketId, Offset)>,
    tally: Tally,
}

impl Identity {
    /// The key and key_partition of a message. `keep` slices or copies their bytes.
    fn of(message: &[u8], fields: &Fields, keep: impl Fn(&[u8]) -> Bytes) -> Self {
        Self { key_partition: keep(effective_partition(message, fields)), key: keep(fields.key.of(message)) }
    }
}

impl Retained {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self { vbuckets: VBucketMap::new(vbuckets, |_| None), by_expiry: BTreeSet::new(), tally: Tally::default() }
    }

    /// Sets the retained value of a key. `stored` is a committed message that has the `retain` flag, including its
    /// protobuf tag and length. An empty payload removes the value. Ignores the message when a newer value is known.
    pub fn take(&mut self, vbucket: VBucketId, stored: &Bytes) {
        let Some((message, fields)) = scan_stored(stored) else { return };
        let (identity, offset) = (Identity::of(message, &fields, |part| stored.slice_ref(part)), Offset(fields.offset));
        match self.values_mut(vbucket).by_identity.get(&identity).copied() {
            Some(known) if known >= offset => return,
            Some(known) => self.remove(vbucket, known),
            None => {}
        }
        self.expire(fields.ts_broker);
        if fields.payload.len > 0 {
            self.tally.add(message, &fields, stored.len() + VALUE_OVERHEAD_BYTES);
            self.by_expiry.extend(expires_at(&fields).map(|at| (at, vbucket, offset)));
            let values = self.values_mut(vbucket);
            values.by_identity.insert(identity, offset);
            values.by_offset.insert(offset, stored.clone());
        }
    }

    /// Frees values that expired before `now_unix_ns`, at most `EXPIRED_MAX` per call.
    pub fn expire(&mut self, now_unix_ns: i64) {
        for _ in 0..EXPIRED_MAX {
            let Some(&(_, vbucket, offset)) = self.by_expiry.first().filter(|(at, ..)| *at < now_unix_ns) else {
                return;
            };
            self.by_expiry.pop_first();
            self.remove(vbucket, offset);
        }
    }

    /// When the next value expires, in Unix nanoseconds. `None` when no value has a time to live.
    #[must_use]
    pub fn next_expiry(&self) -> Option<i64> {
        self.by_expiry.first().map(|(at, ..)| *at)
    }

    /// The additional memory that the value of a pushed message would need, in bytes. It is zero when the message
    /// replaces a value of at least the same size.
    #[must_use]
    pub fn growth(&self, vbucket: VBucketId, message: &[u8], fields: &Fields) -> usize {
        let keep = |part| Bytes::copy_from_slice(part);
        let Some(old) = self.get(vbucket, keep(effective_partition(message, fields)), keep(fields.key.of(message)))
        else {
            return stored_len_max(message.len()) + VALUE_OVERHEAD_BYTES;
        };
        // `old` includes the broker-assigned fields, so compute the size that the new message will have with them. The
        // zeros are placeholders for fields of fixed size. The size of the epoch varies, but the new epoch is unknown
        // here, so assume that of `old`.
        let epoch = Epoch(scan_stored(old).map_or(0, |(_, fields)| fields.epoch));
        let stored = Stored { crc32: 0, ts_broker: 0, epoch, vbucket, offset: Offset::ZERO };
        stored_len(message.len(), &stored).saturating_sub(old.len())
    }

    /// Forgets the values of a vbucket.
    pub(crate) fn clear(&mut self, vbucket: VBucketId) {
        let values = self.vbuckets.at_mut(vbucket).take().unwrap_or_default();
        values.by_offset.values().for_each(|stored| self.release(vbucket, stored));
    }

    fn remove(&mut self, vbucket: VBucketId, offset: Offset) {
        if let Some(stored) = self.values_mut(vbucket).by_offset.remove(&offset) {
            self.release(vbucket, &stored);
        }
    }

    /// Cleans up after a value was removed from `by_offset`: removes the value from the other indexes, and subtracts
    /// its size from the sums.
    fn release(&mut self, vbucket: VBucketId, stored: &Bytes) {
        let Some((message, fields)) = scan_stored(stored) else {
            unreachable!("`take` kept a value of vbucket {vbucket} that it could not scan")
        };
        self.tally.subtract(message, &fields, stored.len() + VALUE_OVERHEAD_BYTES);
        if let Some(values) = self.vbuckets.at_mut(vbucket) {
            values.by_identity.remove(&Identity::of(message, &fields, |part| stored.slice_ref(part)));
        }
        if let Some(at) = expires_at(&fields) {
            self.by_expiry.remove(&(at, vbucket, Offset(fields.offset)));
        }
    }

    fn values_mut(&mut self, vbucket: VBucketId) -> &mut Values {
        self.vbuckets.at_mut(vbucket).get_or_insert_default()
    }

    /// The values of a vbucket from an offset on, in the order of their offsets.
    pub fn from(&self, vbucket: VBucketId, from: Offset) -> impl Iterator<Item = (Offset, &Bytes)> {
        let values = self.vbuckets.at(vbucket).as_deref();
        values
            .into_iter()
            .flat_map(move |values| values.by_offset.range(from..))
            .map(|(offset, stored)| (*offset, stored))
    }

    /// The values of a vbucket whose key_partition begins with `prefix`. Each item has the key_partition, the key, and
    /// the message with its protobuf tag and length.
    pub fn with_prefix<'a>(
        &'a self,
        vbucket: VBucketId,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8], &'a Bytes)> {
        self.vbuckets.at(vbucket).as_deref().into_iter().flat_map(move |values| {
            let first = Identity { key_partition: Bytes::copy_from_slice(prefix), key: Bytes::new() };
            let found = values.by_identity.range(first..).take_while(|(it, _)| it.key_partition.starts_with(prefix));
            found.filter_map(|(it, offset)| Some((&*it.key_partition, &*it.key, values.by_offset.get(offset)?)))
        })
    }

    /// The value of a key, with its protobuf tag and length.
    #[must_use]
    pub fn get(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        let values = self.vbuckets.at(vbucket).as_deref()?;
        values.by_offset.get(values.by_identity.get(&Identity { key_partition, key })?)
    }

    /// The memory that all retained values use, including the records of groups, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.tally.value_bytes + self.tally.record_bytes
    }

    /// The memory of the values that are no records of groups, in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.tally.value_bytes
    }

    /// The memory of the records of groups, in bytes.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.tally.record_bytes
    }

    /// Number of groups that have a record with saved jobs.
    #[must_use]
    pub fn backlogs(&self) -> usize {
        self.tally.backlogs.len()
    }

    /// The limits of users, in which this shard counts its values.
    #[must_use]
    pub fn quotas(&self) -> &[Arc<Quota>] {
        &self.tally.quotas
    }

    /// Replaces the limits of users. Takes O(values) when a quota is added or removed.
    pub fn set_quotas(&mut self, quotas: Vec<Arc<Quota>>) {
        let stored = self.vbuckets.values().flatten().flat_map(|values| values.by_offset.values());
        let values = stored.filter_map(|stored| {
            let (message, fields) = scan_stored(stored).filter(|(message, fields)| !is_record(message, fields))?;
            Some((fields.key.of(message), stored.len() + VALUE_OVERHEAD_BYTES))
        });
        self.tally.set_quotas(quotas, values);
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::Message;
    use broky_proto::wire::append_stored;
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
        stored_at(offset, 0, &message)
    }

    fn stored_at(offset: u64, ts_broker: i64, message: &Message) -> Bytes {
        let assigned = Stored { crc32: 0, ts_broker, epoch: Epoch(1), vbucket: VBUCKET, offset: Offset(offset) };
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
        // An empty key_partition defaults to the key. So the message at offset 2 replaces the one at 0.
        assert_eq!(offsets(&retained), [2, 3, 4]);
        retained.take(VBUCKET, &stored(1, "p", "a", "2"));
        assert_eq!(offsets(&retained), [2, 3, 4], "an older message changes nothing");
    }

    #[test]
    fn later_value_frees_expired_ones_but_not_their_replacements() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        for (offset, ms, key, ttl_ms) in
            [(0, 0, "a", 5), (1, 0, "b", 5), (2, 0, "c", 9), (3, 1, "b", 0), (4, 6, "d", 1)]
        {
            let message = Message { key: key.into(), payload: "1".into(), ttl_ms, ..Message::default() };
            retained.take(VBUCKET, &stored_at(offset, ms * 1_000_000, &message));
        }
        assert_eq!(offsets(&retained), [2, 3, 4]);
        retained.clear(VBUCKET);
        assert_eq!((retained.by_expiry.len(), retained.bytes()), (0, 0));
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

//! Retained values: for each key and key_partition, the last committed message with `retain`.
//!
//! A value must outlive the eviction of its block, so each value is a copy of the message.
//!
//! The values of a vbucket are ordered by offset. Readers and followers get them in portions, and each portion
//! continues after the last offset sent. A new message may replace a value that was not sent yet. The receiver still
//! gets that key, because the new message reaches it through the log.
//!
//! Two more indexes find values without a scan: by key_partition and key in each vbucket, and by key in all vbuckets.
//! The latter spans the shard, because a key with a key_partition can be in any vbucket.
//!
//! Expired values are freed when new values arrive, and when the caller asks for it ([`Retained::expire`]). A value with
//! `announce_expiry` stays until its leader removes it, so that a new leader knows which announcements are missing.
//!
//! The values of a discarded log are *dropped*: readers lose them at once, but [`Retained::free_dropped`] frees them in steps.
//! Until then they count as memory, and stay in the indexes that span the shard. No two values share a location, so such
//! an entry never leads to a value of the next log.

mod compact;
mod evictable;
mod value;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use broky_proto::id::{Epoch, Offset, VBucketCount, VBucketId};
use broky_proto::system::group_of_record;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Fields, Stored, TS_CLUSTER_LEN, Terms, stored_len, stored_len_max, stored_messages};
use bytes::Bytes;

use self::compact::Compaction;
pub use self::evictable::{Evictable, Pool, Rank};
pub(crate) use self::value::Location;
use self::value::{Keyed, Value};
use crate::interest::effective_partition;
use crate::matching::scan_stored;
use crate::quota::Quota;
use crate::records::is_record;
use crate::tally::Tally;

/// Memory of a retained value in addition to its message: its [`Value`] (64 bytes), the header of its allocation
/// (32), and three entries in B-trees whose nodes are about half full (120).
const VALUE_OVERHEAD_BYTES: usize = 240;
/// The same for an evictable value, which has one more entry.
const EVICTABLE_OVERHEAD_BYTES: usize = VALUE_OVERHEAD_BYTES + 64;
/// One step frees this many values. Each leaves up to four B-trees.
const FREED_PER_STEP: usize = 32;
/// A new value with a time to live frees this many expired ones, so that expiry keeps up with any load.
const FREED_PER_VALUE: usize = 2;

/// The values of one vbucket.
#[derive(Default, Debug)]
struct Values {
    by_offset: BTreeMap<Offset, Arc<Value>>,
    by_identity: BTreeMap<Arc<Value>, Offset>,
    /// See [`Retained::kept_bytes`].
    kept_bytes: usize,
}

/// A summary of the values of one vbucket.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Extent {
    pub(crate) values: usize,
    /// All values have offsets below this one. It does not decrease when a value is removed.
    pub(crate) end: Offset,
}

/// A range of keys in an index.
pub(crate) struct KeyRange {
    pub(crate) first: Vec<u8>,
    /// In the index by key, the range omits the values of the key `first` that are before this location.
    pub(crate) location: Location,
    /// The key after the range. `None` when the range has no end.
    pub(crate) end: Option<Vec<u8>>,
}

/// The retained values of all vbuckets.
#[derive(Debug)]
pub struct Retained {
    vbuckets: VBucketMap<Option<Box<Values>>>,
    /// Kept apart from `vbuckets`, so that a reader can check all vbuckets without a cache miss for each.
    extents: VBucketMap<Extent>,
    /// The values of discarded logs. No list is empty.
    dropped: BTreeMap<VBucketId, Vec<Values>>,
    by_key: BTreeSet<Keyed>,
    /// The values with a time to live, ordered by their expiry on the cluster clock.
    by_expiry: BTreeSet<(i64, VBucketId, Offset)>,
    /// Takes the place of `by_expiry` for the values with `announce_expiry`.
    announced: BTreeSet<(i64, VBucketId, Offset)>,
    /// The latest reading of this node's cluster clock. The time in a message is no substitute: a stored message
    /// can have a wall clock there.
    cluster_ns: i64,
    /// Counts the values that are not in `evictable`.
    tally: Tally,
    evictable: Evictable,
    compaction: Compaction,
}

impl Retained {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self {
            vbuckets: VBucketMap::new(vbuckets, |_| None),
            extents: VBucketMap::new(vbuckets, |_| Extent::default()),
            dropped: BTreeMap::new(),
            by_key: BTreeSet::new(),
            by_expiry: BTreeSet::new(),
            announced: BTreeSet::new(),
            cluster_ns: i64::MIN,
            tally: Tally::default(),
            evictable: Evictable::default(),
            compaction: Compaction::default(),
        }
    }

    /// Sets the retained value of a key. `stored` is a committed message that has the `retain` flag, including its
    /// protobuf tag and length. An empty payload removes the value. Ignores the message when a newer value is known.
    pub fn take(&mut self, vbucket: VBucketId, stored: &Bytes) {
        let Some(Ok((span, message))) = stored_messages(stored).next() else { return };
        let Ok(fields) = Fields::scan(message) else { return };
        let value = Value::new(stored.clone(), span, &fields);
        let offset = Offset(fields.offset);
        match self.values_mut(vbucket).by_identity.get(&value).copied() {
            Some(known) if known >= offset => return,
            Some(known) => self.remove(vbucket, known),
            None => {}
        }
        if fields.ttl_ms > 0 {
            self.expire_up_to(self.cluster_ns, FREED_PER_VALUE);
        }
        if fields.payload.len > 0 {
            self.free_dropped_at(vbucket, offset);
            self.evictable.note_write(fields.key.of(message), stored.len() + VALUE_OVERHEAD_BYTES);
            if is_evictable(message, &fields) {
                self.evictable.insert(
                    fields.key.of(message),
                    rank_of(vbucket, &fields),
                    stored.len() + EVICTABLE_OVERHEAD_BYTES,
                );
            } else {
                self.tally.add(message, &fields, stored.len() + VALUE_OVERHEAD_BYTES);
                self.values_mut(vbucket).kept_bytes += Self::memory_of(stored);
            }
            let expiries =
                if Terms::of(message, &fields).announce_expiry { &mut self.announced } else { &mut self.by_expiry };
            expiries.extend(fields.expires_at().map(|at| (at, vbucket, offset)));
            self.insert(Location { vbucket, offset }, Arc::new(value));
        }
    }

    fn insert(&mut self, location: Location, value: Arc<Value>) {
        let Location { vbucket, offset } = location;
        let values = self.values_mut(vbucket);
        values.by_identity.insert(Arc::clone(&value), offset);
        values.by_offset.insert(offset, Arc::clone(&value));
        self.by_key.insert(Keyed { value, location });
        let extent = self.extents.at_mut(vbucket);
        extent.values += 1;
        extent.end = extent.end.max(Offset(offset.0.saturating_add(1)));
    }

    /// Frees values that expired before `cluster_ns`, for one step.
    pub fn expire(&mut self, cluster_ns: i64) {
        self.expire_up_to(cluster_ns, FREED_PER_STEP);
    }

    /// Like [`Retained::expire`], and frees enough further expired values to make room for the messages of a request.
    pub fn expire_for(&mut self, cluster_ns: i64, request: &[u8], messages: usize) {
        self.expire_up_to(cluster_ns, displaced_max(messages, request.len()));
    }

    fn expire_up_to(&mut self, cluster_ns: i64, values_max: usize) {
        self.cluster_ns = cluster_ns;
        for _ in 0..values_max {
            let Some(&(_, vbucket, offset)) = self.by_expiry.first().filter(|(at, ..)| *at < cluster_ns) else {
                return;
            };
            self.by_expiry.pop_first();
            self.remove(vbucket, offset);
        }
    }

    /// When the next value expires, on the cluster clock. `None` when no value has a time to live.
    #[must_use]
    pub fn next_expiry(&self) -> Option<i64> {
        self.by_expiry.first().map(|(at, ..)| *at)
    }

    /// The values with `announce_expiry`, ordered by their expiry on the cluster clock. Starts at the entry `from`, if it is
    /// given. Includes dropped values.
    pub fn announced(&self, from: Option<(i64, VBucketId, Offset)>) -> impl Iterator<Item = (i64, VBucketId, Offset)> {
        self.announced.range((from.map_or(Bound::Unbounded, Bound::Included), Bound::Unbounded)).copied()
    }

    /// The fields of the value that has the key and the key_partition of a message.
    #[must_use]
    pub fn present(&self, vbucket: VBucketId, message: &[u8], fields: &Fields) -> Option<Fields> {
        Some(
            scan_stored(
                self.find(vbucket, &Value::probe(effective_partition(message, fields), fields.key.of(message)))?,
            )?
            .1,
        )
    }

    /// The additional memory that the value of a pushed message would need, in bytes. It is zero when the message
    /// replaces a value of at least the same size. The conditions of both do not count, so a renewal of a lock always fits.
    /// An evictable value counts as absent.
    #[must_use]
    pub fn growth(&self, vbucket: VBucketId, message: &[u8], fields: &Fields) -> usize {
        let terms = Terms::of(message, fields);
        let ts_cluster = (fields.ttl_ms > 0 || terms.is_scheduled()).then_some(0);
        let old = self.find(vbucket, &Value::probe(effective_partition(message, fields), fields.key.of(message)));
        let scanned = old.and_then(|old| scan_stored(old)).filter(|(message, fields)| !is_evictable(message, fields));
        let Some((old, (old_message, old_fields))) = old.zip(scanned) else {
            return stored_len_max(message.len() + ts_cluster.map_or(0, |_| TS_CLUSTER_LEN)) + VALUE_OVERHEAD_BYTES;
        };
        // `old` includes the broker-assigned fields, so compute the size that the new message will have with them. The
        // zeros are placeholders for fields of fixed size. The size of the epoch varies, but the new epoch is unknown
        // here, so assume that of `old`.
        let epoch = Epoch(old_fields.epoch);
        let old_condition = condition_len(Terms::of(old_message, &old_fields));
        let stored = Stored { crc32: 0, ts_broker: 0, ts_cluster, epoch, vbucket, offset: Offset::ZERO };
        stored_len(message.len() - condition_len(terms), &stored).saturating_sub(old.len() - old_condition)
    }

    /// Drops the values of a vbucket.
    pub(crate) fn clear(&mut self, vbucket: VBucketId) {
        if let Some(values) = self.vbuckets.at_mut(vbucket).take().filter(|values| !values.by_offset.is_empty()) {
            self.dropped.entry(vbucket).or_default().push(*values);
        }
        *self.extents.at_mut(vbucket) = Extent::default();
    }

    /// Whether the caller must call [`Retained::free_dropped`].
    #[must_use]
    pub fn has_dropped(&self) -> bool {
        !self.dropped.is_empty()
    }

    /// Frees values of discarded logs, for one step.
    pub fn free_dropped(&mut self) {
        for _ in 0..FREED_PER_STEP {
            let Some((vbucket, logs)) = self.dropped.first_key_value() else { return };
            let Some(offset) = logs.iter().find_map(|values| values.by_offset.keys().next()) else {
                unreachable!("vbucket {vbucket} is listed without dropped values")
            };
            self.free_dropped_at(*vbucket, *offset);
        }
    }

    fn free_dropped_at(&mut self, vbucket: VBucketId, offset: Offset) {
        let Some(logs) = self.dropped.get_mut(&vbucket) else { return };
        let Some(value) = logs.iter_mut().find_map(|values| values.remove(offset)) else { return };
        logs.retain(|values| !values.by_offset.is_empty());
        if logs.is_empty() {
            self.dropped.remove(&vbucket);
        }
        self.release(vbucket, value);
    }

    fn remove(&mut self, vbucket: VBucketId, offset: Offset) {
        if let Some(value) = self.values_mut(vbucket).remove(offset) {
            self.extents.at_mut(vbucket).values -= 1;
            self.values_mut(vbucket).kept_bytes -= self.release(vbucket, value);
        }
    }

    /// Cleans up after a value was removed from its [`Values`]: removes the value from the other indexes, and subtracts
    /// its size from the sums. Returns its part of [`Retained::kept_bytes`].
    fn release(&mut self, vbucket: VBucketId, value: Arc<Value>) -> usize {
        let stored = &value.stored;
        self.compaction.note_freed(stored.len());
        let Some((message, fields)) = scan_stored(stored) else {
            unreachable!("`take` kept a value of vbucket {vbucket} that it could not scan")
        };
        let kept_bytes = if is_evictable(message, &fields) {
            self.evictable.remove(
                fields.key.of(message),
                rank_of(vbucket, &fields),
                stored.len() + EVICTABLE_OVERHEAD_BYTES,
            );
            0
        } else {
            self.tally.subtract(message, &fields, stored.len() + VALUE_OVERHEAD_BYTES);
            Self::memory_of(stored)
        };
        if let Some(at) = fields.expires_at() {
            self.by_expiry.remove(&(at, vbucket, Offset(fields.offset)));
            self.announced.remove(&(at, vbucket, Offset(fields.offset)));
        }
        self.by_key.remove(&Keyed { value, location: Location { vbucket, offset: Offset(fields.offset) } });
        kept_bytes
    }

    fn values_mut(&mut self, vbucket: VBucketId) -> &mut Values {
        self.vbuckets.at_mut(vbucket).get_or_insert_default()
    }

    /// The memory of a stored value with its entries in the tables. An evictable value needs a little more.
    #[must_use]
    pub fn memory_of(stored: &[u8]) -> usize {
        stored.len() + VALUE_OVERHEAD_BYTES
    }

    /// The values of a vbucket from an offset on, in the order of their offsets.
    pub fn from(&self, vbucket: VBucketId, from: Offset) -> impl Iterator<Item = (Offset, &Bytes)> {
        let values = self.vbuckets.at(vbucket).as_deref();
        values
            .into_iter()
            .flat_map(move |values| values.by_offset.range(from..))
            .map(|(offset, value)| (*offset, &value.stored))
    }

    /// The values of a vbucket whose key_partition begins with `prefix`. Each item has the key_partition, the key, and
    /// the message with its protobuf tag and length.
    pub fn with_prefix<'a>(
        &'a self,
        vbucket: VBucketId,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8], &'a Bytes)> {
        self.vbuckets.at(vbucket).as_deref().into_iter().flat_map(move |values| {
            let values = values.by_identity.range(Value::probe(prefix, &[])..).map(|(value, _)| value);
            let found = values.take_while(|value| value.key_partition().starts_with(prefix));
            found.map(|value| (value.key_partition(), value.key(), &value.stored))
        })
    }

    /// The value of a key, with its protobuf tag and length.
    #[must_use]
    pub fn get(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.find(vbucket, &Value::probe(&key_partition, &key))
    }

    fn find(&self, vbucket: VBucketId, probe: &Value) -> Option<&Bytes> {
        let (value, _) = self.vbuckets.at(vbucket).as_deref()?.by_identity.get_key_value(probe)?;
        Some(&value.stored)
    }

    /// The value at a location, with its protobuf tag and length.
    pub(crate) fn at(&self, location: Location) -> Option<&Bytes> {
        let values = self.vbuckets.at(location.vbucket).as_deref()?;
        values.by_offset.get(&location.offset).map(|value| &value.stored)
    }

    pub(crate) fn extents(&self) -> &VBucketMap<Extent> {
        &self.extents
    }

    /// The keys and locations of the values in a range of keys, ascending. Each key comes as a function, because
    /// loading a key costs a cache miss.
    pub(crate) fn by_key<'a>(&'a self, keys: &KeyRange) -> impl Iterator<Item = (impl FnOnce() -> &'a [u8], Location)> {
        let first = Bound::Included(Keyed::probe(&keys.first, keys.location));
        let end = keys.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(Keyed::probe(end, Location::FIRST)));
        self.by_key.range((first, end)).map(|entry| (|| entry.value.key(), entry.location))
    }

    /// Like [`Retained::by_key`], for the values of one key_partition.
    pub(crate) fn in_partition<'a>(
        &'a self,
        vbucket: VBucketId,
        key_partition: &[u8],
        keys: &KeyRange,
    ) -> impl Iterator<Item = (impl FnOnce() -> &'a [u8], Location)> {
        let first = Value::probe(key_partition, &keys.first);
        let end = match &keys.end {
            Some(end) => Value::probe(key_partition, end),
            None => Value::probe(&[key_partition, &[0]].concat(), &[]),
        };
        let entries = self.vbuckets.at(vbucket).as_deref().map(|values| values.by_identity.range(first..end));
        entries.unwrap_or_default().map(move |(value, offset)| (|| value.key(), Location { vbucket, offset: *offset }))
    }

    /// The memory that all retained values use, including the records of groups, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.tally.value_bytes + self.tally.record_bytes + self.tally.bytes_in_shares + self.evictable.bytes()
    }

    /// The memory of the values and records of one vbucket, without the evictable ones, in bytes.
    #[must_use]
    pub fn kept_bytes(&self, vbucket: VBucketId) -> usize {
        self.vbuckets.at(vbucket).as_ref().map_or(0, |values| values.kept_bytes)
    }

    /// The values that may give way.
    #[must_use]
    pub fn evictable(&self) -> &Evictable {
        &self.evictable
    }

    /// The same, to choose the values that give way.
    pub fn evictable_mut(&mut self) -> &mut Evictable {
        &mut self.evictable
    }

    /// The memory of the values that are neither evictable, nor records of groups, nor in a share, in bytes.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        self.tally.value_bytes
    }

    /// The memory of the records that are in no share, in bytes.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.tally.record_bytes
    }

    /// Number of groups outside shares that have a record with saved jobs.
    #[must_use]
    pub fn backlogs(&self) -> usize {
        self.tally.backlogs.len()
    }

    /// The limits of users, in which this shard counts its values. Omits the shares.
    #[must_use]
    pub fn quotas(&self) -> &[Arc<Quota>] {
        &self.tally.quotas
    }

    /// The shares of users.
    #[must_use]
    pub fn shares(&self) -> &[Arc<Quota>] {
        &self.tally.shares
    }

    /// The share in which the value or the record of a message counts.
    #[must_use]
    pub fn share_of(&self, message: &[u8], fields: &Fields) -> Option<&Arc<Quota>> {
        let key = fields.key.of(message);
        if is_record(message, fields) {
            self.share_of_group(group_of_record(key)?)
        } else {
            self.tally.share_of_key(key)
        }
    }

    /// The share in which a group counts.
    #[must_use]
    pub fn share_of_group(&self, group: &[u8]) -> Option<&Arc<Quota>> {
        self.tally.share_of_group(group)
    }

    /// The bytes with which a group of this shard counts in its share.
    #[must_use]
    pub fn charged_bytes(&self, group: &[u8]) -> usize {
        self.tally.charged_bytes(group)
    }

    /// The same for each group in a share.
    pub fn charges(&self) -> impl Iterator<Item = (&[u8], usize)> {
        self.tally.charges()
    }

    /// Counts a group with at least `bytes` in its share, instead of the previous claim.
    pub fn claim(&mut self, group: &[u8], bytes: usize) {
        self.tally.claim(group, bytes);
    }

    /// The memory of the groups that are in no share, when all owners of records have a heap of `heap_bytes`.
    #[must_use]
    pub fn common_group_bytes(&self, heap_bytes: usize) -> usize {
        self.tally.record_bytes + heap_bytes.saturating_sub(self.tally.heap_bytes_in_shares)
    }

    /// Replaces the limits of users. Takes O(values) when a quota is added or removed.
    pub fn set_quotas(&mut self, quotas: Vec<Arc<Quota>>) {
        let current = self.vbuckets.values().filter_map(Option::as_deref);
        let stored = current.chain(self.dropped.values().flatten()).flat_map(|values| values.by_offset.values());
        let (shares, quotas): (Vec<_>, _) = quotas.into_iter().partition(|quota| quota.is_share());
        let values = stored.map(|value| &value.stored).filter_map(|stored| {
            let (message, fields) = scan_stored(stored)
                .filter(|(message, fields)| !is_record(message, fields) && !is_evictable(message, fields))?;
            Some((fields.key.of(message), stored.len() + VALUE_OVERHEAD_BYTES))
        });
        self.tally.set_quotas(quotas, values);
        if !shares.iter().map(Arc::as_ptr).eq(self.tally.shares.iter().map(Arc::as_ptr)) {
            self.set_shares(shares);
        }
    }

    /// Moves the values one by one, so that other shards see no jump in the use of an unchanged share.
    fn set_shares(&mut self, shares: Vec<Arc<Quota>>) {
        let mut evictable = Evictable::new(&shares);
        let mut tally = self.tally.successor(shares);
        for Keyed { value, location } in &self.by_key {
            let Some((message, fields)) = scan_stored(&value.stored) else {
                unreachable!("`take` kept a value of vbucket {} that it could not scan", location.vbucket)
            };
            if is_evictable(message, &fields) {
                let rank = rank_of(location.vbucket, &fields);
                let bytes = value.stored.len() + EVICTABLE_OVERHEAD_BYTES;
                self.evictable.remove(value.key(), rank, bytes);
                evictable.insert(value.key(), rank, bytes);
            } else {
                let bytes = value.stored.len() + VALUE_OVERHEAD_BYTES;
                self.tally.subtract(message, &fields, bytes);
                tally.add(message, &fields, bytes);
            }
        }
        evictable.spare_all();
        self.evictable = evictable;
        self.tally = tally;
    }
}

impl Values {
    fn remove(&mut self, offset: Offset) -> Option<Arc<Value>> {
        let value = self.by_offset.remove(&offset)?;
        self.by_identity.remove(&value);
        Some(value)
    }
}

/// Whether the value of a message may give way. A record never does.
#[must_use]
pub fn is_evictable(message: &[u8], fields: &Fields) -> bool {
    Terms::of(message, fields).evictable && !is_record(message, fields)
}

/// The values that one step may free, when it must also make room for `messages` with this total size.
#[must_use]
pub fn displaced_max(messages: usize, bytes: usize) -> usize {
    FREED_PER_STEP + messages + bytes / VALUE_OVERHEAD_BYTES
}

fn rank_of(vbucket: VBucketId, fields: &Fields) -> Rank {
    Rank { cluster_ns: fields.ts_cluster, vbucket, offset: Offset(fields.offset) }
}

/// The bytes of the condition in an encoded message: a tag of two bytes, and an offset or a flag.
fn condition_len(terms: Terms) -> usize {
    terms.if_offset.map_or(0, |_| 2 + size_of::<Offset>()) + if terms.if_absent { 2 + 1 } else { 0 }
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
        let assigned =
            Stored { crc32: 0, ts_broker, ts_cluster: None, epoch: Epoch(1), vbucket: VBUCKET, offset: Offset(offset) };
        let mut block = BytesMut::new();
        append_stored(&mut block, &message.encode_to_vec(), &assigned);
        block.freeze()
    }

    fn offsets(retained: &Retained) -> Vec<u64> {
        retained.from(VBUCKET, Offset(0)).map(|(offset, _)| offset.0).collect()
    }

    #[test]
    fn compaction_moves_each_unshared_value_after_many_were_freed() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        for offset in 0..2_000 {
            let ttl_ms = u32::from(offset % 20 != 0);
            let message = Message {
                key: offset.to_string().into(),
                payload: vec![1; 1_000].into(),
                ttl_ms,
                ..Message::default()
            };
            retained.take(VBUCKET, &stored_at(offset, 0, &message));
        }
        assert!(!retained.compact(), "no value was freed");
        while retained.next_expiry().is_some() {
            retained.expire(i64::MAX);
        }
        let values = |retained: &Retained| Vec::from_iter(retained.from(VBUCKET, Offset(0)).map(|(_, it)| it.to_vec()));
        let places = |retained: &Retained| Vec::from_iter(retained.from(VBUCKET, Offset(0)).map(|(_, it)| it.as_ptr()));
        let old_values = values(&retained);
        let old_places = places(&retained);
        let bytes = retained.bytes();
        let _job = retained.from(VBUCKET, Offset(0)).next().unwrap().1.clone();
        let steps = std::iter::from_fn(|| retained.compact().then_some(())).take(100).count();
        assert_eq!(steps, old_values.len().div_ceil(FREED_PER_STEP));
        assert_eq!(values(&retained), old_values);
        let is_moved = Vec::from_iter(places(&retained).iter().zip(&old_places).map(|(new, old)| new != old));
        assert_eq!(is_moved, [[false].as_slice(), &[true; 99]].concat());
        assert_eq!((retained.bytes(), retained.by_key.len(), retained.extents.at(VBUCKET).values), (bytes, 100, 100));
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
    fn only_a_longer_payload_is_growth_whatever_the_conditions() {
        let conditions = [(None, false), (None, true), (Some(0), false)];
        let value = |bytes, (if_offset, if_absent)| Message {
            key: "k".into(),
            payload: vec![1; bytes].into(),
            retain: true,
            if_offset,
            if_absent,
            ..Message::default()
        };
        for (bytes, old) in (1..200).flat_map(|bytes| conditions.map(|old| (bytes, old))) {
            let mut retained = Retained::new(VBucketCount::DEFAULT);
            retained.take(VBUCKET, &stored_at(0, 0, &value(bytes, old)));
            let growth = |message: Message| {
                let encoded = message.encode_to_vec();
                retained.growth(VBUCKET, &encoded, &Fields::scan(&encoded).unwrap())
            };
            for new in conditions {
                assert_eq!(growth(value(bytes, new)), 0, "{bytes} bytes, {old:?}, then {new:?}");
                assert!(growth(value(bytes + 2, new)) > 0, "{bytes} bytes, {old:?}, then {new:?}");
            }
        }
    }

    #[test]
    fn expired_values_are_freed_but_not_their_replacements() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        for (offset, ms, key, ttl_ms) in
            [(0, 0, "a", 5), (1, 0, "b", 5), (2, 0, "c", 9), (3, 1, "b", 0), (4, 6, "d", 1)]
        {
            let message = Message { key: key.into(), payload: "1".into(), ttl_ms, ..Message::default() };
            retained.take(VBUCKET, &stored_at(offset, ms * 1_000_000, &message));
        }
        retained.expire(6_000_000);
        assert_eq!(offsets(&retained), [2, 3, 4]);
        retained.clear(VBUCKET);
        retained.free_dropped();
        assert_eq!((retained.by_expiry.len(), retained.bytes()), (0, 0));
    }

    fn add_expiring(retained: &mut Retained, offsets: std::ops::Range<usize>) {
        for offset in offsets {
            let message =
                Message { key: offset.to_string().into(), payload: "1".into(), ttl_ms: 1, ..Message::default() };
            retained.take(VBUCKET, &stored_at(offset as u64, 0, &message));
        }
    }

    #[test]
    fn step_frees_the_same_number_of_values_at_any_size() {
        for values in [100, 1_000] {
            let mut retained = Retained::new(VBucketCount::DEFAULT);
            add_expiring(&mut retained, 0..values);
            retained.expire(i64::MAX);
            assert_eq!(retained.by_key.len(), values - 32);
            add_expiring(&mut retained, values..values + 1);
            assert_eq!(retained.by_key.len(), values - 33);
            retained.clear(VBUCKET);
            assert_eq!(offsets(&retained), []);
            retained.free_dropped();
            assert_eq!(retained.by_key.len(), values - 65);
        }
    }

    #[test]
    fn expired_values_make_room_for_a_batch_of_small_ones() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        add_expiring(&mut retained, 0..200);
        retained.expire_for(i64::MAX, &[0; 200 * 16], 200);
        assert_eq!(retained.bytes(), 0);
    }

    #[test]
    fn freeing_of_dropped_values_keeps_the_copies_of_the_next_log() {
        let mut expected = Retained::new(VBucketCount::DEFAULT);
        add_expiring(&mut expected, 2..7);
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        for offsets in [0..5, 4..9, 2..7] {
            retained.clear(VBUCKET);
            add_expiring(&mut retained, offsets);
        }
        let quota = Arc::new(Quota::new(Default::default(), String::new(), 0, |_| true));
        retained.set_quotas(vec![quota.clone()]);
        retained.free_dropped();
        assert!(!retained.has_dropped());
        assert_eq!(retained.by_key, expected.by_key);
        assert_eq!(retained.by_expiry, expected.by_expiry);
        assert_eq!([retained.bytes(), quota.used_bytes()], [expected.bytes(); 2]);
    }

    #[test]
    fn wall_clock_of_a_later_value_frees_nothing() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        let message =
            |key: &'static str, ttl_ms| Message { key: key.into(), payload: "1".into(), ttl_ms, ..Message::default() };
        retained.take(VBUCKET, &stored_at(0, 1, &message("a", 5)));
        retained.take(VBUCKET, &stored_at(1, i64::MAX, &message("b", 0)));
        retained.take(VBUCKET, &stored_at(2, i64::MAX, &message("c", 5)));
        assert_eq!(offsets(&retained), [0, 1, 2]);
    }

    #[test]
    fn indexes_keep_no_replaced_or_removed_value() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        for (offset, key, payload) in [(0, "a", "1"), (1, "b", "1"), (2, "a", "2"), (3, "b", "")] {
            retained.take(VBUCKET, &stored(offset, "p", key, payload));
        }
        assert_eq!((retained.by_key.len(), retained.extents.at(VBUCKET).values), (1, 1));
        retained.clear(VBUCKET);
        retained.free_dropped();
        assert_eq!((retained.by_key.len(), retained.extents.at(VBUCKET).end), (0, Offset::ZERO));
    }

    #[test]
    fn values_are_found_by_key_partition_and_key() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        let messages = [("g1", "b"), ("g", "1b"), ("", "g2"), ("h", "g"), ("f", "g")];
        for (offset, (key_partition, key)) in (0..).zip(messages) {
            retained.take(VBUCKET, &stored(offset, key_partition, key, "1"));
        }
        let found: Vec<_> = retained.with_prefix(VBUCKET, b"g").map(|(partition, key, _)| [partition, key]).collect();
        assert_eq!(found, [["g", "1b"], ["g1", "b"], ["g2", "g2"]].map(|names| names.map(str::as_bytes)));
        assert_eq!(retained.get(VBUCKET, "g".into(), "1b".into()), Some(&stored(1, "g", "1b", "1")));
        assert_eq!(retained.get(VBUCKET, "g".into(), "b".into()), None);
    }

    #[test]
    fn overhead_covers_a_value_and_its_three_entries() {
        let shared = 2 * size_of::<usize>() + size_of::<Value>();
        let entries = 2 * size_of::<(Offset, Arc<Value>)>() + size_of::<Keyed>();
        // Ascending inserts leave 6 of the 11 entries of a node in use. A node has a header of 16 bytes, and
        // every seventh node has 96 bytes of edges.
        let trees = (11 * entries + 3 * 16 + 3 * 96 / 7) / 6;
        assert!(shared + 32 + trees <= VALUE_OVERHEAD_BYTES, "{shared} and {trees} bytes");
    }

    #[test]
    fn empty_payload_removes_a_value_and_its_memory() {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        retained.take(VBUCKET, &stored(0, "", "a", "1"));
        let one = retained.bytes();
        retained.take(VBUCKET, &stored(1, "", "b", "1"));
        assert_eq!(retained.bytes(), 2 * one);
        retained.take(VBUCKET, &stored(2, "", "a", ""));
        assert_eq!((offsets(&retained), retained.bytes(), retained.kept_bytes(VBUCKET)), (vec![1], one, one));
        retained.clear(VBUCKET);
        retained.free_dropped();
        assert_eq!((offsets(&retained), retained.bytes()), (Vec::new(), 0));
    }
}

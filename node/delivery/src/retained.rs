//! Retained values: for each key and key_partition, the last committed message with `retain`.
//!
//! A value must outlive the eviction of its block, so each value is a copy of the message.
//!
//! The values of a vbucket are ordered by offset. Readers and followers get them in portions, and each portion
//! continues after the last offset sent. A new message may replace a value that was not sent yet. The receiver still
//! gets that key, because the new message reaches it through the log.
//!
//! Two more indexes find values without a scan: by key_partition and key in each vbucket, and by key in all vbuckets.
//! The latter spans the shard, because a key with a key_partition can be in any vbucket. Neither order depends on the offset,
//! so a replacement changes neither: it finds the [slot](slots) of its name in a [hash table](names), and takes it.
//!
//! Expired values are freed when new values arrive, and when the caller asks for it ([`Retained::expire`]). A value with
//! `announce_expiry` stays until its leader removes it, so that a new leader knows which announcements are missing.
//!
//! The values of a discarded log are *dropped*: readers lose them at once, but [`Retained::free_dropped`] frees them in steps.
//! Until then they count as memory, and stay in the indexes that span the shard. No two values share a location, so such
//! an entry never leads to a value of the next log.

mod compact;
mod evictable;
mod log;
mod names;
mod slots;
mod sorted;
mod take;
#[cfg(test)]
mod tests;
mod value;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use broky_proto::id::{Epoch, Offset, VBucketCount, VBucketId};
use broky_proto::system::group_of_record;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{Fields, Stored, TS_CLUSTER_LEN, Terms, stored_len, stored_len_max};
use bytes::Bytes;

use self::compact::Compaction;
pub use self::evictable::{Evictable, Pool, Rank};
use self::log::{LogValues, Table};
pub use self::take::Taken;
pub(crate) use self::value::{KeyPlace, Location, Value};
use self::value::{LogNumber, Name};
use crate::interest::effective_partition;
use crate::matching::scan_stored;
use crate::quota::Quota;
use crate::records::is_record;
use crate::tally::Tally;

/// Memory of a retained value in addition to its message: its slot (64 bytes), the header of a shared allocation (32), and
/// its entries in four indexes.
const VALUE_OVERHEAD_BYTES: usize = 240;
/// The same for an evictable value, which has one more entry.
const EVICTABLE_OVERHEAD_BYTES: usize = VALUE_OVERHEAD_BYTES + 64;
/// One step frees this many values. Each leaves up to six indexes.
const FREED_PER_STEP: usize = 32;
/// A new value with a time to live frees this many expired ones, so that expiry keeps up with any load.
const FREED_PER_VALUE: usize = 2;

/// A summary of the values of one vbucket.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Extent {
    pub(crate) values: usize,
    /// All values have offsets below this one. It does not decrease when a value is removed.
    pub(crate) end: Offset,
}

/// A range of keys in an index.
pub(crate) struct KeyRange {
    pub(crate) first: KeyPlace,
    /// The key after the range. `None` when the range has no end.
    pub(crate) end: Option<Vec<u8>>,
}

/// The retained values of all vbuckets.
#[derive(Debug)]
pub struct Retained {
    vbuckets: VBucketMap<Option<Box<LogValues>>>,
    /// Kept apart from `vbuckets`, so that a reader can check all vbuckets without a cache miss for each.
    extents: VBucketMap<Extent>,
    /// The values of discarded logs. No list is empty.
    dropped: BTreeMap<VBucketId, Vec<LogValues>>,
    latest_log: LogNumber,
    table: Table,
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
            latest_log: LogNumber::default(),
            table: Table::default(),
            by_expiry: BTreeSet::new(),
            announced: BTreeSet::new(),
            cluster_ns: i64::MIN,
            tally: Tally::default(),
            evictable: Evictable::default(),
            compaction: Compaction::default(),
        }
    }

    /// Adds a new value to the sums, and to the indexes of expiry and eviction.
    fn count(&mut self, vbucket: VBucketId, stored: &[u8], message: &[u8], fields: &Fields) {
        let extent = self.extents.at_mut(vbucket);
        extent.end = extent.end.max(Offset(fields.offset.saturating_add(1)));
        let key = fields.key.of(message);
        self.evictable.note_write(key, Self::memory_of(stored));
        if is_evictable(message, fields) {
            self.evictable.insert(key, rank_of(vbucket, fields), stored.len() + EVICTABLE_OVERHEAD_BYTES);
        } else {
            self.tally.add(message, fields, Self::memory_of(stored));
            self.values_mut(vbucket).0.kept_bytes += Self::memory_of(stored);
        }
        if let Some(at) = fields.expires_at() {
            let is_announced = Terms::of(message, fields).announce_expiry;
            let expiries = if is_announced { &mut self.announced } else { &mut self.by_expiry };
            expiries.insert((at, vbucket, Offset(fields.offset)));
        }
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
        Some(scan_stored(self.find(vbucket, name_of(message, fields))?)?.1)
    }

    /// The additional memory that the value of a pushed message would need, in bytes. It is zero when the message
    /// replaces a value of at least the same size. The conditions of both do not count, so a renewal of a lock always fits.
    /// An evictable value counts as absent.
    #[must_use]
    pub fn growth(&self, vbucket: VBucketId, message: &[u8], fields: &Fields) -> usize {
        let terms = Terms::of(message, fields);
        let ts_cluster = (fields.ttl_ms > 0 || terms.is_scheduled()).then_some(0);
        let old = self.find(vbucket, name_of(message, fields));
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
        let Some(value) = logs.iter_mut().find_map(|values| values.remove(&mut self.table, offset)) else { return };
        logs.retain(|values| !values.by_offset.is_empty());
        if logs.is_empty() {
            self.dropped.remove(&vbucket);
        }
        self.uncount(vbucket, &value);
    }

    fn remove(&mut self, vbucket: VBucketId, offset: Offset) {
        let (values, table) = self.values_mut(vbucket);
        if let Some(value) = values.remove(table, offset) {
            self.extents.at_mut(vbucket).values -= 1;
            self.values_mut(vbucket).0.kept_bytes -= self.uncount(vbucket, &value);
        }
    }

    /// Reverts [`Retained::count`], except for [`Retained::kept_bytes`]. Returns the value's part of that sum.
    fn uncount(&mut self, vbucket: VBucketId, value: &Value) -> usize {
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
        kept_bytes
    }

    fn values_mut(&mut self, vbucket: VBucketId) -> (&mut LogValues, &mut Table) {
        let values = self.vbuckets.at_mut(vbucket);
        (values.get_or_insert_with(|| Box::new(LogValues::new(self.latest_log.advance()))), &mut self.table)
    }

    /// The memory of a stored value with its entries in the tables. An evictable value needs a little more.
    #[must_use]
    pub fn memory_of(stored: &[u8]) -> usize {
        stored.len() + VALUE_OVERHEAD_BYTES
    }

    /// The values of a vbucket from an offset on, in the order of their offsets.
    pub fn from(&self, vbucket: VBucketId, from: Offset) -> impl Iterator<Item = (Offset, &Bytes)> {
        self.values_from(vbucket, from).map(|(offset, value)| (offset, &value.stored))
    }

    pub(crate) fn values_from(&self, vbucket: VBucketId, from: Offset) -> impl Iterator<Item = (Offset, &Value)> {
        let values = self.vbuckets.at(vbucket).as_deref().into_iter();
        values
            .flat_map(move |values| values.by_offset.range(from..))
            .map(|(offset, id)| (*offset, self.table.slots.at(*id)))
    }

    /// The values of a vbucket whose key_partition begins with `prefix`. Each item has the key_partition, the key, and
    /// the message with its protobuf tag and length.
    pub fn with_prefix<'a>(
        &'a self,
        vbucket: VBucketId,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8], &'a Bytes)> {
        self.vbuckets.at(vbucket).as_deref().into_iter().flat_map(move |values| {
            let values = values.starting_at(&self.table, (prefix, &[]));
            let found = values.take_while(|value| value.key_partition().starts_with(prefix));
            found.map(|value| (value.key_partition(), value.key(), &value.stored))
        })
    }

    /// The value of a key, with its protobuf tag and length.
    #[must_use]
    pub fn get(&self, vbucket: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.find(vbucket, (&key_partition, &key))
    }

    fn find(&self, vbucket: VBucketId, name: Name<'_>) -> Option<&Bytes> {
        let id = self.vbuckets.at(vbucket).as_deref()?.find(&self.table, name)?;
        Some(&self.table.slots.at(id).stored)
    }

    /// Whether any value has a time to live.
    pub(crate) fn may_expire(&self) -> bool {
        !self.by_expiry.is_empty() || !self.announced.is_empty()
    }

    /// Whether any value has expired before `cluster_ns`, and is not freed yet.
    #[must_use]
    pub fn has_expired(&self, cluster_ns: i64) -> bool {
        [&self.by_expiry, &self.announced].into_iter().filter_map(BTreeSet::first).any(|(at, ..)| *at < cluster_ns)
    }

    pub(crate) fn at(&self, location: Location) -> Option<&Value> {
        let values = self.vbuckets.at(location.vbucket).as_deref()?;
        values.by_offset.get(&location.offset).map(|id| self.table.slots.at(*id))
    }

    pub(crate) fn extents(&self) -> &VBucketMap<Extent> {
        &self.extents
    }

    /// The places and locations of the values in a range of keys, ascending. Each place comes as a function, because
    /// loading a key costs a cache miss.
    pub(crate) fn by_key(&self, keys: &KeyRange) -> impl Iterator<Item = (impl FnOnce() -> KeyPlace, Location)> {
        let Table { slots, by_key, .. } = &self.table;
        let after_last = keys.end.as_deref().and_then(|end| by_key.from(|id| slots.at(id).key() < end).next());
        let ids = by_key.from(|id| slots.at(id).key_rank() < keys.first.rank());
        let values = ids.take_while(move |id| Some(*id) != after_last).map(|id| slots.at(id));
        values.map(|value| (|| value.place(), value.location()))
    }

    /// Like [`Retained::by_key`], for the values of one key_partition.
    pub(crate) fn in_partition<'a>(
        &'a self,
        vbucket: VBucketId,
        key_partition: &'a [u8],
        keys: &'a KeyRange,
    ) -> impl Iterator<Item = (impl FnOnce() -> KeyPlace, Location)> {
        self.vbuckets.at(vbucket).as_deref().into_iter().flat_map(move |values| {
            let from = |name| values.starting_at(&self.table, name);
            let after_last = match &keys.end {
                Some(end) => from((key_partition, end)).next().map(Value::location),
                None => {
                    values.starting_at(&self.table, (&[key_partition, &[0]].concat(), &[])).next().map(Value::location)
                }
            };
            let found = from((key_partition, keys.first.key())).take_while(move |it| Some(it.location()) != after_last);
            found.map(|value| (|| KeyPlace::before(value.key()), value.location()))
        })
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
        let (shares, quotas): (Vec<_>, _) = quotas.into_iter().partition(|quota| quota.is_share());
        let values = self.table.slots.values().map(|value| &value.stored).filter_map(|stored| {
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
        for value in self.table.slots.values() {
            let location = value.location();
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

fn name_of<'a>(message: &'a [u8], fields: &Fields) -> Name<'a> {
    (effective_partition(message, fields), fields.key.of(message))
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

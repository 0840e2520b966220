//! The rules for values. A committed write has met its condition, and a write that was rejected for it is never committed. An
//! expiry is announced once, and not early. Only evictable values are evicted, and each of them once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::REASON_HEADER;
use broky_proto::id::VBucketId;
use broky_proto::time::Timestamp;
use broky_proto::v1::Message;
use broky_ring::lineage::STRETCH_BITS;
use bytes::Bytes;

use crate::sim::checks::{Broken, Place};

/// `ts_producer` identifies a write. It is the time of its first attempt.
#[derive(Default)]
pub(super) struct ValueRules {
    /// The place of each value, and the earliest end of its time to live.
    present: BTreeMap<Bytes, (Place, Option<Timestamp>)>,
    /// The keys whose latest message is evictable.
    evictable: BTreeSet<Bytes>,
    committed: BTreeMap<i64, VBucketId>,
    unmet: BTreeSet<i64>,
    /// For each vbucket: the offset after the messages that its latest recovery has moved.
    pub(super) moved: BTreeMap<VBucketId, u64>,
}

impl ValueRules {
    pub(super) fn offset_of(&self, key: &[u8]) -> Option<u64> {
        self.present.get(key).map(|(place, _)| place.offset)
    }

    /// No time to live that ends after `horizon` has passed.
    pub(super) fn check_committed(
        &mut self,
        horizon: Timestamp,
        place: Place,
        message: &Message,
    ) -> Result<(), Broken> {
        let Message { ts_producer: write, if_absent, if_offset, .. } = *message;
        let before = self.present.remove(&message.key);
        let has_expired = before.and_then(|(_, end)| end).is_some_and(|end| end <= horizon);
        let is_evictable = self.evictable.remove(&message.key) && before.is_some();
        if message.headers.get(REASON_HEADER).is_some_and(|reason| reason == "evicted") {
            return is_evictable
                .then_some(())
                .ok_or_else(|| ("eviction", format!("{place:?} evicts {before:?}, which is not evictable")));
        }
        if write == 0 {
            return has_expired
                .then_some(())
                .ok_or_else(|| ("expiry", format!("{place:?} announces the end of {before:?}")));
        }
        if !message.payload.is_empty() {
            self.adopt(place, message);
        }
        // A recovery has moved this write and the one before it, so the condition names the old offset.
        let stretch = |offset: u64| offset >> STRETCH_BITS;
        let is_moved = if_offset.zip(before).is_some_and(|(named, (before, _))| {
            stretch(named) < stretch(before.offset)
                && self.moved.get(&place.vbucket).is_some_and(|end| place.offset < *end)
        });
        if if_offset != before.map(|(place, _)| place.offset) && !(if_absent && has_expired) && !is_moved {
            return Err(("conditions", format!("{place:?} expects {if_offset:?}, and replaces {before:?}")));
        }
        if self.committed.insert(write, place.vbucket).is_some() || self.unmet.contains(&write) {
            return Err(("conditions", format!("write {write} at {place:?} has had an outcome")));
        }
        Ok(())
    }

    pub(super) fn check_unmet(&mut self, write: i64) -> Result<(), Broken> {
        self.unmet.insert(write);
        self.committed
            .get(&write)
            .map_or(Ok(()), |_| Err(("conditions", format!("write {write} is committed, and rejected"))))
    }

    pub(super) fn adopt(&mut self, place: Place, value: &Message) {
        self.present.insert(value.key.clone(), (place, end_of(value)));
        if value.evictable {
            self.evictable.insert(value.key.clone());
        } else {
            self.evictable.remove(&value.key);
        }
    }

    pub(super) fn forget_present(&mut self, vbucket: VBucketId) {
        self.present.retain(|_, (place, _)| place.vbucket != vbucket);
    }

    pub(super) fn lose(&mut self, vbucket: VBucketId) {
        self.forget_present(vbucket);
        self.committed.retain(|_, of| *of != vbucket);
        self.unmet.clear();
    }

    /// One kind of value that the cluster does not hold now.
    pub(super) fn lacking(&self, now: Timestamp) -> Option<&'static str> {
        let ends = || self.present.values().map(|(_, end)| *end);
        let kinds = [("counter", ends().any(|end| end.is_none())), ("lock", ends().any(|end| end > Some(now)))];
        kinds.into_iter().find(|(_, exists)| !exists).map(|(kind, _)| kind)
    }

    pub(super) fn unannounced(&self) -> Option<Broken> {
        self.present
            .values()
            .find(|(_, end)| end.is_some())
            .map(|value| ("expiry", format!("no end of {value:?} is announced")))
    }
}

/// The earliest end of a value's time to live.
fn end_of(value: &Message) -> Option<Timestamp> {
    let ttl = Duration::from_millis(value.ttl_ms.into());
    (value.ttl_ms > 0).then(|| Timestamp(value.ts_producer.cast_unsigned()).plus(ttl))
}

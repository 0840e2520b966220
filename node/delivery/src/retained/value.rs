//! A retained value, and the orders in which the indexes keep it.
//!
//! All three indexes share one [`Value`], and their entries point to it. Slices of the key in each entry would make
//! comparisons faster, but would need about 100 more bytes per value.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::sync::Arc;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::wire::{Fields, Span};
use bytes::Bytes;

/// The vbucket and the offset of a value. Readers get values in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Location {
    pub(crate) vbucket: VBucketId,
    pub(crate) offset: Offset,
}

/// A retained message. Values are compared only by key_partition, then by key.
#[derive(Debug)]
pub(crate) struct Value {
    /// The message, with its protobuf tag and length.
    pub(crate) stored: Bytes,
    /// A range of `stored`. It equals `key` when the message has no key_partition.
    key_partition: Span,
    key: Span,
}

/// An entry of a vbucket's index by key_partition and key. It has the order of its value.
#[derive(Debug)]
pub(super) struct Named {
    pub(super) value: Arc<Value>,
    /// A copy, so that a search can walk the index without loading each value.
    pub(super) offset: Offset,
}

/// An entry of the index by key. Entries are ordered by key, then by log, then by key_partition.
#[derive(Debug)]
pub(super) struct Keyed {
    pub(super) value: Arc<Value>,
    log: LogNumber,
    /// The location, as a copy like [`Named::offset`]. As two fields, it leaves room for `log`.
    vbucket: VBucketId,
    offset: Offset,
}

/// Tells the logs of a shard apart, also a discarded one from the next log of its vbucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct LogNumber(u32);

/// The place at which a walk through an index begins. The names are copies, because slices would keep a removed value in memory.
#[derive(Debug)]
pub(crate) struct KeyPlace {
    name: Arc<Value>,
    log: LogNumber,
}

impl Location {
    pub(crate) const FIRST: Self = Self { vbucket: VBucketId(0), offset: Offset::ZERO };
}

impl Value {
    /// `message` is the range of `stored` after the tag and the length, and `fields` has its fields.
    pub(super) fn new(stored: Bytes, message: Span, fields: &Fields) -> Self {
        let in_stored = |field: Span| Span { start: message.start + field.start, len: field.len };
        let key_partition = if fields.key_partition.len == 0 { fields.key } else { fields.key_partition };
        Self { stored, key_partition: in_stored(key_partition), key: in_stored(fields.key) }
    }

    /// The same value in new memory.
    pub(super) fn copied(&self) -> Self {
        Self { stored: Bytes::copy_from_slice(&self.stored), ..*self }
    }

    /// A value without a message, to search an index with.
    #[expect(clippy::cast_possible_truncation, reason = "both come from a request of a few MiB")]
    pub(super) fn probe(key_partition: &[u8], key: &[u8]) -> Self {
        Self {
            stored: [key_partition, key].concat().into(),
            key_partition: Span { start: 0, len: key_partition.len() as u32 },
            key: Span { start: key_partition.len() as u32, len: key.len() as u32 },
        }
    }

    pub(crate) fn key_partition(&self) -> &[u8] {
        self.key_partition.of(&self.stored)
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.key.of(&self.stored)
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key_partition().cmp(other.key_partition()).then_with(|| self.key().cmp(other.key()))
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}

impl Borrow<Value> for Named {
    fn borrow(&self) -> &Value {
        &self.value
    }
}

impl Ord for Named {
    fn cmp(&self, other: &Self) -> Ordering {
        self.value.cmp(&other.value)
    }
}

impl PartialOrd for Named {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Named {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl Eq for Named {}

impl LogNumber {
    /// Returns a new number.
    pub(super) fn advance(&mut self) -> Self {
        self.0 = self.0.wrapping_add(1);
        *self
    }
}

impl KeyPlace {
    /// The place before all values with this key.
    pub(crate) fn before(key: &[u8]) -> Self {
        Self { name: Arc::new(Value::probe(&[], key)), log: LogNumber::default() }
    }

    pub(super) fn key(&self) -> &[u8] {
        self.name.key()
    }
}

impl Keyed {
    pub(super) fn new(value: Arc<Value>, log: LogNumber, Location { vbucket, offset }: Location) -> Self {
        Self { value, log, vbucket, offset }
    }

    /// An entry without a message, to search the index with.
    pub(super) fn probe(place: &KeyPlace) -> Self {
        Self::new(Arc::clone(&place.name), place.log, Location::FIRST)
    }

    pub(super) fn location(&self) -> Location {
        Location { vbucket: self.vbucket, offset: self.offset }
    }

    pub(super) fn place(&self) -> KeyPlace {
        KeyPlace { name: Arc::new(Value::probe(self.value.key_partition(), self.value.key())), log: self.log }
    }
}

impl Ord for Keyed {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_key = self.value.key().cmp(other.value.key()).then(self.log.cmp(&other.log));
        by_key.then_with(|| self.value.key_partition().cmp(other.value.key_partition()))
    }
}

impl PartialOrd for Keyed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Keyed {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Keyed {}

//! A retained value, and the orders in which the indexes keep it.

use broky_proto::id::{Offset, VBucketId};
use broky_proto::wire::{Fields, Span};
use bytes::Bytes;

/// The vbucket and the offset of a value. Readers get values in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Location {
    pub(crate) vbucket: VBucketId,
    pub(crate) offset: Offset,
}

/// A retained message.
#[derive(Debug)]
pub(crate) struct Value {
    /// The message, with its protobuf tag and length.
    pub(crate) stored: Bytes,
    /// A range of `stored`. It equals `key` when the message has no key_partition.
    key_partition: Span,
    key: Span,
    pub(super) log: LogNumber,
    /// The location. As two fields, it leaves room for `log`.
    vbucket: VBucketId,
    offset: Offset,
}

/// The key_partition and the key of a value. The values of a vbucket have this order.
pub(super) type Name<'a> = (&'a [u8], &'a [u8]);

/// The key, the log and the key_partition of a value. The values of a shard have this order.
pub(super) type KeyRank<'a> = (&'a [u8], LogNumber, &'a [u8]);

/// Tells the logs of a shard apart, also a discarded one from the next log of its vbucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub(super) struct LogNumber(u32);

/// The place at which a walk through an index begins. The names are copies, because slices would keep a removed value in memory.
#[derive(Debug)]
pub(crate) struct KeyPlace {
    key: Box<[u8]>,
    log: LogNumber,
    key_partition: Box<[u8]>,
}

impl Location {
    pub(crate) const FIRST: Self = Self { vbucket: VBucketId(0), offset: Offset::ZERO };
}

impl Value {
    /// Copies a message. `message` is the end of `stored`, after the tag and the length, and `fields` has its fields.
    pub(super) fn new(stored: &[u8], message: &[u8], fields: &Fields, vbucket: VBucketId, log: LogNumber) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "a tag and a length have a few bytes")]
        let head = (stored.len() - message.len()) as u32;
        let in_stored = |field: Span| Span { start: head + field.start, len: field.len };
        let key_partition = if fields.key_partition.len == 0 { fields.key } else { fields.key_partition };
        Self {
            stored: Bytes::copy_from_slice(stored),
            key_partition: in_stored(key_partition),
            key: in_stored(fields.key),
            log,
            vbucket,
            offset: Offset(fields.offset),
        }
    }

    /// The same value in new memory.
    pub(super) fn copied(&self) -> Self {
        Self { stored: Bytes::copy_from_slice(&self.stored), ..*self }
    }

    pub(crate) fn key_partition(&self) -> &[u8] {
        self.key_partition.of(&self.stored)
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.key.of(&self.stored)
    }

    pub(super) fn name(&self) -> Name<'_> {
        (self.key_partition(), self.key())
    }

    pub(super) fn key_rank(&self) -> KeyRank<'_> {
        (self.key(), self.log, self.key_partition())
    }

    pub(super) fn location(&self) -> Location {
        Location { vbucket: self.vbucket, offset: self.offset }
    }

    pub(super) fn place(&self) -> KeyPlace {
        KeyPlace { key: self.key().into(), log: self.log, key_partition: self.key_partition().into() }
    }
}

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
        Self { key: key.into(), log: LogNumber::default(), key_partition: Box::default() }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    pub(super) fn rank(&self) -> KeyRank<'_> {
        (&self.key, self.log, &self.key_partition)
    }
}

//! Test messages. Each payload contains the id of its message, and padding that depends on the id. So the checks can
//! detect a damaged payload.
//!
//! Logs also contain messages that nodes push for consumer groups: records and dead letters. They have no producer, so
//! their content and offset identify them.

use std::hash::Hasher as _;

use broky_proto::id::{Token, VBucketCount, VBucketId};
use bytes::Bytes;
use rustc_hash::FxHasher;

use crate::padding::is_filled_with;

/// The prefix of the key_partition under which a consumer group stores its state. For example, group 3 uses the
/// key_partition `!system/group/g3`, and keys such as `!system/group/g3/roster`.
pub(super) const RECORDS: &str = "!system/group/g";
/// The key of a group's dead letters: this text, followed by the group's number.
pub(super) const DEAD_LETTERS: &str = "dead";

/// Producers use this many keys for each vbucket and tag.
pub(super) const KEYS_PER_VBUCKET: u64 = 2;

/// A flag in `MessageId::producer`: the message holds the stored state of a consumer group.
const IS_RECORD: u64 = 1 << 63;
/// A flag in `MessageId::producer`: the message is a dead letter.
const IS_DEAD_LETTER: u64 = 1 << 62;

/// Identifies a message by its producer and its sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct MessageId {
    pub(super) producer: u64,
    pub(super) sequence: u64,
}

/// The size of the message id in the payload.
const NAME_BYTES: usize = 16;

impl MessageId {
    /// The payload of this message.
    pub(super) fn payload(self, padding: usize) -> Bytes {
        [&self.producer.to_be_bytes()[..], &self.sequence.to_be_bytes(), &vec![self.fill(); padding]].concat().into()
    }

    /// Reads the message id from a payload. `None` if the payload is damaged.
    pub(super) fn of(payload: &[u8]) -> Option<Self> {
        let word = |at: usize| payload.get(at..at + 8)?.try_into().ok().map(u64::from_be_bytes);
        let id = Self { producer: word(0)?, sequence: word(8)? };
        is_filled_with(payload.get(NAME_BYTES..)?, id.fill()).then_some(id)
    }

    /// Identifies a message in a log. `None` if the payload is damaged.
    pub(super) fn of_stored(key: &[u8], payload: &[u8], offset: u64) -> Option<Self> {
        let mark = match key.first() {
            Some(b'!') => IS_RECORD,
            Some(b'd') => IS_DEAD_LETTER,
            _ => return Self::of(payload),
        };
        let mut hasher = FxHasher::default();
        hasher.write(key);
        hasher.write(payload);
        Some(Self { producer: mark | hasher.finish() >> 2, sequence: offset })
    }

    /// Whether this message is a consumer group's record or dead letter.
    pub(super) fn is_of_group(self) -> bool {
        self.producer & (IS_RECORD | IS_DEAD_LETTER) != 0
    }

    /// Whether this message is a record with the stored state of a consumer group. Even subscribers to all keys do not
    /// get these records.
    pub(super) fn is_record(self) -> bool {
        self.producer & IS_RECORD != 0
    }

    #[expect(clippy::cast_possible_truncation, reason = "one byte is wanted")]
    fn fill(self) -> u8 {
        (self.producer.wrapping_mul(31) ^ self.sequence) as u8
    }

    /// The first byte of the message's key. Readers use this byte as a filter.
    pub(super) fn tag(self) -> u8 {
        match self.producer & (IS_RECORD | IS_DEAD_LETTER) {
            0 if self.sequence.is_multiple_of(3) => b'a',
            0 => b'b',
            IS_DEAD_LETTER => b'd',
            _ => b'!',
        }
    }
}

/// A key that begins with the byte `tag` and belongs to `vbucket`. Many keys fulfil both conditions, and `which` selects
/// one of them.
pub(super) fn key_of(tag: u8, vbuckets: VBucketCount, vbucket: VBucketId, which: u64) -> Bytes {
    let key = |number: u16| [&[tag], number.to_be_bytes().as_slice()].concat();
    let is_of = |number: &u16| vbuckets.vbucket_of(Token::of(b"", &key(*number))) == vbucket;
    let which = usize::try_from(which).unwrap_or_default();
    (0..u16::MAX).filter(is_of).nth(which).map(key).unwrap_or_default().into()
}

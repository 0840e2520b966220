//! The retry keys of one vbucket.
//!
//! A push with a retry key travels like the only message of a producer. The producer id is a hash of the key, and the
//! sequence holds a fingerprint of the message ([`Sequence::of_retry_key`]). So forwarding and replication need nothing new.
//! Unlike producers, keys have no order among each other, and each push adds one. So they have a table of their own.
//!
//! **Invariant:** each entry belongs to a message that the log has stored. A rejected push leaves no entry.

use std::ops::Range;

use broky_proto::id::{Offset, ProducerId, Sequence};

use crate::pages::{Entry, Pages};

/// A stored message with a retry key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetryKey {
    /// The offset of the message.
    pub offset: Offset,
    /// The hash of the key.
    pub id: ProducerId,
    /// A result of [`Sequence::of_retry_key`].
    pub sequence: Sequence,
}

/// With its id, a key takes 16 bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key {
    fingerprint: u32,
    /// The low half of the offset. The page supplies the rest.
    low_offset: u32,
}

impl Entry for Key {
    const PAGE_ENTRIES_MAX: usize = 7 << 14;

    #[inline]
    fn offset(&self, page_start: Offset) -> Offset {
        page_start.plus(self.low_offset.wrapping_sub(low_half(page_start.0)).into())
    }

    fn fits(page_start: Offset, offset: Offset) -> bool {
        page_start <= offset && offset.since(page_start) <= u32::MAX.into()
    }
}

#[derive(Clone, Default, Debug)]
pub(crate) struct RetryKeys(pub(crate) Pages<Key>);

impl RetryKeys {
    pub(crate) fn find(&self, id: ProducerId) -> Option<RetryKey> {
        self.0.get(id).map(|(key, offset)| key.whole(offset, id))
    }

    /// Adds a key that the table lacks.
    pub(crate) fn add(&mut self, RetryKey { offset, id, sequence }: RetryKey) {
        self.0.insert(id, offset, Key { fingerprint: low_half(sequence.0), low_offset: low_half(offset.0) });
    }

    /// A follower can still have a key that its leader has forgotten and stored again. The leader's message then counts.
    pub(crate) fn replace(&mut self, key: RetryKey) {
        if self.find(key.id) != Some(key) {
            self.0.remove(key.id);
            self.add(key);
        }
    }

    /// The keys of the messages at these offsets, ascending.
    pub(crate) fn within(&self, offsets: Range<Offset>) -> Vec<RetryKey> {
        let mut keys: Vec<_> = self.0.within(offsets).map(|(offset, id, key)| key.whole(offset, id)).collect();
        keys.sort_unstable_by_key(|key| key.offset);
        keys
    }

    /// Records that the messages from offset `from` on now have the offsets from `to` on.
    pub(crate) fn move_from(&mut self, from: Offset, to: Offset) {
        for (offset, id, key) in self.0.take_from(from) {
            self.add(key.whole(to.plus(offset.since(from)), id));
        }
    }
}

impl Key {
    fn whole(self, offset: Offset, id: ProducerId) -> RetryKey {
        RetryKey { offset, id, sequence: Sequence::of_retry_key(self.fingerprint) }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "that is its purpose")]
fn low_half(number: u64) -> u32 {
    number as u32
}

//! Ids, positions and sizes. Each kind of number has its own newtype, so that a signature cannot confuse two of them.
//!
//! The terms are those of Kafka, Couchbase and Cassandra; see the glossary in ARCHITECTURE.md.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Position on the token ring: the CRC-32 (IEEE) of a `key_partition`.
    Token(u32)
}
number! {
    /// A fixed part of the token ring, given by the top bits of the token. It is the unit of placement, leadership and
    /// replication.
    VBucketId(u16)
}
number! {
    /// Position in a vbucket's log. Offsets are contiguous. Within a lineage, the offset of a committed message is
    /// never reused.
    Offset(u64)
}
number! {
    /// Leader epoch of a vbucket. It rises with each change of leader, and nodes reject messages from a leader with an
    /// older epoch.
    Epoch(u64)
}
number! {
    /// One unbroken history of a vbucket. When every copy of the vbucket is lost, a new lineage begins.
    Lineage(u64)
}
number! {
    /// One process lifetime of one node. The control plane assigns it at registration and never reuses it.
    Incarnation(u64)
}
number! {
    /// A node's number in the cluster. The node gets it when its name is first registered, and keeps it across
    /// restarts.
    NodeId(u32)
}
number! {
    /// Version of the cluster map. It never decreases.
    MapVersion(u64)
}
number! {
    /// Version of a vbucket's ISR. A proposed change of the ISR must name the current version (compare-and-set).
    IsrVersion(u64)
}
number! {
    /// Identifies a producer for deduplication. Zero means that the messages have no producer id and are not
    /// deduplicated.
    ProducerId(u64)
}
number! {
    /// Sequence of a message within its producer. The first is 1.
    Sequence(u64)
}
number! {
    /// Epoch of a producer. When a leader has seen an epoch, it rejects delayed messages from the producer's older
    /// epochs. The producer raises the epoch before it resends unacknowledged messages or switches to another node.
    ProducerEpoch(u32)
}

/// Identifies a message for deduplication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Numbered {
    /// The producer that pushed the message.
    pub producer: ProducerId,
    /// The producer's epoch at the push.
    pub epoch: ProducerEpoch,
    /// The message's sequence within its producer.
    pub sequence: Sequence,
}

/// Identifies one process of a node, from its start to its exit.
///
/// Messages live only in memory, so a node loses its replicas when it restarts. Therefore a `Member` names the process
/// that holds a replica, while a `NodeId` names the node that should hold it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// The incarnation of the node's process.
    pub incarnation: Incarnation,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.incarnation)
    }
}

impl Offset {
    /// The first offset of a vbucket's first lineage.
    pub const ZERO: Self = Self(0);

    /// The offset `count` messages later.
    ///
    /// # Panics
    /// When the result exceeds `u64::MAX`. At a billion messages a second, that takes 584 years.
    #[inline]
    #[must_use]
    pub fn plus(self, count: u64) -> Self {
        Self(self.0 + count)
    }

    /// The number of messages from `earlier` up to `self`. Zero when `earlier` is not below `self`.
    #[must_use]
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Sequence {
    /// The upper half of the sequences that mark a retry key. No count and no clock reaches it.
    const RETRY_KEY_MARK: u64 = 0xf3b5_9e27;
    /// The top byte of the sequences of [`Sequence::of_batch`].
    const BATCH_MARK: u64 = 0xf4;
    /// The same for [`Sequence::of_older_batch`].
    const OLDER_BATCH_MARK: u64 = 0xf2;

    /// The sequence of a single message whose producer id is the hash of a retry key. A retry has the same fingerprint.
    #[must_use]
    pub fn of_retry_key(fingerprint: u32) -> Self {
        Self(Self::RETRY_KEY_MARK << 32 | u64::from(fingerprint))
    }

    /// Whether this is a result of [`Sequence::of_retry_key`].
    #[inline]
    #[must_use]
    pub fn is_retry_key(self) -> bool {
        self.0 >> 32 == Self::RETRY_KEY_MARK
    }

    /// The sequence of the first message of a batch with a retry key. From the top, its bits are a mark (8), the low half of
    /// the batch's number (16), a fingerprint of its content (30), and the index of the message (10).
    #[must_use]
    pub fn of_batch(number: u32, fingerprint: u32) -> Self {
        Self(Self::BATCH_MARK << 56 | u64::from(number & 0xffff) << 40 | u64::from(fingerprint >> 2) << 10)
    }

    /// The same in 0.7.0, with the whole number, and 14 bits of the fingerprint.
    #[must_use]
    pub fn of_older_batch(number: u32, fingerprint: u32) -> Self {
        Self(Self::OLDER_BATCH_MARK << 56 | u64::from(number) << 24 | u64::from(fingerprint & 0x3fff) << 10)
    }

    /// Whether this sequence begins like those of batches.
    #[inline]
    #[must_use]
    pub fn has_batch_mark(self) -> bool {
        matches!(self.0 >> 56, Self::BATCH_MARK | Self::OLDER_BATCH_MARK)
    }

    /// Whether this is the sequence of a message in such a batch. The epoch of a batch is its number.
    #[inline]
    #[must_use]
    pub fn is_of_batch(self, ProducerEpoch(number): ProducerEpoch) -> bool {
        self.0 >> 56 >= Self::OLDER_BATCH_MARK
            && (self.0 >> 40 == Self::of_batch(number, 0).0 >> 40
                || self.0 >> 24 == Self::of_older_batch(number, 0).0 >> 24)
    }

    /// Whether two sequences are of the batch with this epoch, but of different content.
    #[inline]
    #[must_use]
    pub fn contradicts(self, other: Self, epoch: ProducerEpoch) -> bool {
        self.is_of_batch(epoch) && other.is_of_batch(epoch) && self.0 >> 10 != other.0 >> 10
    }

    /// The sequence `count` messages later. It saturates at `u64::MAX`.
    #[inline]
    #[must_use]
    pub fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }
}

impl Token {
    /// The token of a message with this `key_partition`. When that is empty, the `key` is hashed instead.
    #[inline]
    #[must_use]
    pub fn of(key_partition: &[u8], key: &[u8]) -> Self {
        Self(crc32fast::hash(if key_partition.is_empty() { key } else { key_partition }))
    }
}

/// The number of vbuckets of the cluster: a power of two from 1 to 32,768. It is fixed when the cluster is founded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VBucketCount(u16);

impl VBucketCount {
    /// The default: 1024 vbuckets.
    pub const DEFAULT: Self = Self(1024);

    /// Converts a number to a vbucket count. `None` when it is not a power of two from 1 to 32,768.
    #[must_use]
    pub fn new(count: u32) -> Option<Self> {
        let count = u16::try_from(count).ok()?;
        count.is_power_of_two().then_some(Self(count))
    }

    /// The count as a number.
    #[must_use]
    pub fn get(self) -> u16 {
        self.0
    }

    /// The count as a `usize`.
    #[must_use]
    pub fn len(self) -> usize {
        usize::from(self.0)
    }

    /// Always false: there is at least one vbucket.
    #[must_use]
    pub fn is_empty(self) -> bool {
        false
    }

    /// The vbucket that contains a token, given by the token's top bits.
    #[inline]
    #[must_use]
    pub fn vbucket_of(self, token: Token) -> VBucketId {
        let bits = self.0.trailing_zeros();
        let top = u64::from(token.0) << bits >> 32;
        // `top` has `bits` bits, and `bits` is at most 15. So the conversion never fails.
        VBucketId(u16::try_from(top).unwrap_or(u16::MAX))
    }

    /// Every vbucket, ascending.
    pub fn iter(self) -> impl Iterator<Item = VBucketId> {
        (0..self.0).map(VBucketId)
    }
}

/// The cluster's 128-bit id: the time of its founding, and random bytes. Every handshake between nodes and every
/// resume token contains it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// Converts bytes from the wire to a cluster id. `None` unless there are 16 bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a user of the access file between nodes: a hash of the user's name. Zero stands for no user.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct UserId(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vbucket_is_the_top_bits_of_the_token() {
        let count = VBucketCount::DEFAULT;
        assert_eq!(count.vbucket_of(Token(0)), VBucketId(0));
        assert_eq!(count.vbucket_of(Token(u32::MAX)), VBucketId(1023));
        assert_eq!(count.vbucket_of(Token(1 << 22)), VBucketId(1));
        assert_eq!(VBucketCount::new(1).unwrap().vbucket_of(Token(u32::MAX)), VBucketId(0));
        assert_eq!(VBucketCount::new(32_768).unwrap().vbucket_of(Token(u32::MAX)), VBucketId(32_767));
    }

    #[test]
    fn vbucket_count_is_a_power_of_two() {
        for bad in [0, 3, 1000, 65_536, u32::MAX] {
            assert!(VBucketCount::new(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn token_falls_back_to_the_key() {
        assert_eq!(Token::of(b"", b"k"), Token::of(b"k", b"other"));
    }
}

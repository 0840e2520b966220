//! The positions of a block, which replication and delivery both use.

use crate::id::{Offset, VBucketId};

/// The sequence number of a block in its feed. Each new block gets the next number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct BlockSeq(pub u64);

impl BlockSeq {
    /// The number of the following block.
    #[inline]
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A range of consecutive offsets of one vbucket in a block. If another node relayed the block, the range also covers
/// messages that the sender left out, because no reader here wants them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Run {
    /// The vbucket.
    pub vbucket: VBucketId,
    /// Number of offsets.
    pub count: u32,
    /// The first offset.
    pub first: Offset,
}

impl Run {
    /// The offset after the last one of this range.
    #[inline]
    #[must_use]
    pub fn end(&self) -> Offset {
        self.first.plus(u64::from(self.count))
    }
}

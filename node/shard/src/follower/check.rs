//! Checks a leader's frames. The follower does this before it changes a log or takes memory, so that a faulty frame
//! leaves no trace.
//!
//! The checksum of a block only shows that its messages have arrived as the leader sent them. The header must also
//! describe these messages. Otherwise a log would count offsets for which the follower holds no message.

use broky_proto::id::VBucketCount;
use broky_proto::replicate::{PeerError, ReplicatedBlock, ReplicatedOrigin, ReplicatedRun, vbucket as vbucket_of};
use broky_proto::wire::{stored_messages, stored_position};

use super::InboundError;
use crate::logs::open_block::Origin;

/// The result of a block's check. The runs of the block describe its messages, and these origins lie within them.
pub(crate) struct Header {
    pub(super) origins: Vec<Origin>,
    pub(super) messages: u32,
}

/// The number of a block's messages, and the wrapping sums of their vbuckets and offsets. Comparing sums needs no
/// search for the run of each message.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Sums {
    messages: u32,
    vbuckets: u64,
    offsets: u64,
}

impl Header {
    /// Checks a block against its header.
    pub(super) fn of(block: &ReplicatedBlock, vbuckets: VBucketCount) -> Result<Self, InboundError> {
        block.check(vbuckets)?;
        let sums = Sums::of_runs(&block.header.runs).filter(|sums| Some(*sums) == Sums::of_messages(&block.messages));
        let Sums { messages, .. } = sums.ok_or(InboundError::Content)?;
        let mut origins = Vec::with_capacity(block.header.origins.len());
        for origin in &block.header.origins {
            origins.push(origin_within(origin, messages).ok_or(InboundError::Content)?);
        }
        Ok(Self { origins, messages })
    }
}

impl Sums {
    /// `None` when the runs have too many messages, or one ends beyond the last offset.
    fn of_runs(runs: &[ReplicatedRun]) -> Option<Self> {
        runs.iter().try_fold(Self::default(), |sums, run| {
            let count = u64::from(run.count);
            run.first.0.checked_add(count)?;
            let offsets = run.first.0.wrapping_mul(count).wrapping_add(count * count.saturating_sub(1) / 2);
            sums.plus(Self { messages: run.count, vbuckets: u64::from(run.vbucket.0) * count, offsets })
        })
    }

    /// `None` when a message is malformed.
    fn of_messages(encoded: &[u8]) -> Option<Self> {
        stored_messages(encoded).try_fold(Self::default(), |sums, stored| {
            let (vbucket, offset) = stored_position(stored.ok()?.1)?;
            sums.plus(Self { messages: 1, vbuckets: vbucket.0.into(), offsets: offset.0 })
        })
    }

    fn plus(self, other: Self) -> Option<Self> {
        Some(Self {
            messages: self.messages.checked_add(other.messages)?,
            vbuckets: self.vbuckets.wrapping_add(other.vbuckets),
            offsets: self.offsets.wrapping_add(other.offsets),
        })
    }
}

/// `None` when the origin ends beyond the block's `messages`, or beyond the last sequence.
fn origin_within(origin: &ReplicatedOrigin, messages: u32) -> Option<Origin> {
    let ReplicatedOrigin { first, count, producer, sequence } = *origin;
    sequence.0.checked_add(u64::from(count).saturating_sub(1))?;
    let origin = Origin { first, index: first, count, producer, sequence, reply: None };
    (first.checked_add(count)? <= messages).then_some(origin)
}

/// Checks that all vbuckets of a frame exist.
pub(crate) fn check_vbuckets(numbers: impl IntoIterator<Item = u32>, count: VBucketCount) -> Result<(), PeerError> {
    numbers.into_iter().try_for_each(|number| vbucket_of(number, count).map(drop))
}

//! The frames of replication between a leading shard and a follower.
//!
//! The leader sends a block's bytes directly from memory, without a copy or a new encoding. So [`encode_block`] returns
//! only the frame's header. The receiver validates each frame once, in this module: it checks list lengths, vbucket
//! numbers and the checksum. This module does not check whether the offsets and epochs continue the follower's log. The
//! follower does that when it appends the messages.

use bytes::Bytes;
use prost::Message as _;
use thiserror::Error;

use crate::data_v1::{Replicated, ToFollower, ToLeader, to_follower, to_leader};
use crate::id::{Epoch, Offset, ProducerId, Sequence, VBucketCount, VBucketId};

/// The maximum length of a frame, in bytes. It must leave room for a header and the largest block. That is a block with
/// the largest push request, or a block that helps a follower catch up.
pub const FRAME_BYTES_MAX: usize = 16 << 20;

/// Why a frame from a peer is rejected. Close the link: the peer is faulty, or it is not a node of this cluster.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum PeerError {
    /// The frame is not protobuf, or it is empty.
    #[error("malformed: {0}")]
    Malformed(String),
    /// The frame has parallel lists of different lengths, for example more `vbuckets` than `epochs`.
    #[error("lists of different lengths")]
    Lengths,
    /// The vbucket does not exist.
    #[error("vbucket {0} does not exist")]
    VBucket(u32),
    /// The checksum of the messages differs from the announced one.
    #[error("checksum {found:08x}, announced {announced:08x}")]
    Checksum {
        /// The checksum of the received bytes.
        found: u32,
        /// The checksum that the sender announced.
        announced: u32,
    },
}

/// Messages of one vbucket and one epoch in a replicated block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicatedRun {
    /// The vbucket.
    pub vbucket: VBucketId,
    /// The epoch of the leader that sends the messages.
    pub leader_epoch: Epoch,
    /// The leader epoch in which the messages were first appended. It is below `leader_epoch` when a follower catches
    /// up on messages from an earlier epoch.
    pub epoch: Epoch,
    /// Offset of the first message.
    pub first: Offset,
    /// Number of messages.
    pub count: u32,
}

/// A range of a block's messages that all come from the same push request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicatedOrigin {
    /// The index of the range's first message among the messages of the block.
    pub first: u32,
    /// Number of messages.
    pub count: u32,
    /// The producer that pushed the messages.
    pub producer: ProducerId,
    /// Sequence of the first message.
    pub sequence: Sequence,
}

const TAG_BLOCK: u8 = 3 << 3 | 2;
const TAG_MESSAGES: u8 = 15 << 3 | 2;

/// Encodes a frame to a follower, with its gRPC prefix.
#[must_use]
pub fn encode_to_follower(frame: to_follower::Frame) -> Bytes {
    crate::frame::encode(&ToFollower { frame: Some(frame) })
}

/// Encodes a frame to a leader, with its gRPC prefix.
#[must_use]
pub fn encode_to_leader(frame: to_leader::Frame) -> Bytes {
    crate::frame::encode(&ToLeader { frame: Some(frame) })
}

/// Encodes the header of a block, with the gRPC prefix. `meta.messages` must be empty. The caller sends the block's
/// `messages_len` bytes directly after the header.
#[must_use]
pub fn encode_block(meta: &Replicated, messages_len: usize) -> Bytes {
    debug_assert!(meta.messages.is_empty(), "the messages are sent behind");
    crate::frame::encode_head(TAG_BLOCK, meta, TAG_MESSAGES, messages_len)
}

/// Decodes a frame that a follower received.
///
/// # Errors
/// See [`PeerError`].
pub fn decode_to_follower(bytes: Bytes) -> Result<to_follower::Frame, PeerError> {
    let decoded = ToFollower::decode(bytes).map_err(|error| PeerError::Malformed(error.to_string()))?;
    decoded.frame.ok_or_else(|| PeerError::Malformed("an empty frame".to_owned()))
}

/// Decodes a frame that a leader received.
///
/// # Errors
/// See [`PeerError`].
pub fn decode_to_leader(bytes: Bytes) -> Result<to_leader::Frame, PeerError> {
    let decoded = ToLeader::decode(bytes).map_err(|error| PeerError::Malformed(error.to_string()))?;
    decoded.frame.ok_or_else(|| PeerError::Malformed("an empty frame".to_owned()))
}

/// Checks a vbucket number from the wire.
///
/// # Errors
/// [`PeerError::VBucket`] when the vbucket does not exist.
pub fn vbucket(number: u32, vbuckets: VBucketCount) -> Result<VBucketId, PeerError> {
    let known = u16::try_from(number).ok().map(VBucketId).filter(|vbucket| vbucket.0 < vbuckets.get());
    known.ok_or(PeerError::VBucket(number))
}

impl Replicated {
    /// Records in the block's header which vbucket, epoch and offsets a range of its messages has. [`Self::runs`]
    /// returns these ranges.
    pub fn push_run(&mut self, run: ReplicatedRun) {
        self.vbuckets.push(u32::from(run.vbucket.0));
        self.leader_epochs.push(run.leader_epoch.0);
        self.epochs.push(run.epoch.0);
        self.firsts.push(run.first.0);
        self.counts.push(run.count);
    }

    /// Records in the block's header which producer and sequence numbers a range of its messages has. [`Self::origins`]
    /// returns these ranges.
    pub fn push_origin(&mut self, origin: ReplicatedOrigin) {
        self.origin_firsts.push(origin.first);
        self.origin_counts.push(origin.count);
        self.origin_producers.push(origin.producer.0);
        self.origin_sequences.push(origin.sequence.0);
    }

    /// The offsets of the block's messages, grouped by vbucket and epoch.
    ///
    /// # Errors
    /// When the parallel lists in the block's header have different lengths, or a vbucket does not exist.
    pub fn runs(&self, vbuckets: VBucketCount) -> Result<Vec<ReplicatedRun>, PeerError> {
        let len = self.vbuckets.len();
        if [self.leader_epochs.len(), self.epochs.len(), self.firsts.len(), self.counts.len()] != [len; 4] {
            return Err(PeerError::Lengths);
        }
        let epochs = self.leader_epochs.iter().zip(&self.epochs);
        let places = self.vbuckets.iter().zip(&self.firsts).zip(&self.counts);
        places
            .zip(epochs)
            .map(|(((number, first), count), (leader_epoch, epoch))| {
                Ok(ReplicatedRun {
                    vbucket: vbucket(*number, vbuckets)?,
                    leader_epoch: Epoch(*leader_epoch),
                    epoch: Epoch(*epoch),
                    first: Offset(*first),
                    count: *count,
                })
            })
            .collect()
    }

    /// The origins of the block's messages: their producers and sequences. Each origin covers consecutive messages of
    /// one request.
    ///
    /// # Errors
    /// When the lists have different lengths.
    pub fn origins(&self) -> Result<Vec<ReplicatedOrigin>, PeerError> {
        let len = self.origin_firsts.len();
        if [self.origin_counts.len(), self.origin_producers.len(), self.origin_sequences.len()] != [len; 3] {
            return Err(PeerError::Lengths);
        }
        let places = self.origin_firsts.iter().zip(&self.origin_counts);
        let who = self.origin_producers.iter().zip(&self.origin_sequences);
        let origin = |((first, count), (producer, sequence)): ((&u32, &u32), (&u64, &u64))| ReplicatedOrigin {
            first: *first,
            count: *count,
            producer: ProducerId(*producer),
            sequence: Sequence(*sequence),
        };
        Ok(places.zip(who).map(origin).collect())
    }

    /// Checks the messages against their checksum.
    ///
    /// # Errors
    /// [`PeerError::Checksum`] when the checksum does not match.
    pub fn check(&self) -> Result<(), PeerError> {
        let (found, announced) = (crc32fast::hash(&self.messages), self.crc32);
        if found == announced { Ok(()) } else { Err(PeerError::Checksum { found, announced }) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frame::Deframer;

    fn meta(runs: usize, messages: &[u8]) -> Replicated {
        let mut meta = Replicated { seq: 7, crc32: crc32fast::hash(messages), ..Replicated::default() };
        for number in 0..runs {
            meta.push_run(ReplicatedRun {
                vbucket: VBucketId(u16::try_from(number).unwrap()),
                leader_epoch: Epoch(9),
                epoch: Epoch(8),
                first: Offset(number as u64 * 1_000_000),
                count: 3,
            });
            meta.push_origin(ReplicatedOrigin {
                first: 1,
                count: 2,
                producer: ProducerId(u64::MAX - number as u64),
                sequence: Sequence(5),
            });
        }
        meta
    }

    proptest! {
        #[test]
        fn block_behind_its_header_is_the_encoded_frame(runs in 0_usize..40, messages in prop::collection::vec(any::<u8>(), 0..5_000)) {
            let meta = meta(runs, &messages);
            let mut sent = encode_block(&meta, messages.len()).to_vec();
            sent.extend_from_slice(&messages);
            let mut deframer = Deframer::new(FRAME_BYTES_MAX);
            deframer.push(sent.into());
            let received = deframer.next_message().unwrap().unwrap();
            let to_follower::Frame::Block(block) = decode_to_follower(received).unwrap() else { panic!("no block") };
            block.check().unwrap();
            prop_assert_eq!(&*block, &Replicated { messages: messages.into(), ..meta.clone() });
            prop_assert_eq!(block.runs(VBucketCount::DEFAULT).unwrap().len(), runs);
            prop_assert_eq!(block.origins().unwrap().len(), runs);
        }

        #[test]
        fn garbage_is_an_error_or_a_frame(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_to_leader(bytes.clone().into());
            if let Ok(to_follower::Frame::Block(block)) = decode_to_follower(bytes.into()) {
                let _ = (block.runs(VBucketCount::DEFAULT), block.origins(), block.check());
            }
        }
    }

    #[test]
    fn flipped_bit_in_the_messages_is_found() {
        let messages = vec![7_u8; 300];
        let mut block = meta(1, &messages);
        for bit in 0..messages.len() * 8 {
            let mut flipped = messages.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            block.messages = flipped.into();
            assert!(matches!(block.check(), Err(PeerError::Checksum { .. })));
        }
    }

    #[test]
    fn lists_that_do_not_fit_are_refused() {
        let mut block = meta(2, b"");
        block.counts.pop();
        assert_eq!(block.runs(VBucketCount::DEFAULT), Err(PeerError::Lengths));
        block.origin_counts.push(1);
        assert_eq!(block.origins(), Err(PeerError::Lengths));
        let mut block = meta(1, b"");
        block.vbuckets = vec![1024];
        assert_eq!(block.runs(VBucketCount::DEFAULT), Err(PeerError::VBucket(1024)));
    }
}

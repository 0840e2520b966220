//! The frames of replication between a leading shard and a follower.
//!
//! The leader sends a block's bytes directly from memory, without a copy or a new encoding. So it encodes only the
//! [`BlockHeader`]. The receiver validates each frame once, in this module: it checks list lengths, vbucket
//! numbers and the checksum. This module does not check whether the offsets and epochs continue the follower's log. The
//! follower does that when it appends the messages.

use bytes::Bytes;
use prost::Message as _;
use thiserror::Error;

use crate::data_v1::{Attach, Begin, Committed, Ping, Synced, ToFollower, ToLeader, to_follower, to_leader};
use crate::id::{Epoch, Offset, ProducerId, Sequence, VBucketCount, VBucketId};
use crate::wire::{TAG_BLOCK, WireError, scan_ack, scan_block};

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

impl From<WireError> for PeerError {
    fn from(error: WireError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl From<prost::DecodeError> for PeerError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Malformed(error.to_string())
    }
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

/// Describes the messages of a replicated block.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct BlockHeader {
    /// The offsets of the messages, grouped by vbucket and epoch.
    pub runs: Vec<ReplicatedRun>,
    /// The producers and sequences of the messages. The follower needs them to recognise retries.
    pub origins: Vec<ReplicatedOrigin>,
    /// Whether a key begins with `!system`.
    pub has_system: bool,
    /// Whether a message may have `retain`.
    pub has_retained: bool,
    /// Whether a message has a time to live.
    pub has_ttl: bool,
    /// Whether all messages are committed.
    pub is_committed: bool,
    /// CRC-32 of the messages.
    pub crc32: u32,
}

/// A block as a follower receives it.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct ReplicatedBlock {
    /// The number of the frame.
    pub seq: u64,
    /// Describes `messages`. [`ReplicatedBlock::check`] has not compared them yet.
    pub header: BlockHeader,
    /// Commits of earlier blocks.
    pub committed: Option<Committed>,
    /// Encoded as in a `Delivery`.
    pub messages: Bytes,
}

/// A decoded [`ToFollower`].
#[derive(Clone, PartialEq, Debug)]
#[expect(missing_docs, reason = "each variant is described at its type")]
pub enum FromLeader {
    Attach(Attach),
    Begin(Begin),
    Block(ReplicatedBlock),
    Synced(Synced),
    Committed(Committed),
    Ping(Ping),
}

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

/// Decodes a frame that a follower received.
///
/// # Errors
/// See [`PeerError`].
pub fn decode_to_follower(bytes: Bytes) -> Result<FromLeader, PeerError> {
    if bytes.first() == Some(&TAG_BLOCK) {
        return scan_block(&bytes).map(FromLeader::Block);
    }
    match ToFollower::decode(bytes)?.frame {
        Some(to_follower::Frame::Attach(attach)) => Ok(FromLeader::Attach(attach)),
        Some(to_follower::Frame::Begin(begin)) => Ok(FromLeader::Begin(begin)),
        Some(to_follower::Frame::Synced(synced)) => Ok(FromLeader::Synced(synced)),
        Some(to_follower::Frame::Committed(committed)) => Ok(FromLeader::Committed(committed)),
        Some(to_follower::Frame::Ping(ping)) => Ok(FromLeader::Ping(ping)),
        Some(to_follower::Frame::Block(_)) => Err(PeerError::Malformed("a block behind another field".to_owned())),
        None => Err(PeerError::Malformed("an empty frame".to_owned())),
    }
}

/// Decodes a frame that a leader received.
///
/// # Errors
/// See [`PeerError`].
pub fn decode_to_leader(bytes: Bytes) -> Result<to_leader::Frame, PeerError> {
    if let Some(ack) = scan_ack(&bytes) {
        return Ok(to_leader::Frame::Ack(ack));
    }
    ToLeader::decode(&bytes[..])?.frame.ok_or_else(|| PeerError::Malformed("an empty frame".to_owned()))
}

/// Checks a vbucket number from the wire.
///
/// # Errors
/// [`PeerError::VBucket`] when the vbucket does not exist.
pub fn vbucket(number: u32, vbuckets: VBucketCount) -> Result<VBucketId, PeerError> {
    let known = u16::try_from(number).ok().map(VBucketId).filter(|vbucket| vbucket.0 < vbuckets.get());
    known.ok_or(PeerError::VBucket(number))
}

impl ReplicatedBlock {
    /// Checks the messages against their checksum, and that each vbucket of the header exists.
    ///
    /// # Errors
    /// [`PeerError::Checksum`] or [`PeerError::VBucket`].
    pub fn check(&self, vbuckets: VBucketCount) -> Result<(), PeerError> {
        let (found, announced) = (crc32fast::hash(&self.messages), self.header.crc32);
        if found != announced {
            return Err(PeerError::Checksum { found, announced });
        }
        self.header.runs.iter().try_for_each(|run| vbucket(run.vbucket.0.into(), vbuckets).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::data_v1::Replicated;
    use crate::frame::{Deframer, PREFIX_LEN};

    /// Numbers with varints of each length.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..64).prop_map(|(number, shift)| number >> shift)
    }

    prop_compose! {
        fn blocks()(
            runs in vec((any::<u16>(), number(), number(), number(), any::<u32>()), 0..40),
            origins in vec((any::<u32>(), 0_u32..300, number(), number()), 0..40),
            [has_system, has_retained, has_ttl, is_committed] in any::<[bool; 4]>(),
            seq in number(),
            seqs in prop::option::of(vec(number(), 0..40)),
            messages in vec(any::<u8>(), 0..5_000),
        ) -> ReplicatedBlock {
            let run = |(vbucket, leader_epoch, epoch, first, count)| ReplicatedRun {
                vbucket: VBucketId(vbucket),
                leader_epoch: Epoch(leader_epoch),
                epoch: Epoch(epoch),
                first: Offset(first),
                count,
            };
            let origin = |(first, count, producer, sequence)| ReplicatedOrigin {
                first,
                count,
                producer: ProducerId(producer),
                sequence: Sequence(sequence),
            };
            let (runs, origins) = (runs.into_iter().map(run).collect(), origins.into_iter().map(origin).collect());
            let crc32 = crc32fast::hash(&messages);
            let header = BlockHeader { runs, origins, has_system, has_retained, has_ttl, is_committed, crc32 };
            let committed = seqs.map(|seqs| Committed { seqs, ..Committed::default() });
            ReplicatedBlock { seq, header, committed, messages: messages.into() }
        }
    }

    /// The block in the generated type, which defines its format.
    fn generated(block: &ReplicatedBlock) -> Replicated {
        let BlockHeader { runs, origins, has_system, has_retained, has_ttl, is_committed, crc32 } =
            block.header.clone();
        Replicated {
            seq: block.seq,
            vbuckets: runs.iter().map(|run| run.vbucket.0.into()).collect(),
            leader_epochs: runs.iter().map(|run| run.leader_epoch.0).collect(),
            epochs: runs.iter().map(|run| run.epoch.0).collect(),
            firsts: runs.iter().map(|run| run.first.0).collect(),
            counts: runs.iter().map(|run| run.count).collect(),
            origin_firsts: origins.iter().map(|origin| origin.first).collect(),
            origin_counts: origins.iter().map(|origin| origin.count).collect(),
            origin_producers: origins.iter().map(|origin| origin.producer.0).collect(),
            origin_sequences: origins.iter().map(|origin| origin.sequence.0).collect(),
            has_system,
            is_committed,
            committed: block.committed.clone(),
            crc32,
            messages: block.messages.clone(),
            has_retained,
            has_ttl,
        }
    }

    fn encoded(block: Replicated) -> Bytes {
        encode_to_follower(to_follower::Frame::Block(block.into())).slice(PREFIX_LEN..)
    }

    fn one_run() -> Replicated {
        let (vbuckets, counts, numbers) = (vec![0], vec![1], vec![1]);
        let (leader_epochs, epochs) = (numbers.clone(), numbers.clone());
        Replicated { vbuckets, leader_epochs, epochs, firsts: numbers, counts, ..Replicated::default() }
    }

    fn checked(block: Replicated) -> Result<(), PeerError> {
        let FromLeader::Block(block) = decode_to_follower(encoded(block))? else { panic!("no block") };
        block.check(VBucketCount::DEFAULT)
    }

    proptest! {
        #[test]
        fn block_is_written_and_read_as_by_generated_code(block in blocks()) {
            let head = block.header.encode().frame(block.seq, block.committed.as_ref(), block.messages.len());
            let mut deframer = Deframer::new(FRAME_BYTES_MAX);
            deframer.push([head, block.messages.clone()].concat().into());
            let received = deframer.next_message().unwrap().unwrap();
            let expected = to_follower::Frame::Block(generated(&block).into());
            prop_assert_eq!(ToFollower::decode(received.clone()).unwrap().frame, Some(expected));
            for frame in [received, encoded(generated(&block))] {
                prop_assert_eq!(decode_to_follower(frame), Ok(FromLeader::Block(block.clone())));
            }
        }

        #[test]
        fn damaged_block_is_refused_or_read_as_by_generated_code(
            block in blocks(),
            at in 0_usize..300,
            byte: u8,
        ) {
            let mut frame = encoded(generated(&block)).to_vec();
            let at = at % frame.len();
            frame[at] = byte;
            if let Ok(FromLeader::Block(block)) = decode_to_follower(frame.clone().into()) {
                let expected = to_follower::Frame::Block(generated(&block).into());
                prop_assert_eq!(ToFollower::decode(&*frame).unwrap().frame, Some(expected));
            }
        }

        #[test]
        fn whole_or_changed_ack_is_read_as_prost_reads_it(
            numbers in [number(), number(), number()],
            change in prop::option::of(any::<(usize, u8)>()),
        ) {
            let [seq, received_bytes, map_version] = numbers;
            let ack = crate::data_v1::Ack { seq, received_bytes, map_version, ..Default::default() };
            let mut frame = ToLeader { frame: Some(to_leader::Frame::Ack(ack)) }.encode_to_vec();
            if let Some((at, byte)) = change {
                let at = at % frame.len();
                frame[at] = byte;
            }
            let expected = ToLeader::decode(&*frame).ok().and_then(|it| it.frame);
            prop_assert_eq!(decode_to_leader(frame.into()).ok(), expected);
        }

        #[test]
        fn garbage_is_an_error_or_a_frame(bytes in vec(any::<u8>(), 0..200)) {
            let _ = decode_to_leader(bytes.clone().into());
            let _ = decode_to_follower(bytes.into());
        }
    }

    #[test]
    fn fields_of_a_later_version_are_skipped() {
        let unknown = [0xa0, 0x01, 7];
        let fields = [&one_run().encode_to_vec()[..], &unknown].concat();
        let frame = [&[TAG_BLOCK, u8::try_from(fields.len()).unwrap()][..], &fields, &unknown].concat();
        assert_eq!(decode_to_follower(frame.into()).unwrap(), decode_to_follower(encoded(one_run())).unwrap());
    }

    #[test]
    fn flipped_bit_in_the_messages_is_found() {
        let messages = vec![7_u8; 300];
        for bit in 0..messages.len() * 8 {
            let mut flipped = messages.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let block = Replicated { crc32: crc32fast::hash(&messages), messages: flipped.into(), ..one_run() };
            assert!(matches!(checked(block), Err(PeerError::Checksum { .. })));
        }
    }

    #[test]
    fn lists_that_do_not_fit_are_refused() {
        assert_eq!(checked(one_run()), Ok(()));
        let faults: [fn(&mut Replicated); 5] = [
            |block| block.counts.clear(),
            |block| block.vbuckets.clear(),
            |block| block.firsts.push(1),
            |block| block.origin_counts.push(1),
            |block| block.origin_producers.push(1),
        ];
        for damage in faults {
            let mut block = one_run();
            damage(&mut block);
            assert_eq!(checked(block), Err(PeerError::Lengths));
        }
        for number in [1024, 1 << 16] {
            assert_eq!(checked(Replicated { vbuckets: vec![number], ..one_run() }), Err(PeerError::VBucket(number)));
        }
    }
}

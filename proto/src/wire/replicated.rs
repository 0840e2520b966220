//! The encoding of `data_v1::Replicated`, a block on its way to a follower.
//!
//! Its header has nine packed lists. They are written from the runs and origins, and read into them, without a vector for each list.

use bytes::Bytes;
use prost::Message as _;

use super::reader::{FIXED32, LEN, Reader, VARINT, WireError, long_varint};
use super::stored::varint_len;
use crate::data_v1::{Ack, Committed};
use crate::frame::{PREFIX_LEN, prefix};
use crate::id::{Epoch, Offset, ProducerId, Sequence, VBucketId};
use crate::replicate::{BlockHeader, PeerError, ReplicatedBlock, ReplicatedOrigin, ReplicatedRun};

/// The first byte of a `ToFollower` with a block.
pub(crate) const TAG_BLOCK: u8 = 3 << 3 | LEN;

/// The fields of a block that are the same for all followers.
#[derive(Debug)]
pub struct EncodedHeader(Vec<u8>);

impl BlockHeader {
    /// Encodes the header once, for all followers.
    #[must_use]
    pub fn encode(&self) -> EncodedHeader {
        let Self { runs, origins, has_system, has_retained, has_ttl, is_committed, crc32 } = self;
        let mut out = Vec::with_capacity(40 + 20 * (runs.len() + origins.len()));
        put_list(&mut out, 2, runs, |run| run.vbucket.0.into());
        put_list(&mut out, 3, runs, |run| run.leader_epoch.0);
        put_list(&mut out, 4, runs, |run| run.epoch.0);
        put_list(&mut out, 5, runs, |run| run.first.0);
        put_list(&mut out, 6, runs, |run| run.count.into());
        if !origins.is_empty() {
            put_list(&mut out, 7, origins, |origin| origin.first.into());
            put_list(&mut out, 8, origins, |origin| origin.count.into());
            put_field(&mut out, 9, LEN, 8 * origins.len() as u64);
            origins.iter().for_each(|origin| out.extend_from_slice(&origin.producer.0.to_le_bytes()));
            put_list(&mut out, 10, origins, |origin| origin.sequence.0);
        }
        for (field, is_set) in [(11, has_system), (12, is_committed), (16, has_retained), (17, has_ttl)] {
            if *is_set {
                put_field(&mut out, field, VARINT, 1);
            }
        }
        out.push(13 << 3 | FIXED32);
        out.extend_from_slice(&crc32.to_le_bytes());
        EncodedHeader(out)
    }
}

impl EncodedHeader {
    /// The start of the frame for one follower, with the gRPC prefix. The caller sends the block's `messages_len` bytes directly after it.
    #[must_use]
    pub fn frame(&self, seq: u64, committed: Option<&Committed>, messages_len: usize) -> Bytes {
        let field_len = |len: usize| 1 + varint_len(len as u64) + len;
        let committed = committed.map(|committed| (committed, committed.encoded_len()));
        let committed_len = committed.map_or(0, |(_, len)| field_len(len));
        let block_len = 1 + varint_len(seq) + self.0.len() + committed_len + field_len(messages_len);
        let mut out = Vec::with_capacity(PREFIX_LEN + field_len(block_len) - messages_len);
        out.extend_from_slice(&prefix(field_len(block_len)));
        out.push(TAG_BLOCK);
        put_varint(&mut out, block_len as u64);
        put_field(&mut out, 1, VARINT, seq);
        out.extend_from_slice(&self.0);
        if let Some((committed, len)) = committed {
            put_field(&mut out, 14, LEN, len as u64);
            committed.encode_raw(&mut out);
        }
        put_field(&mut out, 15, LEN, messages_len as u64);
        out.into()
    }
}

/// Reads a `ToFollower` that begins with [`TAG_BLOCK`].
pub(crate) fn scan_block(frame: &Bytes) -> Result<ReplicatedBlock, PeerError> {
    let mut reader = Reader::new(frame.get(1..).unwrap_or_default());
    let fields = reader.delimited()?;
    while !reader.is_done() {
        match reader.tag()? {
            (..=6, _) => return Err(PeerError::Malformed("two frames in one".to_owned())),
            (field, wire_type) => reader.skip(field, wire_type)?,
        }
    }
    let mut block = ReplicatedBlock::default();
    let mut rest = fields;
    if let Some(seq) = rest.strip_prefix(&[1 << 3 | VARINT]) {
        rest = seq;
        block.seq = take(&mut rest)?;
    }
    // Each version sends the lists packed, in one piece, and in this order.
    let mut lists: [&[u8]; 9] = [&[]; 9];
    for (list, field) in lists.iter_mut().zip(2_u8..11) {
        if let Some(value) = rest.strip_prefix(&[field << 3 | LEN]) {
            rest = value;
            let len = take_u32(&mut rest)? as usize;
            *list = rest.split_off(..len).ok_or(WireError::Truncated)?;
        }
    }
    let mut reader = Reader::new(rest);
    while !reader.is_done() {
        let (field, wire_type) = reader.tag()?;
        match (field, wire_type) {
            (..=10, _) => return Err(PeerError::Malformed(format!("field {field} is misplaced"))),
            (11, VARINT) => block.header.has_system = reader.varint()? != 0,
            (12, VARINT) => block.header.is_committed = reader.varint()? != 0,
            (13, FIXED32) => block.header.crc32 = reader.fixed32()?,
            (14, LEN) => merge_committed(block.committed.get_or_insert_default(), reader.delimited()?)?,
            (15, LEN) => block.messages = frame.slice_ref(reader.delimited()?),
            (16, VARINT) => block.header.has_retained = reader.varint()? != 0,
            (17, VARINT) => block.header.has_ttl = reader.varint()? != 0,
            (..=17, _) => return Err(WireError::WireType { field, wire_type }.into()),
            _ => reader.skip(field, wire_type)?,
        }
    }
    let [vbuckets, leader_epochs, epochs, firsts, counts, origins @ ..] = lists;
    block.header.runs = runs_of([vbuckets, leader_epochs, epochs, firsts, counts])?;
    block.header.origins = origins_of(origins)?;
    Ok(block)
}

/// Mostly, a block names only earlier blocks that are committed whole.
fn merge_committed(committed: &mut Committed, encoded: &[u8]) -> Result<(), PeerError> {
    let Some(mut seqs) = only_field(encoded, 1) else { return Ok(committed.merge(encoded)?) };
    committed.seqs.reserve_exact(seqs.len());
    while !seqs.is_empty() {
        committed.seqs.push(take(&mut seqs)?);
    }
    Ok(())
}

/// Reads a `ToLeader` with the usual acknowledgement, which has only numbers. `None` for each other frame.
#[inline]
pub(crate) fn scan_ack(frame: &[u8]) -> Option<Ack> {
    let mut rest = only_field(frame, 2)?;
    let mut numbers = [0; 3];
    for (number, field) in numbers.iter_mut().zip(1_u8..4) {
        if let Some(value) = rest.strip_prefix(&[field << 3 | VARINT]) {
            rest = value;
            *number = take(&mut rest).ok()?;
        }
    }
    let [seq, received_bytes, map_version] = numbers;
    rest.is_empty().then(|| Ack { seq, received_bytes, map_version, ..Ack::default() })
}

/// The content of a message's only field, if that has this number and is short.
#[inline(always)]
fn only_field(message: &[u8], field: u8) -> Option<&[u8]> {
    let [tag, len @ ..0x80, content @ ..] = message else { return None };
    (*tag == field << 3 | LEN && usize::from(*len) == content.len()).then_some(content)
}

fn runs_of(lists: [&[u8]; 5]) -> Result<Vec<ReplicatedRun>, PeerError> {
    let [mut vbuckets, mut leader_epochs, mut epochs, mut firsts, mut counts] = lists;
    // Most epochs have one byte.
    let mut runs = Vec::with_capacity(epochs.len().min(vbuckets.len()));
    while !vbuckets.is_empty() {
        let vbucket = take_u32(&mut vbuckets)?;
        runs.push(ReplicatedRun {
            vbucket: VBucketId(vbucket.try_into().map_err(|_| PeerError::VBucket(vbucket))?),
            leader_epoch: Epoch(take(&mut leader_epochs)?),
            epoch: Epoch(take(&mut epochs)?),
            first: Offset(take(&mut firsts)?),
            count: take_u32(&mut counts)?,
        });
    }
    let is_done = leader_epochs.is_empty() && epochs.is_empty() && firsts.is_empty() && counts.is_empty();
    if is_done { Ok(runs) } else { Err(PeerError::Lengths) }
}

fn origins_of(lists: [&[u8]; 4]) -> Result<Vec<ReplicatedOrigin>, PeerError> {
    let [mut firsts, mut counts, producers, mut sequences] = lists;
    let (producers, rest) = producers.as_chunks();
    let mut origins = Vec::with_capacity(producers.len());
    for producer in producers {
        origins.push(ReplicatedOrigin {
            first: take_u32(&mut firsts)?,
            count: take_u32(&mut counts)?,
            producer: ProducerId(u64::from_le_bytes(*producer)),
            sequence: Sequence(take(&mut sequences)?),
        });
    }
    let is_done = rest.is_empty() && firsts.is_empty() && counts.is_empty() && sequences.is_empty();
    if is_done { Ok(origins) } else { Err(PeerError::Lengths) }
}

/// Removes the first varint of a list.
#[inline(always)]
fn take(list: &mut &[u8]) -> Result<u64, PeerError> {
    let (value, rest) = match *list {
        [low @ ..0x80, rest @ ..] => (u64::from(*low), rest),
        [low, high @ ..0x80, rest @ ..] => (u64::from(low & 0x7f) | u64::from(*high) << 7, rest),
        long => {
            let (value, len) = long_varint(long).map_err(|_| PeerError::Lengths)?;
            (value, long.get(len..).unwrap_or_default())
        }
    };
    *list = rest;
    Ok(value)
}

#[inline(always)]
fn take_u32(list: &mut &[u8]) -> Result<u32, PeerError> {
    take(list)?.try_into().map_err(|_| PeerError::Malformed("a number has more than 32 bits".to_owned()))
}

#[inline(always)]
fn put_list<T>(out: &mut Vec<u8>, field: u8, items: &[T], value: impl Fn(&T) -> u64) {
    if let [item] = items
        && let Ok(small @ ..0x80) = u8::try_from(value(item))
    {
        return out.extend_from_slice(&[field << 3 | LEN, 1, small]);
    }
    put_field(out, field, LEN, items.iter().map(|item| varint_len(value(item)) as u64).sum());
    items.iter().for_each(|item| put_varint(out, value(item)));
}

/// Writes a tag, and then a number or a length.
#[inline(always)]
fn put_field(out: &mut Vec<u8>, field: u8, wire_type: u8, value: u64) {
    put_varint(out, u64::from(field) << 3 | u64::from(wire_type));
    put_varint(out, value);
}

#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "seven bits at a time")]
fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

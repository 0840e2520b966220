//! Copies selected messages of a block into a new block, a *part*, which has its own buffer.
//!
//! A block holds messages of several vbuckets that have the same replicas. Normally all these messages commit together,
//! and the shard handles the block as a whole. Two typical cases need a part:
//! - The vbuckets have different ISRs, so the messages of one vbucket can commit before those of another. The part
//!   holds the committed messages.
//! - A follower truncates the log of one vbucket. The part holds the remaining messages.

use broky_delivery::{ArenaId, Block, Entry, Run, is_system_key};
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Epoch, Offset, Token, VBucketId};
use broky_proto::wire::{Fields, stored_messages};
use bytes::{BufMut, BytesMut};
use rustc_hash::FxHashMap;

use super::open_block::Origin;

/// The arena id of blocks that do not lie in an arena, but have a buffer of their own.
pub(crate) const APART: ArenaId = ArenaId(0);

/// Scans a block, and returns position, key and token of each message.
pub(crate) fn entries_of(block: &Block) -> Vec<Entry> {
    let mut entries = Vec::with_capacity(block.messages as usize);
    let mut start = PREFIX_LEN;
    for (span, message) in stored_messages(block.encoded()).flatten() {
        let end = PREFIX_LEN + (span.start + span.len) as usize;
        if let Ok(fields) = Fields::scan(message) {
            entries.push(entry(start, end, &fields, message));
        }
        start = end;
    }
    entries
}

#[expect(clippy::cast_possible_truncation, reason = "positions inside a block")]
fn entry(start: usize, end: usize, fields: &Fields, message: &[u8]) -> Entry {
    let body = end - message.len();
    let partition = if fields.key_partition.len > 0 { fields.key_partition } else { fields.key };
    Entry {
        start: start as u32,
        len: (end - start) as u32,
        key_start: body as u32 + fields.key.start,
        key_len: fields.key.len,
        token: Token(crc32fast::hash(partition.of(message))),
    }
}

/// Some messages of a block, copied into a block of their own.
pub(crate) struct Part {
    pub(crate) block: Block,
    /// The indices of the copied messages in the original block, ascending.
    pub(crate) numbers: Vec<u32>,
}

/// Copies the messages for which `keep` returns true into a new block. Returns `None` when `keep` selects no message.
pub(crate) fn part_of(block: &Block, keep: impl Fn(VBucketId, Offset) -> bool) -> Option<Part> {
    let mut part = PartBuilder::default();
    let mut numbers = Vec::new();
    for (number, stored) in (0..).zip(stored_of(block.encoded())) {
        if keep(stored.vbucket, stored.offset) {
            part.add(&stored);
            numbers.push(number);
        }
    }
    part.finish().map(|block| Part { block, numbers })
}

/// One message of a block.
pub(crate) struct StoredMessage<'a> {
    /// The message with its protobuf tag and length.
    pub(crate) bytes: &'a [u8],
    pub(crate) vbucket: VBucketId,
    pub(crate) offset: Offset,
    pub(crate) epoch: Epoch,
    pub(crate) is_system: bool,
    pub(crate) is_retained: bool,
    pub(crate) has_ttl: bool,
}

/// The messages of a block, in order.
pub(crate) fn stored_of(encoded: &[u8]) -> impl Iterator<Item = StoredMessage<'_>> {
    let mut start = 0;
    stored_messages(encoded).flatten().filter_map(move |(span, message)| {
        let end = (span.start + span.len) as usize;
        #[expect(clippy::indexing_slicing, reason = "the scan found the message in these bytes, after `start`")]
        let bytes = &encoded[start..end];
        start = end;
        // The push validated every message, so the scan of a stored message does not fail.
        let fields = Fields::scan(message).ok()?;
        let vbucket = u16::try_from(fields.vbucket).map(VBucketId).ok()?;
        let is_system = is_system_key(fields.key.of(message));
        let (offset, epoch, is_retained) = (Offset(fields.offset), Epoch(fields.epoch), fields.retain);
        let has_ttl = fields.ttl_ms > 0;
        Some(StoredMessage { bytes, vbucket, offset, epoch, is_system, is_retained, has_ttl })
    })
}

/// Computes the [`Origin`]s, which name the producer and the request of each message, for a new block with some
/// messages of an old block.
///
/// `origins` belongs to the old block. `numbers` has the old indices of the selected messages, ascending. For example,
/// with `numbers` = `[2, 5]`, these messages get the indices 0 and 1.
pub(crate) fn origins_of(origins: &[Origin], numbers: &[u32]) -> Vec<Origin> {
    let mut kept = Vec::new();
    let mut at = 0;
    for (first, number) in (0..).zip(numbers.iter().copied()) {
        while origins.get(at).is_some_and(|origin| origin.first + origin.count <= number) {
            at += 1;
        }
        let Some(origin) = origins.get(at).filter(|origin| origin.first <= number) else { continue };
        let into = number - origin.first;
        let (index, sequence) = (origin.index + into, origin.sequence.plus(u64::from(into)));
        add_origin(&mut kept, Origin { first, index, count: 1, sequence, ..*origin });
    }
    kept
}

/// Appends `next` to `origins`. Merges `next` into the last entry when both describe consecutive messages of one
/// request.
pub(crate) fn add_origin(origins: &mut Vec<Origin>, next: Origin) {
    match origins.last_mut() {
        Some(last)
            if last.reply == next.reply
                && last.producer == next.producer
                && last.first + last.count == next.first
                && last.index + last.count == next.index
                && last.sequence.plus(u64::from(last.count)) == next.sequence =>
        {
            last.count += next.count;
        }
        _ => origins.push(next),
    }
}

/// Builds a block from stored messages.
#[derive(Default)]
pub(crate) struct PartBuilder {
    buffer: BytesMut,
    runs: Vec<Run>,
    run_of: FxHashMap<VBucketId, usize>,
    messages: u32,
    has_system: bool,
    has_retained: bool,
    has_ttl: bool,
}

impl PartBuilder {
    pub(crate) fn add(&mut self, stored: &StoredMessage<'_>) {
        if self.buffer.is_empty() {
            self.buffer.put_slice(&[0; PREFIX_LEN]);
        }
        self.buffer.put_slice(stored.bytes);
        self.messages += 1;
        self.has_system |= stored.is_system;
        self.has_retained |= stored.is_retained;
        self.has_ttl |= stored.has_ttl;
        let at = *self.run_of.entry(stored.vbucket).or_insert(self.runs.len());
        match self.runs.get_mut(at) {
            Some(run) => run.count += 1,
            None => self.runs.push(Run { vbucket: stored.vbucket, count: 1, first: stored.offset }),
        }
    }

    pub(crate) fn messages(&self) -> u32 {
        self.messages
    }

    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn finish(mut self) -> Option<Block> {
        if self.messages == 0 {
            return None;
        }
        let header = prefix(self.buffer.len() - PREFIX_LEN);
        if let Some(place) = self.buffer.first_chunk_mut::<PREFIX_LEN>() {
            *place = header;
        }
        Some(Block {
            framed: self.buffer.freeze(),
            runs: self.runs.into(),
            messages: self.messages,
            has_system: self.has_system,
            has_retained: self.has_retained,
            has_ttl: self.has_ttl,
            arena: APART,
        })
    }
}

pub(crate) fn scan(message: &[u8]) -> Fields {
    Fields::scan(message)
        .unwrap_or_else(|error| unreachable!("a message was scanned before, and is invalid now: {error}"))
}

//! The blocks of a feed: the committed messages of one shard's vbuckets, in commit order.
//!
//! Eviction passes the blocks in this order. The *recent* blocks lie after that point, and are complete. Before it lie the
//! *spared* blocks: copies with the messages of those vbuckets that need not give way. A copy keeps the number of its block, so
//! positions stay valid, but the numbers of spared blocks are not consecutive.
//!
//! All readers of the shard follow the same blocks, each at its own position. So a slow reader costs no memory: the
//! feed evicts blocks that the reader has not read, and the reader receives a gap. Readers share the blocks' bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use broky_proto::block::{BlockSeq, Run};
use broky_proto::frame::PREFIX_LEN;
use broky_proto::id::Token;
use broky_proto::v1;
use bytes::Bytes;

use crate::chunked::Chunked;
use crate::matching::{Matches, scan_stored};
use crate::view::Kind;

/// The position of one message in its block. All positions are distances in bytes from the block's first byte, gRPC
/// prefix included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Start of the message's protobuf field: the tag, the length prefix, and then the message.
    pub start: u32,
    /// Length of the whole protobuf field, with the tag and the length prefix.
    pub len: u32,
    /// Start of the key.
    pub key_start: u32,
    /// Length of the key.
    pub key_len: u32,
    /// The message's position on the token ring.
    pub token: Token,
}

/// A block: committed messages, in the encoding in which subscribers receive them.
#[derive(Clone, Debug)]
pub struct Block {
    /// A gRPC prefix, and an encoded `Delivery` that contains only messages.
    pub framed: Bytes,
    /// The ranges of offsets that the block covers. A vbucket usually has one range, and in rare cases several.
    pub runs: Arc<[Run]>,
    /// Number of messages.
    pub messages: u32,
    /// Whether any key in the block begins with `!system`.
    pub has_system: bool,
    /// Whether a message in the block may set or remove a retained value (the field `retain`).
    pub has_retained: bool,
    /// Whether a message in the block has a time to live.
    pub has_ttl: bool,
    /// The buffer that holds the block.
    pub arena: ArenaId,
}

/// Identifies a buffer that holds blocks. This crate only stores the id. The shard uses it to account for memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct ArenaId(pub u64);

impl Block {
    /// A block without messages, for a feed entry that reports a gap.
    pub(crate) fn empty() -> Self {
        Self {
            framed: Bytes::new(),
            runs: Arc::default(),
            messages: 0,
            has_system: false,
            has_retained: false,
            has_ttl: false,
            arena: ArenaId::default(),
        }
    }

    /// The encoded messages.
    #[must_use]
    pub fn encoded(&self) -> &[u8] {
        self.framed.get(PREFIX_LEN..).unwrap_or_default()
    }

    /// Approximate memory that this block needs in addition to its messages, in bytes.
    #[must_use]
    pub fn overhead_bytes(&self) -> usize {
        const PER_BLOCK: usize = std::mem::size_of::<Slot>() + 64;
        // An offset range takes one `Run` in the block, and up to 24 bytes in its vbucket's `BlockIndex`.
        const PER_RUN: usize = std::mem::size_of::<Run>() + 24;
        PER_BLOCK + self.runs.len() * PER_RUN
    }
}

#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) kind: Kind,
    pub(crate) block: Block,
    /// For each interest (patterns and key_partitions of subscriptions), the messages of the block that match it.
    /// `None` for a gap note, and after the feed has dropped the list to save memory.
    pub(crate) matches: Option<Matches>,
    /// Set if this entry is a *gap note* instead of a block. A reader that reaches the note receives these gaps.
    pub(crate) gaps: Option<Box<[v1::Gap]>>,
    /// Number of messages in all earlier blocks of the feed, also in evicted ones. Blocks that readers do not see
    /// ([`Kind::Hidden`]) do not count.
    messages_before: u64,
}

impl Slot {
    /// The hole of a log, if this entry is its note. Like the other blocks of a replica outside the ISR, it is hidden.
    pub(crate) fn hole(&self) -> Option<&v1::Gap> {
        self.gaps.as_deref().filter(|_| self.kind == Kind::Hidden)?.first()
    }
}

/// The committed blocks of one shard's vbuckets, oldest first. All readers share them.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    spared: BTreeMap<BlockSeq, Box<Slot>>,
    spared_bytes: usize,
    spared_messages: u64,
    /// The first of the recent blocks, which are in `slots`.
    oldest_recent: BlockSeq,
    slots: Chunked<Slot>,
    /// Grows whenever an entry loses a vbucket.
    pub(crate) evictions: u64,
    /// The sequence numbers of the feed's gap notes, ascending. A gap note is an entry that reports a gap to readers.
    notes: BTreeSet<BlockSeq>,
    /// Below this block, the feed has dropped the cached results of pattern matching (`Slot::matches`).
    matches_floor: BlockSeq,
    /// Total size of the cached deliveries. Each is a copy of a block's messages that match one interest. The readers
    /// of that interest share the copy.
    gathered_bytes: usize,
    /// The exclusive end of the feed's *stale* part. From here on, every entry is a visible block of this node's
    /// current logs. Earlier entries may be of other kinds, for example blocks that another node relayed, or blocks of
    /// a discarded log. A subscription that starts in the past must filter the stale part message by message.
    stale_until: BlockSeq,
    /// No reader still has to read a block before this one. So the feed can evict earlier blocks without checking each
    /// reader. This bound never exceeds [`Blocks::tail`].
    pub(crate) behind_floor: BlockSeq,
    /// The first block of the newest *stretch*: consecutive blocks that the index of a vbucket does not tell apart.
    pub(crate) stretch: BlockSeq,
    stretch_bytes: usize,
    /// Bytes of all blocks ever added.
    pub(crate) bytes_total: u64,
    /// Number of messages ever added, without those in blocks that readers do not see ([`Kind::Hidden`]).
    messages_total: u64,
}

/// For its newest blocks, a feed caches a copy of the messages that match each interest. When the copies exceed 4 MiB,
/// the feed drops the match results of the oldest blocks. Readers then match those blocks themselves.
const GATHERED_BYTES_MAX: usize = 4 << 20;
/// The feed caches the results of pattern matching for at most this many of its newest blocks.
const MATCHED_BLOCKS_MAX: u64 = 256;

/// A stretch ends after this many bytes or blocks. A reader that resumes may search one stretch in vain. With shorter
/// stretches, the indexes need more memory and time.
const STRETCH_BYTES_MAX: usize = 4 << 20;
const STRETCH_BLOCKS_MAX: u64 = 256;

impl Blocks {
    /// Whether the feed may hold entries other than visible blocks of this node's current logs. Examples are blocks
    /// that another node relayed, and blocks of a discarded log. A subscription that starts in the past must then
    /// filter the blocks message by message.
    pub(crate) fn is_stale(&self) -> bool {
        self.oldest() < self.stale_until
    }

    /// Marks all blocks so far as stale ([`Blocks::is_stale`]).
    pub(crate) fn note_stale(&mut self) {
        self.stale_until = self.tail();
    }

    /// Records that a reader continues at block `next`. Evicting this block or a later one then requires a check for
    /// readers that have not read it.
    pub(crate) fn note_behind(&mut self, next: BlockSeq) {
        self.behind_floor = self.behind_floor.min(next);
    }

    pub(crate) fn oldest(&self) -> BlockSeq {
        self.at_or_after(BlockSeq(0))
    }

    pub(crate) fn oldest_recent(&self) -> BlockSeq {
        self.oldest_recent
    }

    /// The first entry from `seq` on that is not evicted. It can be the tail.
    #[inline]
    pub(crate) fn at_or_after(&self, seq: BlockSeq) -> BlockSeq {
        if seq >= self.oldest_recent {
            return seq;
        }
        self.spared.range(seq..).next().map_or(self.oldest_recent, |(seq, _)| *seq)
    }

    /// The numbers of the entries from `first` to before `end`.
    pub(crate) fn between(&self, first: BlockSeq, end: BlockSeq) -> impl DoubleEndedIterator<Item = BlockSeq> {
        let recent = (first.max(self.oldest_recent).0..end.0).map(BlockSeq);
        self.spared.range(first.min(end)..end).map(|(seq, _)| *seq).chain(recent)
    }

    /// The sequence number that the next block will get.
    pub(crate) fn tail(&self) -> BlockSeq {
        BlockSeq(self.oldest_recent.0 + self.slots.len() as u64)
    }

    #[inline]
    pub(crate) fn slot(&self, seq: BlockSeq) -> Option<&Slot> {
        match seq.0.checked_sub(self.oldest_recent.0) {
            Some(at) => self.slots.get(usize::try_from(at).ok()?),
            None => self.spared.get(&seq).map(Box::as_ref),
        }
    }

    #[inline]
    pub(crate) fn slot_mut(&mut self, seq: BlockSeq) -> Option<&mut Slot> {
        match seq.0.checked_sub(self.oldest_recent.0) {
            Some(at) => self.slots.get_mut(usize::try_from(at).ok()?),
            None => self.spared.get_mut(&seq).map(Box::as_mut),
        }
    }

    /// Returns older matches that the feed has forgotten for these.
    pub(crate) fn push(&mut self, kind: Kind, block: Block, matches: Matches) -> Option<Matches> {
        let seq = self.tail();
        self.bytes_total += block.framed.len() as u64;
        self.stretch_bytes += block.framed.len();
        if self.stretch_bytes >= STRETCH_BYTES_MAX || seq.0 - self.stretch.0 >= STRETCH_BLOCKS_MAX {
            (self.stretch, self.stretch_bytes) = (seq.next(), 0);
        }
        let messages_before = self.messages_total;
        if kind != Kind::Hidden {
            self.messages_total += u64::from(block.messages);
        }
        self.slots.push_back(Slot { kind, block, matches: Some(matches), gaps: None, messages_before });
        if kind != Kind::Log {
            self.note_stale();
        }
        self.forget_matches(seq)
    }

    /// Adds a gap note. Readers that reach the note receive these gaps.
    pub(crate) fn push_gaps(&mut self, gaps: Box<[v1::Gap]>) {
        self.push_note(Kind::Relayed, gaps);
    }

    /// Adds the note for a hole of a log. Only readers of the log's past receive it.
    pub(crate) fn push_hole(&mut self, hole: v1::Gap) {
        self.push_note(Kind::Hidden, Box::new([hole]));
    }

    fn push_note(&mut self, kind: Kind, gaps: Box<[v1::Gap]>) {
        let seq = self.tail();
        self.notes.insert(seq);
        let (block, messages_before) = (Block::empty(), self.messages_total);
        self.slots.push_back(Slot { kind, block, matches: None, gaps: Some(gaps), messages_before });
        self.note_stale();
        self.forget_matches(seq);
    }

    /// The gaps of the gap notes from the entry `first` on. Readers that are behind have not received all of them yet.
    pub(crate) fn gaps(&self, first: BlockSeq) -> impl Iterator<Item = &v1::Gap> {
        let slots = self.notes.range(first..).filter_map(|seq| self.slot(*seq)).filter(|slot| slot.hole().is_none());
        slots.filter_map(|slot| slot.gaps.as_deref()).flatten()
    }

    /// The holes that this feed has notes for, from the entry `first` on.
    pub(crate) fn holes(&self, first: BlockSeq) -> impl Iterator<Item = (BlockSeq, &v1::Gap)> {
        self.notes.range(first..).filter_map(|seq| Some((*seq, self.slot(*seq)?.hole()?)))
    }

    /// Number of messages in block `seq` and all later blocks, without blocks that readers do not see.
    /// Can be too high for a spared block.
    pub(crate) fn messages_from(&self, seq: BlockSeq) -> u64 {
        let added_since = |seq| self.slot(seq).map_or(0, |slot| self.messages_total - slot.messages_before);
        added_since(seq).min(self.spared_messages + added_since(self.oldest_recent))
    }

    /// Time when the first message of a block was stored, in Unix nanoseconds.
    pub(crate) fn stored_at(&self, seq: BlockSeq) -> Option<i64> {
        scan_stored(self.slot(seq)?.block.encoded()).map(|(_, fields)| fields.ts_broker)
    }

    /// Records that a reader added a delivery of this size to the feed's cache.
    pub(crate) fn note_gathered(&mut self, bytes: usize) {
        self.gathered_bytes += bytes;
    }

    pub(crate) fn remembers_matches(&self, seq: BlockSeq) -> bool {
        seq >= self.matches_floor.max(self.oldest_recent)
    }

    /// Drops cached match results, oldest block first, until the cache is within [`MATCHED_BLOCKS_MAX`] and
    /// [`GATHERED_BYTES_MAX`]. Always keeps the results of the block `newest`.
    fn forget_matches(&mut self, newest: BlockSeq) -> Option<Matches> {
        let mut forgotten = None;
        self.matches_floor = self.matches_floor.max(self.oldest_recent);
        while self.matches_floor < newest
            && (self.gathered_bytes > GATHERED_BYTES_MAX || newest.0 - self.matches_floor.0 >= MATCHED_BLOCKS_MAX)
        {
            let floor = self.matches_floor;
            forgotten = self.slot_mut(floor).and_then(|slot| slot.matches.take());
            self.gathered_bytes -= forgotten.as_ref().map_or(0, Matches::gathered_bytes);
            self.matches_floor = floor.next();
        }
        forgotten
    }

    /// Removes a spared entry, or the oldest recent one.
    pub(crate) fn take(&mut self, seq: BlockSeq) -> Option<Slot> {
        self.notes.remove(&seq);
        if seq != self.oldest_recent {
            let slot = self.spared.remove(&seq)?;
            self.spared_bytes -= spared_cost(&slot.block);
            self.spared_messages -= u64::from(slot.block.messages);
            return Some(*slot);
        }
        let mut slot = self.slots.pop_front()?;
        self.gathered_bytes -= slot.matches.take().map_or(0, |matches| matches.gathered_bytes());
        self.oldest_recent = seq.next();
        Some(slot)
    }

    /// Returns an entry from [`Blocks::take`] to the feed. Its block must have memory of its own.
    pub(crate) fn spare(&mut self, seq: BlockSeq, slot: Slot) {
        self.notes.extend(slot.gaps.as_ref().map(|_| seq));
        self.spared_bytes += spared_cost(&slot.block);
        self.spared_messages += u64::from(slot.block.messages);
        self.spared.insert(seq, Box::new(slot));
    }

    pub(crate) fn spared_bytes(&self) -> usize {
        self.spared_bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.spared.len() + self.slots.len()
    }
}

/// The memory of a spared block. The allocator rounds its size up, and each run has entries in its holding and in two indexes.
fn spared_cost(block: &Block) -> usize {
    block.framed.len() + block.framed.len() / 8 + block.overhead_bytes() + 48 * (block.runs.len() + 1)
}

//! The open block of a replica set ([`super::writers`]). The shard appends messages until it seals the block.

use broky_delivery::{ArenaId, Block, Entry, Run};
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Epoch, Offset, ProducerId, Sequence, VBucketCount, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::PushTime;
use broky_proto::vbucket_map::VBucketMap;
use broky_proto::wire::{self, Stored, append_stored, stored_len_max};
use bytes::{BufMut, BytesMut};

use super::block::add_origin;
use super::kept::Kept;
use super::replies::ReplyKey;
use crate::ids::SessionId;

/// The producer and the request of consecutive messages in a block. The messages are consecutive in the request, too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Origin {
    /// The index in the block at which these messages begin.
    pub(crate) first: u32,
    /// The index in the request at which these messages begin.
    pub(crate) index: u32,
    pub(crate) count: u32,
    pub(crate) producer: ProducerId,
    /// Producer sequence of the first message.
    pub(crate) sequence: Sequence,
    /// The reply that waits until the messages are committed.
    pub(crate) reply: Option<ReplyKey>,
}

/// The producer and the request of consecutive messages. `sequence` is the first message's producer sequence, and
/// `index` is that message's index in the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) producer: ProducerId,
    pub(crate) sequence: Sequence,
    pub(crate) index: u32,
    pub(crate) reply: Option<ReplyKey>,
}

/// Where consecutive messages are stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredAt {
    pub(crate) time: PushTime,
    pub(crate) epoch: Epoch,
    pub(crate) vbucket: VBucketId,
    /// Offset of the first message.
    pub(crate) offset: Offset,
}

/// A reply that waits until a block is committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Waiter {
    pub(crate) reply: ReplyKey,
    /// The reason why the reply waits for this block:
    /// - `None`: the block holds messages of the request. [`Origin::index`] identifies them.
    /// - `Some((index, vbucket))`: the request's message at `index` is a retry of an already stored message, which may
    ///   be uncommitted. That message is in this block or an earlier one, so it is committed once this block's messages
    ///   of `vbucket` are. A failed condition waits in the same way.
    pub(crate) duplicate: Option<(u32, VBucketId)>,
}

/// A sealed block, until it is committed.
#[derive(Debug)]
pub(crate) struct Sealed {
    pub(crate) block: Block,
    /// The byte range, the key and the token of each message. Empty for a block from another node. The shard computes
    /// the entries of such a block later, and only if delivery needs them.
    pub(crate) entries: Vec<Entry>,
    pub(crate) origins: Vec<Origin>,
    /// The retained values and records in the block. They count towards their limits while the block is pending.
    pub(crate) kept: Kept,
    /// Replies that wait until the block is committed.
    pub(crate) waiting: Vec<Waiter>,
    /// The links on which the leader sent this block to followers, each with the sequence number of the frame that
    /// carried it.
    pub(crate) sent: Vec<(SessionId, u64)>,
}

impl Sealed {
    /// A block that this shard has not written as a leader, so that no reply waits for it.
    #[inline]
    pub(crate) fn new(block: Block, origins: Vec<Origin>) -> Self {
        Self { kept: Kept::of(&block), block, origins, entries: Vec::new(), waiting: Vec::new(), sent: Vec::new() }
    }
}

/// A block to which the shard still appends messages.
#[derive(Debug)]
pub(crate) struct OpenBlock {
    buffer: BytesMut,
    entries: Vec<Entry>,
    runs: Vec<Run>,
    /// For each vbucket, the index of its entry in `runs`, plus one. 0 means that the block has no message of the
    /// vbucket.
    run_of: VBucketMap<u32>,
    has_system: bool,
    /// Whether a message in the block may set or remove a retained value.
    has_retained: bool,
    pub(crate) kept: Kept,
    /// Whether a message in the block has a time to live.
    pub(crate) has_ttl: bool,
    arena: ArenaId,
    /// The producer and the request of each message. Followers need the producers to recognise retries. `None` when the
    /// block's vbuckets have no followers, so that the block commits at once.
    origins: Option<Vec<Origin>>,
    pub(crate) waiting: Vec<Waiter>,
}

impl OpenBlock {
    /// Creates an empty block. If `has_followers` is true, the block records the producer and the request of each
    /// message.
    pub(crate) fn new(vbuckets: VBucketCount, has_followers: bool) -> Self {
        Self {
            arena: ArenaId::default(),
            origins: has_followers.then(Vec::new),
            buffer: BytesMut::new(),
            entries: Vec::new(),
            runs: Vec::new(),
            run_of: VBucketMap::new(vbuckets, |_| 0),
            has_system: false,
            has_retained: false,
            kept: Kept::default(),
            has_ttl: false,
            waiting: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.buffer.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The number of free bytes in the current buffer.
    pub(crate) fn room(&self) -> usize {
        self.buffer.capacity() - self.buffer.len()
    }

    /// Gives the empty block a new buffer, which belongs to `arena`.
    ///
    /// # Panics
    /// When the block has messages: they would be lost.
    pub(crate) fn set_buffer(&mut self, arena: ArenaId, buffer: BytesMut) {
        assert!(self.is_empty(), "the open block has {} messages", self.entries.len());
        (self.arena, self.buffer) = (arena, buffer);
    }

    /// Drops the buffer, so that the shard can reuse the memory of its arena. Returns the arena, if there was one.
    ///
    /// # Panics
    /// When the block has messages: they would be lost.
    pub(crate) fn close_buffer(&mut self) -> Option<ArenaId> {
        assert!(self.is_empty(), "the open block has {} messages", self.entries.len());
        let arena = std::mem::take(&mut self.arena);
        self.buffer = BytesMut::new();
        (arena != ArenaId::default()).then_some(arena)
    }

    /// The stored messages. `None` when none of them has `retain`.
    pub(crate) fn with_retained(&self) -> Option<&[u8]> {
        self.buffer.get(PREFIX_LEN..).filter(|_| self.has_retained)
    }

    /// Whether the block holds messages of a vbucket.
    pub(crate) fn has(&self, vbucket: VBucketId) -> bool {
        *self.run_of.at(vbucket) > 0
    }

    /// Appends consecutive messages of a request. They get consecutive offsets, starting at `stored_at.offset`.
    #[inline(always)]
    pub(crate) fn append(&mut self, request: &[u8], run: &[wire::Entry], stored_at: StoredAt, source: Source) {
        // A block holds far fewer messages than u32::MAX.
        let count = u32::try_from(run.len()).unwrap_or(u32::MAX);
        if let Some(origins) = &mut self.origins {
            note_origin(origins, self.entries.len(), count, source);
        }
        if self.buffer.is_empty() {
            // Reserve room for the gRPC prefix: `seal` fills it in when the length is known.
            self.buffer.put_slice(&[0; PREFIX_LEN]);
        }
        self.count(stored_at.vbucket, stored_at.offset, count);
        let StoredAt { time, epoch, vbucket, mut offset } = stored_at;
        let cluster_ns = if Bug::TtlByWallClock.is_planted() { time.unix_ns } else { time.cluster_ns };
        for entry in run {
            let message = entry.message.of(request);
            let start = self.buffer.len();
            let ts_cluster = entry.is_timed.then_some(cluster_ns);
            let stored = Stored { crc32: entry.crc32, ts_broker: time.unix_ns, ts_cluster, epoch, vbucket, offset };
            let span = append_stored(&mut self.buffer, message, &stored);
            self.has_system |= broky_delivery::is_system_key(entry.key.of(message));
            #[expect(clippy::cast_possible_truncation, reason = "a block is far below u32::MAX bytes")]
            self.entries.push(Entry {
                start: start as u32,
                len: (self.buffer.len() - start) as u32,
                key_start: span.start + entry.key.start,
                key_len: entry.key.len,
                token: entry.token,
            });
            offset = offset.plus(1);
        }
    }

    /// Records that these appended messages may have `retain`.
    #[inline(never)]
    pub(crate) fn note_retained(&mut self, request: &[u8], run: &[wire::Entry]) {
        self.has_retained = true;
        for entry in run {
            let message = entry.message.of(request);
            self.kept.add(message, stored_len_max(entry.len_to_store()));
        }
    }

    #[inline]
    fn count(&mut self, vbucket: VBucketId, first: Offset, count: u32) {
        let run_of = self.run_of.at_mut(vbucket);
        match (*run_of as usize).checked_sub(1).and_then(|at| self.runs.get_mut(at)) {
            Some(run) => run.count += count,
            None => {
                self.runs.push(Run { vbucket, count, first });
                // The conversion cannot fail: a block has at most one run for each of at most 32,768 vbuckets.
                *run_of = u32::try_from(self.runs.len()).unwrap_or_else(|_| unreachable!("{} runs", self.runs.len()));
            }
        }
    }

    /// Seals the block and begins a new one. Returns `None` when the block is empty.
    pub(crate) fn seal(&mut self) -> Option<Sealed> {
        if self.is_empty() {
            return None;
        }
        let mut framed = self.buffer.split();
        let len = framed.len() - PREFIX_LEN;
        if let Some(place) = framed.first_chunk_mut::<PREFIX_LEN>() {
            *place = prefix(len);
        }
        for run in &self.runs {
            *self.run_of.at_mut(run.vbucket) = 0;
        }
        let block = Block {
            framed: framed.freeze(),
            runs: self.runs.as_slice().into(),
            messages: u32::try_from(self.entries.len()).unwrap_or(u32::MAX),
            has_system: std::mem::take(&mut self.has_system),
            has_retained: std::mem::take(&mut self.has_retained),
            has_ttl: std::mem::take(&mut self.has_ttl),
            arena: self.arena,
        };
        self.runs.clear();
        Some(Sealed {
            block,
            entries: std::mem::take(&mut self.entries),
            origins: self.origins.as_mut().map(std::mem::take).unwrap_or_default(),
            kept: std::mem::take(&mut self.kept),
            waiting: std::mem::take(&mut self.waiting),
            sent: Vec::new(),
        })
    }

    /// Reuses the lists of a delivered block, so that the next block needs no allocation.
    pub(crate) fn recycle(&mut self, entries: Vec<Entry>, origins: Vec<Origin>, waiting: Vec<Waiter>) {
        reuse(&mut self.entries, entries);
        reuse(&mut self.waiting, waiting);
        if let Some(own) = &mut self.origins {
            reuse(own, origins);
        }
    }
}

fn reuse<T>(own: &mut Vec<T>, mut used: Vec<T>) {
    if own.capacity() < used.capacity() && own.is_empty() {
        used.clear();
        *own = used;
    }
}

fn note_origin(origins: &mut Vec<Origin>, at: usize, count: u32, source: Source) {
    let Source { producer, sequence, index, reply } = source;
    if producer.0 == 0 && reply.is_none() {
        return;
    }
    let first = u32::try_from(at).unwrap_or(u32::MAX);
    add_origin(origins, Origin { first, index, count, producer, sequence, reply });
}

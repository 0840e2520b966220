//! Arenas: the large buffers that hold blocks.
//!
//! The shard writes blocks one after another into a large buffer, and shares them as slices of it. So a block needs no
//! allocation. A *transport* (a connection to a client or another node) holds such slices until it has sent them. When
//! all blocks of a buffer are evicted and no transport holds a slice, the shard reuses the buffer. So the memory of the
//! process stays constant.
//!
//! To detect that all slices are gone, the shard keeps a slice of its own, `sentinel`: the buffer's first byte, which
//! no block uses. All slices of a buffer share one reference count, so the buffer is free when `sentinel` is the only
//! reference.

use std::collections::VecDeque;

use broky_delivery::{ArenaId, BlockSeq};
use bytes::{Bytes, BytesMut};

use crate::budget::Stamp;

/// A buffer that holds blocks.
#[derive(Debug)]
struct Arena {
    id: ArenaId,
    sentinel: Bytes,
    capacity: usize,
    /// Number of blocks in this buffer that the shard has not evicted or dropped.
    blocks: usize,
    /// When the shard stopped writing blocks to this buffer. `None` while it still does.
    closed: Option<Stamp>,
    /// The position of this buffer's newest committed block in the feed, the sequence of blocks that subscribers read.
    /// `None` until one of its blocks enters the feed.
    last: Option<BlockSeq>,
}

/// All buffers of a shard.
#[derive(Debug)]
pub(crate) struct Arenas {
    standard_bytes: usize,
    next: ArenaId,
    /// Buffers that the shard still writes to, or that hold blocks in memory. Oldest first.
    in_use: VecDeque<Arena>,
    /// Buffers with only evicted blocks, oldest first. The shard cannot reuse a buffer while a transport references it.
    pinned: VecDeque<Arena>,
    spare: Vec<BytesMut>,
    bytes: usize,
    pinned_bytes: usize,
}

impl Arenas {
    pub(crate) fn new(standard_bytes: usize) -> Self {
        Self {
            standard_bytes,
            // Id 0 means that a block is in no arena.
            next: ArenaId(1),
            in_use: VecDeque::new(),
            pinned: VecDeque::new(),
            spare: Vec::new(),
            bytes: 0,
            pinned_bytes: 0,
        }
    }

    /// Bytes of all buffers, spare ones included.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Total size of the pinned buffers. A buffer is *pinned* when all its blocks are evicted, but a transport may
    /// still reference its memory.
    pub(crate) fn pinned_bytes(&self) -> usize {
        self.pinned_bytes
    }

    /// Total size of the empty buffers, without one that [`Arenas::open`] would reuse for `need` bytes.
    pub(crate) fn spare_bytes(&self, need: Option<usize>) -> usize {
        let is_used = need.is_some_and(|need| self.capacity_for(need) == self.standard_bytes);
        self.spare.len().saturating_sub(usize::from(is_used)) * self.standard_bytes
    }

    /// Finds the oldest buffer that is fully evicted, but that a transport may still reference. Returns the feed
    /// position of that buffer's newest block.
    pub(crate) fn oldest_pinned(&self) -> Option<BlockSeq> {
        self.pinned.front().and_then(|arena| arena.last)
    }

    /// Bytes that [`Arenas::open`] has to allocate for a buffer with room for `need` bytes; 0 when it can reuse one.
    pub(crate) fn growth_for(&self, need: usize) -> usize {
        let capacity = self.capacity_for(need);
        if capacity == self.standard_bytes && !self.spare.is_empty() { 0 } else { capacity }
    }

    /// Opens a buffer with room for `need` bytes. The caller writes blocks to it until [`Arenas::close`].
    pub(crate) fn open(&mut self, need: usize) -> (ArenaId, BytesMut) {
        let capacity = self.capacity_for(need);
        let mut buffer = match self.spare.pop() {
            Some(buffer) if buffer.capacity() >= capacity => buffer,
            spare => {
                self.spare.extend(spare);
                self.bytes += capacity;
                BytesMut::with_capacity(capacity)
            }
        };
        buffer.clear();
        buffer.extend_from_slice(&[0]);
        let sentinel = buffer.split_to(1).freeze();
        let id = self.next;
        self.next = ArenaId(id.0 + 1);
        self.in_use.push_back(Arena { id, sentinel, capacity, blocks: 0, closed: None, last: None });
        (id, buffer)
    }

    fn capacity_for(&self, need: usize) -> usize {
        self.standard_bytes.max(need + 1)
    }

    /// When the oldest closed buffer with blocks was closed. Eviction can free only closed buffers.
    pub(crate) fn oldest_closed(&self) -> Option<Stamp> {
        self.in_use.iter().find_map(|arena| arena.closed)
    }

    fn find(&mut self, id: ArenaId) -> Option<&mut Arena> {
        let at = self.in_use.binary_search_by_key(&id, |arena| arena.id).ok()?;
        self.in_use.get_mut(at)
    }

    /// Notes that the shard writes no more blocks to a buffer.
    pub(crate) fn close(&mut self, id: ArenaId, now: Stamp) {
        if let Some(arena) = self.find(id) {
            arena.closed = Some(now);
        }
        self.retire(id);
    }

    /// Notes that the shard has written one more block to the buffer `id`.
    pub(crate) fn note_cut(&mut self, id: ArenaId) {
        if let Some(arena) = self.find(id) {
            arena.blocks += 1;
        }
    }

    /// Notes that readers can now get block `seq` of the feed. This block is in the buffer `id`.
    pub(crate) fn note_delivered(&mut self, id: ArenaId, seq: BlockSeq) {
        if let Some(arena) = self.find(id) {
            arena.last = Some(seq);
        }
    }

    /// Notes that a block of a buffer was evicted or dropped.
    pub(crate) fn note_gone(&mut self, id: ArenaId) {
        if let Some(arena) = self.find(id) {
            arena.blocks -= 1;
        }
        self.retire(id);
    }

    /// When the shard has finished writing to a buffer and has evicted all its blocks, moves the buffer to `pinned`.
    /// The buffer waits there until no transport holds a slice of it.
    fn retire(&mut self, id: ArenaId) {
        let Ok(at) = self.in_use.binary_search_by_key(&id, |arena| arena.id) else { return };
        if self.in_use.get(at).is_some_and(|arena| arena.blocks == 0 && arena.closed.is_some())
            && let Some(arena) = self.in_use.remove(at)
        {
            self.pinned_bytes += arena.capacity;
            self.pinned.push_back(arena);
            self.reclaim();
        }
    }

    /// Frees one spare (empty) buffer, to reduce the memory in use. If the caller is about to open a buffer for `need`
    /// bytes, keeps a spare buffer for that call.
    ///
    /// Returns whether it freed one.
    pub(crate) fn release_spare(&mut self, need: Option<usize>) -> bool {
        if self.spare_bytes(need) == 0 {
            return false;
        }
        self.spare.pop();
        self.bytes -= self.standard_bytes;
        true
    }

    /// Checks the buffers of evicted blocks. If no transport holds a buffer any more, the shard can reuse it.
    pub(crate) fn reclaim(&mut self) {
        for _ in 0..self.pinned.len() {
            let Some(arena) = self.pinned.pop_front() else { break };
            if !arena.sentinel.is_unique() {
                self.pinned.push_back(arena);
                continue;
            }
            self.pinned_bytes -= arena.capacity;
            match arena.sentinel.try_into_mut() {
                Ok(buffer) if arena.capacity == self.standard_bytes && buffer.capacity() >= arena.capacity => {
                    self.spare.push(buffer);
                }
                Ok(_) | Err(_) => self.bytes -= arena.capacity,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cut(buffer: &mut BytesMut, len: usize) -> Bytes {
        buffer.extend_from_slice(&vec![7; len]);
        buffer.split().freeze()
    }

    #[test]
    fn buffer_is_reused_when_no_reader_holds_it() {
        let mut arenas = Arenas::new(1024);
        let (id, mut first) = arenas.open(10);
        let block = cut(&mut first, 100);
        let address = block.as_ptr();
        arenas.note_cut(id);
        arenas.note_gone(id);
        assert_eq!(arenas.pinned_bytes(), 0, "more is to be cut from it");
        drop(first);
        arenas.close(id, Stamp(1));
        let (_, _second) = arenas.open(10);
        assert_eq!((arenas.bytes(), arenas.pinned_bytes()), (2048, 1024), "a reader still holds the block");
        assert_eq!(arenas.growth_for(10), 1024);
        drop(block);
        arenas.reclaim();
        assert_eq!(arenas.growth_for(10), 0);
        let (_, mut third) = arenas.open(10);
        assert_eq!(cut(&mut third, 100).as_ptr(), address);
        assert_eq!((arenas.bytes(), arenas.pinned_bytes()), (2048, 0));
    }

    #[test]
    fn oversized_buffer_is_given_back_to_the_system() {
        let mut arenas = Arenas::new(1024);
        let (id, large) = arenas.open(5000);
        assert!(large.capacity() >= 5000);
        arenas.note_cut(id);
        drop(large);
        let (_, _next) = arenas.open(1);
        arenas.close(id, Stamp(1));
        arenas.note_gone(id);
        assert_eq!(arenas.bytes(), 1024);
    }

    #[test]
    fn empty_buffer_is_reused_while_an_older_one_is_open() {
        let mut arenas = Arenas::new(1024);
        let ids: Vec<ArenaId> = (0..3).map(|_| arenas.open(10).0).collect();
        for id in &ids {
            arenas.note_cut(*id);
        }
        arenas.close(ids[1], Stamp(1));
        arenas.note_gone(ids[1]);
        assert_eq!(arenas.growth_for(10), 0, "the second is spare, the others are being written to");
        assert_eq!(arenas.oldest_closed(), None);
    }
}

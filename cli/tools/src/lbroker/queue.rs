//! The messages that wait for one connection.
//!
//! A slow client must not slow down others, and must not fill the memory. So all queues share one memory limit. When
//! they exceed it, [`super::hub`] trims the longest queues. A trimmed queue drops its oldest messages and counts them.
//! The client gets the remaining messages in order.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;

/// The memory of all messages that wait for clients, in bytes. Clones share the counter.
#[derive(Clone, Default, Debug)]
pub(super) struct Memory(Rc<Cell<usize>>);

impl Memory {
    pub(super) fn used(&self) -> usize {
        self.0.get()
    }
}

/// A buffer of consecutive encoded messages. All connections with the same patterns get clones, which share the bytes.
#[derive(Clone, Debug)]
pub(super) struct Chunk {
    pub(super) bytes: Bytes,
    /// Number of messages in the chunk.
    pub(super) messages: u64,
    lease: Rc<Lease>,
}

/// Counts the bytes of a chunk in [`Memory`] until the last clone of the chunk is dropped.
#[derive(Debug)]
struct Lease {
    bytes: usize,
    memory: Memory,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.memory.0.set(self.memory.0.get() - self.bytes);
    }
}

impl Chunk {
    pub(super) fn new(frames: Vec<u8>, messages: u64, memory: &Memory) -> Self {
        let lease = Lease { bytes: frames.capacity(), memory: memory.clone() };
        memory.0.set(memory.0.get() + lease.bytes);
        Self { bytes: frames.into(), messages, lease: Rc::new(lease) }
    }
}

/// The chunks that wait for one connection.
#[derive(Default, Debug)]
pub(super) struct Queue {
    chunks: VecDeque<Chunk>,
    memory_bytes: usize,
}

impl Queue {
    pub(super) fn push(&mut self, chunk: Chunk) {
        self.memory_bytes += chunk.lease.bytes;
        self.chunks.push_back(chunk);
    }

    /// The memory of the waiting chunks, in bytes. A chunk counts in full, even if other queues share it.
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Drops the oldest chunks while the queue takes more than `bytes_max`. Always keeps the latest chunk. Returns the
    /// number of dropped messages.
    pub(super) fn trim(&mut self, bytes_max: usize) -> u64 {
        let mut dropped = 0;
        while self.memory_bytes > bytes_max && self.chunks.len() > 1 {
            dropped += self.pop().map_or(0, |oldest| oldest.messages);
        }
        dropped
    }

    /// Moves the oldest chunks to `out` until their total size reaches `bytes_max`. The last chunk may overshoot.
    pub(super) fn take(&mut self, bytes_max: usize, out: &mut VecDeque<Chunk>) {
        let mut taken = 0;
        while taken < bytes_max
            && let Some(chunk) = self.pop()
        {
            taken += chunk.bytes.len();
            out.push_back(chunk);
        }
    }

    fn pop(&mut self) -> Option<Chunk> {
        let chunk = self.chunks.pop_front()?;
        self.memory_bytes -= chunk.lease.bytes;
        Some(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(chunks: u8, memory: &Memory) -> Queue {
        let mut queue = Queue::default();
        for number in 0..chunks {
            queue.push(Chunk::new(vec![number; 10], 2, memory));
        }
        queue
    }

    fn taken(queue: &mut Queue, bytes_max: usize) -> Vec<u8> {
        let mut out = VecDeque::new();
        queue.take(bytes_max, &mut out);
        out.iter().map(|chunk| chunk.bytes[0]).collect()
    }

    /// A slow subscriber misses its oldest messages, and gets the rest in order. The loss
    /// is counted.
    #[test]
    fn trimmed_queue_drops_and_counts_the_oldest_messages() {
        let memory = Memory::default();
        let mut queue = filled(9, &memory);
        assert_eq!((queue.trim(35), memory.used()), (2 * 6, 30));
        assert_eq!(taken(&mut queue, usize::MAX), [6, 7, 8]);
        assert_eq!((queue.memory_bytes(), memory.used(), taken(&mut queue, 1)), (0, 0, vec![]));
        let mut queue = filled(2, &memory);
        assert_eq!((queue.trim(0), taken(&mut queue, 1)), (2, vec![1]), "the latest chunk is kept");
    }

    #[test]
    fn chunks_are_taken_up_to_a_size() {
        let mut queue = filled(4, &Memory::default());
        assert_eq!(taken(&mut queue, 15), [0, 1]);
        assert_eq!(taken(&mut queue, 10), [2]);
    }
}

//! The data in flight on one connection in one direction: an ordered queue in which each chunk has a due time.
//!
//! No chunk is due before an earlier chunk. The end of the connection is queued after the last byte.

use std::collections::VecDeque;

use bytes::{Buf as _, Bytes};
use tokio::time::Instant;

use super::dice::ChunkFate;
use super::faults::Faults;

/// Maximum number of bytes in flight. When the queue is full, the proxy stops reading, which slows down the sender.
pub(super) const HELD_BYTES_MAX: usize = 1 << 20;

/// The way in which one direction of a connection ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    /// The sender has closed its half of the connection.
    Eof,
    /// The sender is gone or has reset the connection.
    Reset,
}

/// An entry of the queue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Item {
    Bytes(Bytes),
    End(End),
}

/// The queue of one connection in one direction.
#[derive(Debug)]
pub(super) struct Held {
    /// The entries with their due times.
    waiting: VecDeque<(Instant, Item)>,
    bytes: usize,
    is_ended: bool,
    /// Due time of the last entry.
    last_due: Instant,
}

impl Held {
    pub(super) fn new(now: Instant) -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, is_ended: false, last_due: now }
    }

    /// Number of bytes that still fit into the queue.
    pub(super) fn room(&self) -> usize {
        if self.is_ended { 0 } else { HELD_BYTES_MAX.saturating_sub(self.bytes) }
    }

    /// Appends a chunk of data. `fate` has the random delays of the chunk.
    pub(super) fn push(&mut self, now: Instant, bytes: Bytes, fate: ChunkFate) {
        self.last_due = self.last_due.max(now + fate.delay + fate.stall.unwrap_or_default());
        self.bytes += bytes.len();
        self.waiting.push_back((self.last_due, Item::Bytes(bytes)));
    }

    /// Appends an EOF or a reset. It replaces any EOF or reset that is already queued, because a reset can follow an
    /// EOF.
    pub(super) fn end(&mut self, now: Instant, end: End, faults: &Faults) {
        if self.is_ended {
            self.waiting.retain(|(_, item)| matches!(item, Item::Bytes(_)));
        }
        self.is_ended = true;
        self.last_due = self.last_due.max(now + faults.delay);
        self.waiting.push_back((self.last_due, Item::End(end)));
    }

    /// Shortens the wait of the queued entries after the link's faults have changed. From `now` on, no entry waits
    /// longer than the new `delay` plus `jitter`.
    pub(super) fn retime(&mut self, now: Instant, faults: &Faults) {
        let latest = now + faults.delay + faults.jitter;
        self.waiting.iter_mut().for_each(|(due, _)| *due = latest.min(*due));
        self.last_due = latest.min(self.last_due);
    }

    /// The next entry and its due time.
    pub(super) fn next(&self) -> Option<(Instant, &Item)> {
        self.waiting.front().map(|(due, item)| (*due, item))
    }

    /// Removes the first `len` bytes of the next entry, after the proxy has sent them.
    pub(super) fn advance(&mut self, len: usize) {
        let Some((_, Item::Bytes(bytes))) = self.waiting.front_mut() else { return };
        bytes.advance(len);
        self.bytes -= len;
        if bytes.is_empty() {
            self.waiting.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn chunk(held: &mut Held, now: Instant, len: usize, delay: Duration) -> Instant {
        held.push(now, Bytes::from(vec![0; len]), ChunkFate { delay, ..ChunkFate::default() });
        held.last_due
    }

    #[test]
    fn chunk_is_not_due_before_the_one_ahead_of_it() {
        let now = Instant::now();
        let mut held = Held::new(now);
        assert_eq!(chunk(&mut held, now, 1, MS * 50), now + MS * 50);
        assert_eq!(chunk(&mut held, now + MS, 1, MS * 10), now + MS * 50);
    }

    #[test]
    fn held_chunks_are_due_at_once_after_the_last_fault() {
        let now = Instant::now();
        let mut held = Held::new(now);
        chunk(&mut held, now, 100, MS * 500);
        held.retime(now + MS, &Faults::default());
        assert_eq!(held.next().map(|(due, _)| due), Some(now + MS));
    }

    #[test]
    fn full_queue_has_no_room() {
        let now = Instant::now();
        let mut held = Held::new(now);
        chunk(&mut held, now, HELD_BYTES_MAX, MS);
        assert_eq!(held.room(), 0);
        held.advance(10);
        assert_eq!(held.room(), 10);
        held.end(now, End::Eof, &Faults::default());
        assert_eq!(held.room(), 0);
    }
}

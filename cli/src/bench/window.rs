//! Flow control of the benchmark: limits how many messages the publishers may be ahead of the slowest subscriber.
//!
//! Every subscriber gets every message, so a count per subscriber would show which one is the slowest. But comparing
//! 10,000 counts before each write would cost more than the write. Instead the sequence of messages is divided into
//! segments, and each segment has a counter. A subscriber increments it at the end of the segment. The last subscriber
//! to do so raises the publishers' limit and wakes them. This costs one atomic increment per subscriber and segment.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

use super::units::{narrow, wide};

/// The capacity of a [`Window`] is divided into this many segments. Each time the slowest subscriber finishes a segment
/// of messages, the publishers may send one more segment.
const SEGMENTS: u64 = 8;

/// Limits how far the publishers of a run may be ahead of the slowest subscriber.
pub(crate) struct Window {
    capacity: u64,
    segment: u64,
    readers: u64,
    /// Number of messages that the publishers were allowed to send so far.
    reserved: AtomicU64,
    /// Progress of the slowest subscriber, in messages, rounded down to a multiple of `segment`.
    settled: AtomicU64,
    /// For each segment in progress, the number of subscribers that have passed its end. A segment is a fixed number of
    /// consecutive messages.
    passed: Box<[AtomicU64]>,
    room: Notify,
    closed: AtomicBool,
}

impl Window {
    /// Creates the flow control. Publishers may be `capacity` messages ahead of the slowest of `readers` subscribers.
    /// Both numbers must be at least 1.
    pub(crate) fn new(capacity: u64, readers: usize) -> Self {
        assert!(capacity > 0 && readers > 0, "a window needs room ({capacity}) and readers ({readers})");
        let segment = (capacity / SEGMENTS).max(1);
        let open = narrow(capacity / segment) + 2;
        Self {
            capacity,
            segment,
            readers: wide(readers),
            reserved: AtomicU64::new(0),
            settled: AtomicU64::new(0),
            passed: (0..open).map(|_| AtomicU64::new(0)).collect(),
            room: Notify::new(),
            closed: AtomicBool::new(false),
        }
    }

    /// Waits until messages may be sent, and returns how many, at most `wanted`. Returns zero after [`Self::close`].
    pub(crate) async fn reserve(&self, wanted: u64) -> u64 {
        loop {
            if self.is_closed() {
                return 0;
            }
            if let Some(granted) = self.try_reserve(wanted) {
                return granted;
            }
            let room = self.room.notified();
            let mut room = std::pin::pin!(room);
            // Register for the wake-up before the second check. Otherwise a wake-up between the check and the wait
            // would be lost.
            room.as_mut().enable();
            if self.is_closed() || self.has_room() {
                continue;
            }
            room.await;
        }
    }

    /// Stops the publishers: from now on, [`Self::reserve`] returns zero.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.room.notify_waiters();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Number of messages that the publishers were allowed to send so far.
    pub(crate) fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::Acquire)
    }

    /// Progress of the slowest subscriber, in messages, rounded down to a multiple of `segment`.
    pub(crate) fn settled(&self) -> u64 {
        self.settled.load(Ordering::Acquire)
    }

    /// Number of messages in a segment. A subscriber calls [`Self::pass`] each time it has received or skipped this
    /// number of messages.
    pub(crate) fn segment(&self) -> u64 {
        self.segment
    }

    /// Records that a subscriber has finished the segment of messages with this index. When all subscribers have
    /// finished it, the publishers may send more. Each subscriber must call this once per segment, in order.
    pub(crate) fn pass(&self, segment: u64) {
        let slot = narrow(segment % wide(self.passed.len()));
        let Some(passed) = self.passed.get(slot) else { return };
        if passed.fetch_add(1, Ordering::AcqRel) + 1 < self.readers {
            return;
        }
        // Reset the counter first, and only then let the publishers send more. A later segment reuses this counter, and
        // a late reset could erase that segment's increments.
        passed.store(0, Ordering::Relaxed);
        self.settled.store((segment + 1) * self.segment, Ordering::Release);
        self.room.notify_waiters();
    }

    fn limit(&self) -> u64 {
        self.settled() + self.capacity
    }

    fn has_room(&self) -> bool {
        self.reserved() < self.limit()
    }

    fn try_reserve(&self, wanted: u64) -> Option<u64> {
        let limit = self.limit();
        let mut reserved = self.reserved();
        loop {
            let granted = limit.saturating_sub(reserved).min(wanted);
            if granted == 0 {
                return None;
            }
            let next = reserved + granted;
            match self.reserved.compare_exchange_weak(reserved, next, Ordering::AcqRel, Ordering::Acquire) {
                Ok(_) => return Some(granted),
                Err(actual) => reserved = actual,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_granted_beyond_the_slowest_reader() {
        let window = Window::new(16, 2);
        assert_eq!(window.segment(), 2);
        assert_eq!(window.try_reserve(100), Some(16));
        assert_eq!(window.try_reserve(1), None);
        window.pass(0);
        assert_eq!(window.try_reserve(1), None, "the second reader has not passed yet");
        window.pass(0);
        assert_eq!(window.settled(), 2);
        assert_eq!(window.try_reserve(100), Some(2));
    }

    #[test]
    fn one_in_flight_is_a_window_of_one() {
        let window = Window::new(1, 3);
        for round in 0..10 {
            assert_eq!(window.try_reserve(1), Some(1));
            assert_eq!(window.try_reserve(1), None);
            for _ in 0..3 {
                window.pass(round);
            }
        }
        assert_eq!(window.settled(), 10);
    }

    #[test]
    fn a_reader_ahead_of_another_by_a_whole_window_does_not_disturb_its_counts() {
        let window = Window::new(8, 2);
        assert_eq!(window.try_reserve(8), Some(8));
        (0..8).for_each(|segment| window.pass(segment));
        assert_eq!(window.settled(), 0);
        (0..8).for_each(|segment| window.pass(segment));
        assert_eq!(window.settled(), 8);
        assert_eq!(window.try_reserve(100), Some(8));
    }

    #[tokio::test]
    async fn a_closed_window_grants_nothing() {
        let window = Window::new(1, 1);
        assert_eq!(window.reserve(5).await, 1);
        window.close();
        assert_eq!(window.reserve(5).await, 0);
    }
}

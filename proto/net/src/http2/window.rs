//! Decides the flow-control window of a connection's streams.
//!
//! A stream carries at most one window per round trip. So the window doubles whenever the application reads a stream at
//! nearly that rate. An unread stream, an idle stream and a short link never enlarge it.
//!
//! The window never shrinks, because h2 can stall a stream whose window becomes negative.
//!
//! Source: the auto-tuning of receive windows in QUIC (RFC 9000, section 4.2).

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The largest window that growth reaches. It allows about 75 MB/s at a round trip of 150 ms.
const GROWN_BYTES_MAX: u32 = 16 << 20;
/// Below this round trip, the processors limit a stream before its window does.
const DISTANT: Duration = Duration::from_millis(2);

/// The bytes that the peer may send on one stream before the application reads them.
#[derive(Debug)]
pub struct Window {
    first_bytes: u32,
    bytes: u32,
    /// `None` for a fixed window.
    budget: Option<WindowBudget>,
}

/// The bytes by which several windows may grow together. Clones share them.
#[derive(Clone, Debug)]
pub struct WindowBudget {
    used_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

impl Window {
    /// A window that keeps its size.
    #[must_use]
    pub fn fixed(bytes: u32) -> Self {
        Self { first_bytes: bytes, bytes, budget: None }
    }

    /// A window that grows from `bytes` while `budget` has room. Dropping the window frees its part of the budget.
    #[must_use]
    pub fn growing(bytes: u32, budget: WindowBudget) -> Self {
        Self { first_bytes: bytes, bytes, budget: Some(budget) }
    }

    /// The size that this window never exceeds.
    #[must_use]
    pub fn bytes_max(&self) -> u32 {
        if self.budget.is_some() { self.bytes.max(GROWN_BYTES_MAX) } else { self.bytes }
    }

    /// The present size.
    #[must_use]
    pub fn bytes(&self) -> u32 {
        self.bytes
    }

    /// Whether some rate can enlarge the window. `round_trip` is `None` before the first measurement.
    pub(super) fn may_grow(&self, round_trip: Option<Duration>) -> bool {
        self.bytes < self.bytes_max() && round_trip.is_none_or(|it| it >= DISTANT)
    }

    /// Handles the rate at which the application has read a stream.
    pub(super) fn handle_rate(&mut self, bytes_per_second: u64, round_trip: Duration) {
        let in_transit = u128::from(bytes_per_second) * round_trip.as_micros() / 1_000_000;
        // h2 reports read bytes in large steps. So a window limits its stream when less than half of it is in transit.
        if !self.may_grow(Some(round_trip)) || in_transit * 5 < u128::from(self.bytes) * 2 {
            return;
        }
        let more = self.bytes.min(self.bytes_max() - self.bytes);
        if self.budget.as_ref().is_some_and(|budget| budget.take(more as usize)) {
            self.bytes += more;
        }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.used_bytes.fetch_sub((self.bytes - self.first_bytes) as usize, Relaxed);
        }
    }
}

impl WindowBudget {
    /// The most growth of all windows together.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// A budget of which no window has taken a part.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { used_bytes: Arc::default(), bytes_max }
    }

    /// The bytes by which the existing windows have grown.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    fn take(&self, bytes: usize) -> bool {
        let fits = self.used_bytes.fetch_add(bytes, Relaxed) + bytes <= self.bytes_max;
        if !fits {
            self.used_bytes.fetch_sub(bytes, Relaxed);
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: Duration = Duration::from_millis(100);

    fn after(mut window: Window, bytes_per_second: u64, round_trip: Duration) -> Window {
        (0..20).for_each(|_| window.handle_rate(bytes_per_second, round_trip));
        window
    }

    #[test]
    fn window_follows_the_product_of_rate_and_round_trip() {
        let growing = || Window::growing(1 << 20, WindowBudget::new(usize::MAX));
        assert_eq!(after(growing(), 1_000_000, FAR).bytes(), 1 << 20);
        assert_eq!(after(growing(), 10_000_000, FAR).bytes(), 4 << 20);
        assert_eq!(after(growing(), u64::MAX, FAR).bytes(), GROWN_BYTES_MAX);
        assert_eq!(after(growing(), u64::MAX, DISTANT / 2).bytes(), 1 << 20);
        assert_eq!(after(Window::fixed(1 << 20), u64::MAX, FAR).bytes(), 1 << 20);
    }

    #[test]
    fn windows_share_their_budget_until_they_are_dropped() {
        let budget = WindowBudget::new(4 << 20);
        let grown = || after(Window::growing(1 << 20, budget.clone()), u64::MAX, FAR);
        let windows = [grown(), grown(), grown()];
        assert_eq!(windows.each_ref().map(Window::bytes), [4 << 20, 2 << 20, 1 << 20]);
        drop(windows);
        assert_eq!(budget.used_bytes(), 0);
    }
}

//! One direction of the traffic between two parties: its faults, and counters that show the effects of the faults.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::faults::{Faults, Party};

/// Counters of a link in one direction.
///
/// A connection counts for the direction in which it was opened. Bytes count for the direction in which they flow.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    /// Number of connections that the sending party opened.
    pub connections: u64,
    /// Number of connections that are open now.
    pub connections_open: u64,
    /// Number of connections that the proxy reset at once, because no process listened, there were too many
    /// connections, or the link resets all of them.
    pub connections_refused: u64,
    /// Number of bytes that the proxy has read from the senders.
    pub bytes_taken: u64,
    /// Number of bytes that the proxy has delivered to the receivers.
    pub bytes: u64,
    /// Number of EOFs and resets that the proxy has read from the senders.
    pub ends_taken: u64,
}

/// A link in one direction.
#[derive(Debug)]
pub(super) struct Link {
    /// The sending party.
    pub from: Party,
    /// The receiving party.
    pub to: Party,
    faults: watch::Sender<Faults>,
    counts: Mutex<Counts>,
    /// When the link has carried all queued chunks at its rate.
    free_at: Mutex<Instant>,
}

impl Link {
    pub(super) fn new(from: Party, to: Party) -> Self {
        Self {
            from,
            to,
            faults: watch::Sender::default(),
            counts: Mutex::default(),
            free_at: Mutex::new(Instant::now()),
        }
    }

    /// Queues a chunk, and returns when the link has carried it. `None` when the link has no rate.
    pub(super) fn enqueue(&self, now: Instant, bytes: usize, faults: &Faults) -> Option<Instant> {
        let time = Duration::from_secs(bytes as u64) / faults.bytes_per_second?.get();
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        *free_at = now.max(*free_at) + time;
        Some(*free_at)
    }

    pub(super) fn set(&self, change: impl FnOnce(&mut Faults)) {
        self.faults.send_modify(change);
    }

    pub(super) fn faults(&self) -> Faults {
        *self.faults.borrow()
    }

    /// A receiver that gets the new faults after each change.
    pub(super) fn watch(&self) -> watch::Receiver<Faults> {
        self.faults.subscribe()
    }

    /// Waits until the link is not cut.
    pub(super) async fn until_open(&self) {
        // Ignore the result: `wait_for` fails only when the watch channel's sender is dropped, and `self.faults` is
        // that sender.
        let _ = self.watch().wait_for(|faults| !faults.is_cut).await;
    }

    /// Waits until the link resets its connections.
    pub(super) async fn until_reset(&self) {
        let _ = self.watch().wait_for(|faults| faults.is_reset).await;
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.counts.lock().unwrap_or_else(PoisonError::into_inner));
    }

    pub(super) fn counts(&self) -> Counts {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

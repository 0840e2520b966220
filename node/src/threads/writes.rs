//! Writes the plain connections of a thread at the end of each turn, the most urgent first.
//!
//! A write takes longer than the work for a small push. So a subscriber must not wait behind the answers to producers.
//! The delay also lets the frames of all workers share one write to each peer. No timer is involved.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use broky_net::plain::Wire;

/// The kinds of writes, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    /// Messages for subscribers and members.
    Delivery,
    /// Blocks and acknowledgements, for which a commit waits.
    Peer,
    /// The answers to all other calls.
    Answer,
}

#[derive(Default)]
struct Writes {
    /// The connections with queued frames, by [`Urgency`].
    wires: [Vec<Arc<Wire>>; 3],
    is_held: bool,
}

thread_local! {
    static WRITES: RefCell<Writes> = RefCell::default();
}

/// Flushes `wire` at the end of this turn. Outside of a turn, flushes it at once.
pub(crate) fn flush_soon(urgency: Urgency, wire: &Arc<Wire>) {
    WRITES.with_borrow_mut(|Writes { wires, is_held }| {
        let Some(wires) = wires.get_mut(urgency as usize).filter(|_| *is_held) else { return wire.flush() };
        if !wires.last().is_some_and(|last| Arc::ptr_eq(last, wire)) {
            wires.push(wire.clone());
        }
    });
}

/// Call this at the start of a turn.
pub(super) fn hold() {
    WRITES.with_borrow_mut(|writes| writes.is_held = true);
}

/// Call this at the end of a turn.
pub(super) fn flush_held() {
    let flushing = async {
        WRITES.with_borrow_mut(|writes| {
            writes.is_held = false;
            for wires in writes.wires.iter_mut().filter(|wires| !wires.is_empty()) {
                wires.drain(..).for_each(|wire| wire.flush());
            }
        });
    };
    // With tokio's budget, each socket after the 128th would seem full.
    let _ = pin!(tokio::task::coop::unconstrained(flushing)).poll(&mut Context::from_waker(Waker::noop()));
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use broky_net::http2::{KeepAlive, Window};
    use broky_net::plain::{Kind, Link};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frames_leave_in_the_order_of_their_urgency() {
        let hour = std::time::Duration::from_secs(3_600);
        let (arrived, mut arrivals) = tokio::sync::mpsc::unbounded_channel();
        let wires = [Urgency::Answer, Urgency::Peer, Urgency::Delivery].map(|urgency| {
            let (near, mut far) = tokio::io::duplex(100);
            let mut link = Link::new(near, Window::fixed(0), KeepAlive { interval: hour, timeout: hour });
            let wire = link.wire().clone();
            tokio::spawn(async move { poll_fn(|cx| link.poll_frame(cx)).await.is_ok() });
            let arrived = arrived.clone();
            tokio::spawn(async move { arrived.send((urgency, far.read(&mut [0; 100]).await.unwrap())) });
            (urgency, wire)
        });
        tokio::time::sleep(hour / 2).await;
        hold();
        for (urgency, wire) in wires.iter().chain(&wires) {
            wire.send(Kind::Data, 1, &[]);
            flush_soon(*urgency, wire);
        }
        flush_held();
        for urgency in [Urgency::Delivery, Urgency::Peer, Urgency::Answer] {
            assert_eq!(arrivals.recv().await, Some((urgency, 16)));
        }
    }
}

//! Writes the plain connections of a thread after its workers have had their turns, the most urgent first.
//!
//! A write takes longer than the work for a small push. So a subscriber must not wait behind the answers to producers.
//! The delay also lets the frames of all workers share one write to each peer. No timer is involved.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use broky_net::plain::Wire;

use super::{TURN, TURN_TIME, Work, busy};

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

/// The connections with queued frames, by [`Urgency`].
type Wires = [Vec<Arc<Wire>>; 3];

#[derive(Default)]
struct Writes {
    wires: Wires,
    /// The waker of [`keep_writing`]. `None` on a thread without that task.
    writer: Option<Waker>,
    is_due: bool,
    /// Whether a worker has had a turn since the writer last ran.
    has_turned: bool,
    /// The length of the turns for which the frames have waited.
    waited: Duration,
}

thread_local! {
    static WRITES: RefCell<Writes> = RefCell::default();
}

/// Flushes `wire` after the turns of the workers that are ready on this thread.
pub(crate) fn flush_soon(urgency: Urgency, wire: &Arc<Wire>) {
    WRITES.with_borrow_mut(|Writes { wires, writer, is_due, .. }| {
        let (Some(writer), Some(wires)) = (writer, wires.get_mut(urgency as usize)) else { return wire.flush() };
        if !wires.last().is_some_and(|last| Arc::ptr_eq(last, wire)) {
            wires.push(wire.clone());
        }
        if !std::mem::replace(is_due, true) {
            writer.wake_by_ref();
        }
    });
}

/// Call this after each turn.
pub(super) fn note_turn(length: Duration) {
    WRITES.with_borrow_mut(|writes| {
        if writes.is_due {
            writes.has_turned = true;
            writes.waited += length;
        }
    });
}

/// The task that writes for one thread. It waits until the workers rest, but only for [`TURN_TIME`] of their work. Never returns.
pub(super) async fn keep_writing() {
    let mut taken = Wires::default();
    let writing = poll_fn(|cx| {
        // A turn may have posted to another worker, which then adds frames for the same connections.
        if WRITES.with_borrow_mut(|writes| std::mem::take(&mut writes.has_turned) && writes.waited < TURN_TIME) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        WRITES.with_borrow_mut(|writes| {
            writes.waited = Duration::ZERO;
            writes.writer.get_or_insert_with(|| cx.waker().clone());
            writes.is_due = false;
            std::mem::swap(&mut writes.wires, &mut taken);
        });
        let begun = Instant::now();
        for wires in &mut taken {
            wires.drain(..).for_each(|wire| wire.flush());
        }
        let time = begun.elapsed();
        busy::add(time);
        // The number of threads follows this time.
        TURN.set(TURN.get().plus(Work { time, ..Work::default() }));
        Poll::Pending
    });
    // With tokio's budget, each socket after the 128th would seem full.
    tokio::task::coop::unconstrained(writing).await
}

#[cfg(test)]
mod tests {
    use broky_net::http2::{KeepAlive, Window};
    use broky_net::plain::{Kind, Link};
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frames_leave_in_the_order_of_their_urgency() {
        tokio::spawn(keep_writing());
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
        for (urgency, wire) in wires.iter().chain(&wires) {
            wire.send(Kind::Data, 1, &[]);
            flush_soon(*urgency, wire);
        }
        for urgency in [Urgency::Delivery, Urgency::Peer, Urgency::Answer] {
            assert_eq!(arrivals.recv().await, Some((urgency, 16)));
        }
    }
}

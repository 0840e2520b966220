//! The length of a turn, and the calls with which a task lets urgent work go first.
//!
//! Small pushes, live deliveries and peers are *urgent*. Searches, openings, expiry and reports are *deferred*: each of their
//! steps ends with [`defer`] or [`give_way`]. [`super::tasks`] has both queues.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;

use super::tasks::{defer, runs_urgently, turn_end};
use crate::helpers::latency::Timings;

/// After this much work, a thread writes its frames. It also looks for input, unless urgent tasks are still ready.
pub(crate) const TURN_TIME: Duration = Duration::from_micros(100);

/// The turns of one thread.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Turns {
    /// At the end of each turn: the time for which the thread has worked without a look for input.
    pub(crate) lengths: Timings,
    /// At the start of each turn: the time for which its first urgent task was ready.
    pub(crate) waits: Timings,
}

/// Ends a stream's series of frames with the turn. The transport would poll it until the socket is full.
#[derive(Default)]
pub(crate) struct Bulk {
    /// The end of the turn that the latest frame has used up.
    used_up: Option<Instant>,
}

impl Bulk {
    /// Calls `poll`, unless its previous frame has used up the turn.
    pub(crate) fn poll<T>(&mut self, cx: &Context<'_>, poll: impl FnOnce() -> Poll<T>) -> Poll<T> {
        if self.used_up.is_some() && self.used_up == turn_end() {
            defer(cx);
            return Poll::Pending;
        }
        let next = poll();
        self.used_up = turn_end().filter(|end| next.is_ready() && Instant::now() >= *end);
        next
    }
}

/// Continues after the urgent work.
pub(crate) async fn give_way() {
    pause(defer).await;
    deferred_while(|| true, std::future::ready(())).await;
}

/// While `is_deferred` holds, each wake-up of `future` waits for the urgent work.
pub(crate) fn deferred_while<F: Future + Unpin>(
    is_deferred: impl Fn() -> bool,
    mut future: F,
) -> impl Future<Output = F::Output> {
    poll_fn(move |cx| {
        if is_deferred() && runs_urgently(cx) {
            defer(cx);
            return Poll::Pending;
        }
        future.poll_unpin(cx)
    })
}

pub(super) async fn pause(schedule: fn(&Context<'_>)) {
    let mut has_paused = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_paused, true) {
            return Poll::Ready(());
        }
        schedule(cx);
        Poll::Pending
    })
    .await;
}

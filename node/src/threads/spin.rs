//! Keeps a thread awake for a moment when more work is likely to arrive.
//!
//! Putting a thread to sleep and waking it costs more than a whole push, and several times more on virtual machines.
//! The thread that sends the work pays for the wake-up too.
//!
//! A *pause* is a time without work. When four of five recent pauses were shorter than [`PAUSE_MAX`], the thread polls
//! for input for that long before it sleeps. So a node under a light load does not poll. With `--busy-poll`, the thread polls after
//! all work, for [`BUSY_PAUSE_MAX`], unless it has recently lost its core to another program.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::{Cell, busy};

/// For example, a follower has shorter pauses when a producer sends each push as soon as the previous one is committed.
const PAUSE_MAX: Duration = Duration::from_micros(100);
/// At 2,000 messages a second, 98 % of the pauses are shorter. An idle node's timers are much further apart.
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(2);
/// After this long, the core has gone to a busy program. A sleeping thread would have got it back sooner.
const PREEMPTED: Duration = Duration::from_millis(1);
/// After each such loss, `--busy-poll` rests for this long. So a crowded core delays few messages.
const REST: Duration = Duration::from_millis(500);
/// A short pause adds 1 to the confidence, and a long one subtracts this. The thread polls above 0.
const LOST: i32 = 4;
const CONFIDENCE_MAX: i32 = 32;

/// The state of one thread.
#[derive(Default)]
pub(super) struct Spin {
    is_busy: bool,
    rests_until: Cell<Option<Instant>>,
    confidence: Cell<i32>,
    has_worked: AtomicBool,
    slept_at: Cell<Option<Instant>>,
    is_due: Notify,
}

impl Spin {
    pub(super) fn new(is_busy: bool) -> Self {
        Self { is_busy, ..Self::default() }
    }

    /// Call this after each turn, if the thread has a core of its own.
    pub(super) fn note_work(&self) {
        self.has_worked.store(true, Relaxed);
    }

    /// Call this before the thread sleeps. It may wake a task instead.
    pub(super) fn handle_idle(&self) {
        match self.has_worked.swap(false, Relaxed) {
            true if self.polls_busily(Instant::now) || self.confidence.get() > 0 => self.is_due.notify_one(),
            true => self.slept_at.set(Some(Instant::now())),
            false => {}
        }
    }

    pub(super) fn handle_wake_up(&self) {
        if let Some(slept_at) = self.slept_at.take() {
            self.note_pause(slept_at.elapsed() < PAUSE_MAX);
        }
    }

    /// Polls whenever [`Spin::handle_idle`] asks for it. Never returns.
    pub(super) async fn keep_awake(&self) {
        loop {
            self.is_due.notified().await;
            let since = Instant::now();
            let pause_max = if self.polls_busily(|| since) { BUSY_PAUSE_MAX } else { PAUSE_MAX };
            while !self.has_worked.load(Relaxed) && since.elapsed() < pause_max {
                let yielded = Instant::now();
                // Another thread may need this core, so let it run.
                std::thread::yield_now();
                self.note_yield(yielded, Instant::now());
                // Let the runtime look for new input without blocking.
                busy::end_at_next_look();
                tokio::task::yield_now().await;
            }
            self.note_pause(self.has_worked.load(Relaxed) && since.elapsed() < PREEMPTED);
        }
    }

    fn polls_busily(&self, now: impl FnOnce() -> Instant) -> bool {
        self.is_busy && self.rests_until.get().is_none_or(|until| until <= now())
    }

    fn note_yield(&self, begun: Instant, now: Instant) {
        if now - begun >= PREEMPTED {
            self.rests_until.set(Some(now + REST));
        }
    }

    fn note_pause(&self, is_short: bool) {
        let change = if is_short { 1 } else { -LOST };
        self.confidence.set((self.confidence.get() + change).clamp(-CONFIDENCE_MAX, CONFIDENCE_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_polling_rests_after_another_program_has_taken_the_core() {
        let spin = Spin::new(true);
        let now = Instant::now();
        spin.note_yield(now - PREEMPTED / 2, now);
        assert!(spin.polls_busily(|| now));
        spin.note_yield(now - PREEMPTED, now);
        assert_eq!([now, now + REST].map(|at| spin.polls_busily(|| at)), [false, true]);
    }
}

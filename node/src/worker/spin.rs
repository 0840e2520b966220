//! Keeps a worker awake for a moment when more work is likely to arrive.
//!
//! Putting a thread to sleep and waking it costs more than a whole push, and several times more on virtual machines.
//! The thread that sends the work pays for the wake-up too.
//!
//! A *pause* is the time between two pieces of work. If its recent pauses were short, the worker polls for input for up
//! to [`PAUSE_MAX`] before it sleeps. Otherwise the worker sleeps at once. So a node with at most a few hundred
//! messages a second does not poll. Neither does a node with more workers than cores, where polling would take the
//! core from a worker that has work.

use std::cell::Cell;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// The longest time that a worker polls for new work before it sleeps. A pause between two pieces of work counts as
/// *short* if it is below this time.
///
/// For example, a follower has short pauses between blocks when a producer sends each push as soon as the previous one
/// is committed.
const PAUSE_MAX: Duration = Duration::from_micros(100);
/// A worker without work polls for input only while its `confidence` score is above 0. Each pause below `PAUSE_MAX`
/// adds [`EARNED`] to the score. Polling for `PAUSE_MAX` without finding work subtracts [`LOST`], down to 0. So one
/// wasted polling period cancels up to four short pauses, and polling soon stops when pauses become long.
const EARNED: i32 = 1;
const LOST: i32 = 4;
const CONFIDENCE_MAX: i32 = 16;
/// After this long without work, `confidence` falls to [`CONFIDENCE_IDLE`]. Only a series of short pauses raises it
/// above 0 again. So a brief burst of pings in an idle cluster does not keep the worker awake.
const IDLE: Duration = Duration::from_millis(100);
const CONFIDENCE_IDLE: i32 = -8;

/// Decides whether a worker without work polls for input or sleeps. The worker polls if its recent pauses were short.
#[derive(Default)]
pub(super) struct Spin {
    has_own_core: bool,
    confidence: Cell<i32>,
    /// Whether there was work since `keep_awake` last checked this flag.
    has_worked: Cell<bool>,
    last_work: Cell<Option<Instant>>,
    worked: Notify,
}

impl Spin {
    pub(super) fn new(has_own_core: bool) -> Self {
        Self { has_own_core, ..Self::default() }
    }

    /// Records that the worker has just had work to do.
    pub(super) fn note_work(&self) {
        if !self.has_own_core || self.has_worked.replace(true) {
            return;
        }
        let now = Instant::now();
        let pause = self.last_work.replace(Some(now)).map_or(IDLE, |last| now - last);
        if pause < PAUSE_MAX {
            self.confidence.set((self.confidence.get() + EARNED).min(CONFIDENCE_MAX));
        } else if pause >= IDLE {
            self.confidence.set(CONFIDENCE_IDLE);
        }
        self.worked.notify_one();
    }

    /// Keeps the thread awake after each piece of work, while more work is likely to arrive soon. Never returns.
    pub(super) async fn keep_awake(&self) {
        loop {
            self.worked.notified().await;
            self.has_worked.set(false);
            let mut since = Instant::now();
            while self.confidence.get() > 0 {
                // Another thread may need this core, so let it run.
                std::thread::yield_now();
                // Let the runtime look for new input without blocking.
                tokio::task::yield_now().await;
                if self.has_worked.replace(false) {
                    since = Instant::now();
                } else if since.elapsed() >= PAUSE_MAX {
                    self.confidence.set((self.confidence.get() - LOST).max(0));
                    break;
                }
            }
        }
    }
}

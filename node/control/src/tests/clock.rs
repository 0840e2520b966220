//! The virtual clock of a test, which runs all its instances on the test's thread.
//!
//! Each instance has a tokio runtime with a paused clock. A [`step`] lets the runtimes work in turn until they are idle,
//! and advances their clocks by [`STEP`]. Computing, disk writes and waits for a core take no virtual time. So a busy
//! machine causes no election, and a test can assert that an event precedes a timeout.
//!
//! The sockets are real. Their bytes arrive within a step, as on a fast network.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::{Condvar, LazyLock, Mutex};
use std::time::Duration;

use tokio::runtime::{Builder, EnterGuard, Runtime};
use tokio::time::{Instant, advance, sleep_until};

use crate::timing::FIRST_BEAT;

const STEP: Duration = Duration::from_millis(2);
/// The real pause before each step. It limits the speed of the clock, because the kernel works in real time.
const REAL_PAUSE: Duration = Duration::from_micros(300);
/// A test's clock begins this far ahead of the real one. A new runtime begins at the real time, and can only advance.
const HEAD_START: Duration = Duration::from_secs(3_600);
/// The number of tests that run instances at the same time. Their sockets fit into a limit of 1,024 open files.
const CLOCKS_MAX: usize = 3;

static CLOCKS: Mutex<usize> = Mutex::new(0);
static CLOCK_ENDED: Condvar = Condvar::new();

thread_local! {
    static CLOCK: Clock = Clock::start();
}

/// The virtual time of this test.
pub(super) fn now() -> Instant {
    CLOCK.with(|clock| clock.now.get())
}

/// Lets all instances work for one [`STEP`].
pub(super) fn step() {
    std::thread::sleep(REAL_PAUSE);
    CLOCK.with(|clock| {
        clock.now.set(clock.now.get() + STEP);
        for process in clock.processes.borrow().iter().filter_map(Weak::upgrade) {
            process.work_until(clock.now.get());
        }
    });
}

/// Lets all instances work for this long.
pub(super) fn pass(time: Duration) {
    let end = now() + time;
    while now() < end {
        step();
    }
}

/// The runtime of one instance. Dropping it ends all its tasks, and closes their sockets.
pub(super) struct Process {
    runtime: Runtime,
    paused_until: Cell<Instant>,
}

impl Process {
    pub(super) fn start() -> Rc<Self> {
        let now = now();
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let process = Rc::new(Self { runtime, paused_until: Cell::new(now) });
        process.work_until(now);
        CLOCK.with(|clock| clock.processes.borrow_mut().push(Rc::downgrade(&process)));
        process
    }

    /// Makes the caller's code use this process's clock, sockets and tasks.
    pub(super) fn enter(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }

    pub(super) fn pause(&self, time: Duration) {
        self.paused_until.set(now() + time);
    }

    fn work_until(&self, end: Instant) {
        if end < self.paused_until.get() {
            return;
        }
        self.runtime.block_on(async {
            // A new or paused process skips the missed time. Whole milliseconds keep its clock aligned with its timers.
            let missed = (end - STEP).duration_since(Instant::now());
            if missed > STEP {
                advance(Duration::from_millis(missed.as_millis().try_into().unwrap())).await;
            }
            sleep_until(end).await;
            // Run the tasks that the last timers and bytes have woken.
            tokio::task::yield_now().await;
        });
    }
}

struct Clock {
    now: Cell<Instant>,
    processes: RefCell<Vec<Weak<Process>>>,
}

impl Clock {
    fn start() -> Self {
        // All tests share this origin, so it must not take the virtual time of one.
        LazyLock::force(&FIRST_BEAT);
        *CLOCK_ENDED.wait_while(CLOCKS.lock().unwrap(), |clocks| *clocks >= CLOCKS_MAX).unwrap() += 1;
        Self { now: Cell::new(Instant::now() + HEAD_START), processes: RefCell::default() }
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        *CLOCKS.lock().unwrap() -= 1;
        CLOCK_ENDED.notify_one();
    }
}

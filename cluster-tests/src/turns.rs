//! Limits the number of tests that run nodes at the same time, whatever `--test-threads` says.
//!
//! Nodes have real time limits: a node that is silent for about a second is dead. The nodes of 32 tests on two cores
//! would miss these limits, and would need more than the usual 1,024 open files. So a test takes a turn before it starts
//! its first node or process, and keeps the turn until its thread ends.
//!
//! Only the test's own thread takes a turn. If the threads that a test spawns waited too, all turns could belong to
//! tests that wait for such threads.

use std::num::NonZero;
use std::sync::{Condvar, Mutex};
use std::thread;

/// Most tests wait for processes or time limits, so several can share a core.
const TURNS_PER_CORE: usize = 3;
/// A test holds up to about 70 files, so this many tests fit into a limit of 1,024.
const TURNS_MAX: usize = 12;

static QUEUE: Mutex<Queue> = Mutex::new(Queue { arrived: 0, ended: 0 });
static TURN_ENDED: Condvar = Condvar::new();

thread_local! {
    static TURN: Turn = Turn::wait();
}

/// Waits until the calling test may run nodes. Returns at once if the test has its turn, or on another thread.
///
/// The wait has no time limit, so call this function before a deadline begins.
pub fn take() {
    if is_thread_of_a_test() {
        TURN.with(|_| ());
    }
}

/// The test runner names a test's thread after the test. Other threads have no name, or one like `tokio-rt-worker`.
fn is_thread_of_a_test() -> bool {
    let is_path = |name: &str| name.chars().all(|it| it.is_alphanumeric() || it == '_' || it == ':');
    thread::current().name().is_some_and(is_path)
}

/// Tests get their turns in the order of their arrival.
struct Queue {
    /// The number of tests that have asked for a turn.
    arrived: usize,
    /// The number of tests whose turn has ended.
    ended: usize,
}

struct Turn;

impl Turn {
    fn wait() -> Self {
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let turns = (cores * TURNS_PER_CORE).min(TURNS_MAX);
        let mut queue = QUEUE.lock().unwrap();
        let earlier = queue.arrived;
        queue.arrived += 1;
        drop(TURN_ENDED.wait_while(queue, |queue| earlier >= queue.ended + turns).unwrap());
        Self
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        QUEUE.lock().unwrap().ended += 1;
        TURN_ENDED.notify_all();
    }
}

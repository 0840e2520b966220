//! Keeps other threads from asking for the GIL once the interpreter finalizes.
//!
//! Python ends such a thread with `pthread_exit`, and that crashes inside this library. So the last step of the exit closes a
//! gate, and waits for the threads that have passed it. All later ones sleep until the process ends.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use pyo3::marker::Ungil;
use pyo3::prelude::*;

/// The exit waits at most this long for the threads that have passed the gate.
const PATIENCE: Duration = Duration::from_secs(2);

/// The process and the thread that have closed the gate.
static CLOSED: OnceLock<(u32, ThreadId)> = OnceLock::new();
/// The number of threads that have passed the gate, and do not have the GIL yet.
static RETURNING: AtomicUsize = AtomicUsize::new(0);

/// Runs `wait` without the GIL. Never returns to a thread that the interpreter's exit has left behind.
pub(crate) fn without_gil<T: Ungil + Send>(py: Python<'_>, wait: impl Ungil + Send + FnOnce() -> T) -> T {
    let result = py.detach(|| {
        let result = wait();
        // A write of the counter orders this thread against `close_gate`, which writes it too.
        RETURNING.fetch_add(1, Ordering::AcqRel);
        if CLOSED
            .get()
            .is_some_and(|(process, it)| *it != std::thread::current().id() && *process == std::process::id())
        {
            RETURNING.fetch_sub(1, Ordering::AcqRel);
            loop {
                std::thread::park();
            }
        }
        result
    });
    RETURNING.fetch_sub(1, Ordering::AcqRel);
    result
}

/// Call this after the last exit handler.
#[pyfunction]
pub(crate) fn close_gate(py: Python<'_>) {
    CLOSED.get_or_init(|| (std::process::id(), std::thread::current().id()));
    let deadline = Instant::now() + PATIENCE;
    while RETURNING.fetch_add(0, Ordering::AcqRel) > 0 && Instant::now() < deadline {
        py.detach(|| std::thread::sleep(Duration::from_millis(1)));
    }
}

/// Call this in the child of a fork, which has none of the other threads.
#[pyfunction]
pub(crate) fn forget_threads() {
    RETURNING.store(0, Ordering::Release);
}

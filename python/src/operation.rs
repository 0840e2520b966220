//! [`Operation`]: a Rust future that a Python thread or an asyncio task waits for.
//!
//! The waiting Python code polls the future itself, and gets the result in the same step. So no result waits in a queue
//! or in an asyncio future, where a cancellation would lose it. The background thread only wakes the waiter: it unparks
//! a thread, or writes to a pipe that the event loop watches ([`Wakeups`]).

use std::future::poll_fn;
use std::io::{PipeReader, PipeWriter, Read as _, Write as _};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;
use tokio::task::AbortHandle;

use crate::convert::ToPython;
use crate::exit::without_gil;
use crate::failure::Failure;
use crate::runtime::{Guarded, Runtime, lock};

/// A blocked thread checks for signals this often. Python runs signal handlers only when a thread asks for it.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// Creates the Python value of a result. It runs on the Python thread, when no lock is held.
type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
type Work = Pin<Box<dyn Future<Output = Result<Conversion, Failure>> + Send>>;

/// A call that has not ended yet. It has one waiter.
#[pyclass(frozen, generic, module = "broky._native")]
pub(crate) struct Operation(Guarded<Mutex<Option<Work>>>);

/// The tasks of one event loop whose operations can continue.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Wakeups(Arc<Woken>);

struct Woken {
    /// The pipe gets one byte when this list stops being empty. So many wake-ups share one system call.
    ids: Mutex<Vec<u64>>,
    reader: PipeReader,
    writer: PipeWriter,
    process: u32,
}

struct TaskWaker {
    woken: Arc<Woken>,
    id: u64,
}

/// The flag tells a wake-up from a time-out.
struct ThreadWaker(Thread, AtomicBool);

struct AbortOnDrop(AbortHandle);

impl Operation {
    /// An operation that runs only while its waiter polls it.
    pub(crate) fn local<T: ToPython>(
        runtime: &'static Runtime,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let work = async move {
            tokio::select! {
                biased;
                result = work => result.map(|value| Box::new(|py: Python<'_>| value.to_python(py)) as Conversion),
                // The next poll fails with the text of the panic.
                () = runtime.panicked.notified() => std::future::pending().await,
            }
        };
        Self(Guarded::new(runtime, Mutex::new(Some(Box::pin(work)))))
    }

    /// An operation that runs on the background thread, and wakes its waiter only at the end. A cancellation stops it.
    pub(crate) fn spawn<T: ToPython>(
        runtime: &'static Runtime,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Self {
        let task = runtime.handle.spawn(work);
        let abort = AbortOnDrop(task.abort_handle());
        Self::local(runtime, async move {
            let _abort = abort;
            task.await.map_err(|error| Failure::panic(&error.to_string()))?
        })
    }

    /// An operation that closes something. It continues after a cancellation, and the interpreter's exit waits for it.
    pub(crate) fn closing(runtime: &'static Runtime, work: impl Future<Output = ()> + Send + 'static) -> Self {
        let (done, is_done) = tokio::sync::oneshot::channel::<()>();
        runtime.spawn_closing(async move {
            work.await;
            drop(done);
        });
        Self::local(runtime, async move {
            let _ = is_done.await;
            Ok(())
        })
    }

    fn block(this: &Bound<'_, Self>, is_daemon: bool) -> PyResult<Py<PyAny>> {
        static MODULES: PyOnceLock<Py<PyDict>> = PyOnceLock::new();
        let py = this.py();
        let modules = MODULES.import(py, "sys", "modules")?;
        for (library, adapter) in
            [(intern!(py, "gevent"), "broky._gevent"), (intern!(py, "eventlet"), "broky._eventlet")]
        {
            if modules.get_item(library)?.is_some_and(|it| !it.is_none()) {
                let result = py.import(adapter)?.call_method1("wait", (this, is_daemon))?;
                if !result.is(py.NotImplemented()) {
                    return Ok(result.unbind());
                }
            }
        }
        let thread = Arc::new(ThreadWaker(std::thread::current(), AtomicBool::new(false)));
        let waker = Waker::from(Arc::clone(&thread));
        loop {
            if let Poll::Ready(convert) = this.get().step(&waker)? {
                return convert(py);
            }
            without_gil(py, || thread.sleep(is_daemon));
            py.check_signals().inspect_err(|_| this.get().cancel())?;
        }
    }

    fn step(&self, waker: &Waker) -> Result<Poll<Conversion>, Failure> {
        let polled = self.0.with(|work| {
            let mut work = lock(work);
            let Some(running) = work.as_mut() else { return Poll::Ready(Err(Failure::closed("operation"))) };
            let polled = running.as_mut().poll(&mut Context::from_waker(waker));
            if polled.is_ready() {
                *work = None;
            }
            polled
        })?;
        match polled {
            Poll::Ready(result) => result.map(Poll::Ready),
            // A background task may have panicked before the poll registered for that event.
            Poll::Pending => self.0.with(|_| Poll::Pending),
        }
    }
}

#[pymethods]
impl Operation {
    /// Blocks the thread, without the GIL, until the result is there. An exception of a signal handler cancels the
    /// operation.
    pub(crate) fn wait(this: &Bound<'_, Self>) -> PyResult<Py<PyAny>> {
        Self::block(this, false)
    }

    /// Like [`Operation::wait`], for a daemon thread: it sleeps until the result is there.
    fn wait_idly(this: &Bound<'_, Self>) -> PyResult<Py<PyAny>> {
        Self::block(this, true)
    }

    /// Returns the result. If there is none yet, returns `NotImplemented`, and later reports `id` to `wakeups`.
    fn poll(&self, py: Python<'_>, wakeups: &Wakeups, id: u64) -> PyResult<Py<PyAny>> {
        match self.step(&Waker::from(Arc::new(TaskWaker { woken: Arc::clone(&wakeups.0), id })))? {
            Poll::Ready(convert) => convert(py),
            Poll::Pending => Ok(py.NotImplemented()),
        }
    }

    /// Stops the operation now. A traceback may keep the object alive for long.
    fn cancel(&self) {
        // An operation of an unusable runtime does not run.
        let _ = self.0.with(|work| lock(work).take());
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = std::io::pipe()?;
        Ok(Self(Arc::new(Woken { ids: Mutex::default(), reader, writer, process: std::process::id() })))
    }

    /// The descriptor that becomes readable after a wake-up.
    #[cfg(unix)]
    fn fileno(&self) -> i32 {
        std::os::fd::AsRawFd::as_raw_fd(&self.0.reader)
    }

    /// Takes the ids of the woken tasks. Call it only when the descriptor is readable.
    fn take(&self) -> PyResult<Vec<u64>> {
        (&self.0.reader).read_exact(&mut [0])?;
        Ok(std::mem::take(&mut *lock(&self.0.ids)))
    }

    /// Waits without the GIL for woken tasks, and takes their ids. After [`Wakeups::interrupt`], it can return none.
    fn wait(&self, py: Python<'_>) -> PyResult<Vec<u64>> {
        without_gil(py, || self.take())
    }

    /// Lets one call of [`Wakeups::wait`] return without ids.
    fn interrupt(&self) -> PyResult<()> {
        Ok((&self.0.writer).write_all(&[0])?)
    }
}

impl Drop for Wakeups {
    fn drop(&mut self) {
        // The child of a fork may have closed the pipe, and have its own files under these numbers.
        if self.0.process != std::process::id() {
            std::mem::forget(Arc::clone(&self.0));
        }
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let is_first = {
            let mut ids = lock(&self.woken.ids);
            ids.push(self.id);
            ids.len() == 1
        };
        if is_first {
            // The pipe is never full, and `Woken` owns its other end. So this fails only if the program has closed our
            // descriptors.
            let _ = (&self.woken.writer).write_all(&[0]);
        }
    }
}

impl ThreadWaker {
    fn sleep(&self, is_daemon: bool) {
        if !is_daemon {
            std::thread::park_timeout(SIGNAL_INTERVAL);
        }
        while !self.1.swap(false, Ordering::Acquire) && is_daemon {
            std::thread::park();
        }
    }
}

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.1.store(true, Ordering::Release);
        self.0.unpark();
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Polls `work` a second time before it waits. So a `yield_now` in `work` is no point of cancellation.
pub(crate) async fn without_yield<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Pending => work.as_mut().poll(cx),
        ready => ready,
    })
    .await
}

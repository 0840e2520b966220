//! The background thread that does the I/O of all clients, and the guard through which Python reaches its objects.
//!
//! Two events make a runtime unusable:
//! - After a `fork`, the child has the runtime's memory but not its thread, and any lock may be held forever. So the
//!   child neither uses nor drops the objects of that runtime.
//! - After a panic in a background task, the calls that wait for that task would hang. So all of them fail.
//!
//! In both cases, the next `connect` starts a new runtime.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError, Weak};

use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Notify, watch};

use crate::client::Connection;
use crate::failure::Failure;
use crate::logs::{self, Logs};
use crate::operation::Operation;
use crate::producer::Pipeline;
use crate::sockets::{self, Sockets};

/// Only threads that hold the GIL lock this, so it is never locked during a `fork`.
static CURRENT: Mutex<Option<&'static Runtime>> = Mutex::new(None);

thread_local! {
    /// The runtime that this thread drives. `None` in Python's threads.
    static DRIVEN: Cell<Option<&'static Runtime>> = const { Cell::new(None) };
    /// The runtime that this Python thread has used last.
    static ENTERED: Cell<Option<&'static Runtime>> = const { Cell::new(None) };
}

/// A tokio runtime on a thread of its own. It lives until the process ends.
pub(crate) struct Runtime {
    pub(crate) handle: Handle,
    forks: forkguard::Guard,
    /// The text of the first panic on the runtime's thread.
    panic: OnceLock<String>,
    pub(crate) panicked: Notify,
    /// Each task that the interpreter's exit waits for holds a receiver of this channel.
    closing: watch::Sender<()>,
    pub(crate) connections: Registry<Connection>,
    pub(crate) pipelines: Registry<Pipeline>,
    pub(crate) logs: Logs,
    pub(crate) sockets: Sockets,
}

/// A value of a runtime that a Python object owns.
pub(crate) struct Guarded<T> {
    pub(crate) runtime: &'static Runtime,
    /// `None` only during the drop.
    value: Option<T>,
}

/// A list of values that does not keep them alive.
pub(crate) struct Registry<T>(Mutex<Vec<Weak<T>>>);

impl Runtime {
    /// The runtime for new clients. Starts one if there is no usable one.
    pub(crate) fn current() -> PyResult<&'static Self> {
        if let Some(runtime) = Self::running() {
            return Ok(runtime);
        }
        let runtime = Self::start()?;
        *lock(&CURRENT) = Some(runtime);
        Ok(runtime)
    }

    /// The usable runtime of this process, if it has one.
    pub(crate) fn running() -> Option<&'static Self> {
        lock(&CURRENT).filter(|runtime| runtime.check().is_ok())
    }

    /// The runtime of the parent, if this process is its child and has none of its own.
    pub(crate) fn inherited() -> Option<&'static Self> {
        lock(&CURRENT).filter(|runtime| runtime.is_inherited())
    }

    /// The runtime whose code this thread runs.
    pub(crate) fn of_thread() -> Option<&'static Self> {
        DRIVEN.get().or(ENTERED.get()).filter(|runtime| !runtime.is_inherited())
    }

    fn start() -> std::io::Result<&'static Self> {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            watch_panics();
            logs::forward();
            sockets::watch();
        });
        let tokio = Builder::new_current_thread().enable_all().build()?;
        let runtime: &Self = Box::leak(Box::new(Self {
            handle: tokio.handle().clone(),
            forks: forkguard::new(),
            panic: OnceLock::new(),
            panicked: Notify::new(),
            closing: watch::Sender::new(()),
            connections: Registry::default(),
            pipelines: Registry::default(),
            logs: Logs::default(),
            sockets: Sockets::default(),
        }));
        std::thread::Builder::new().name("broky".to_owned()).spawn(move || {
            DRIVEN.set(Some(runtime));
            tokio.block_on(std::future::pending::<()>());
        })?;
        Ok(runtime)
    }

    /// Runs code of the Rust client on a Python thread. A panic becomes a failure.
    pub(crate) fn enter<R>(&'static self, run: impl FnOnce() -> R) -> Result<R, Failure> {
        self.check()?;
        ENTERED.set(Some(self));
        let _context = self.handle.enter();
        catch_unwind(AssertUnwindSafe(run)).map_err(|panic| Failure::panic(text_of(&*panic)))
    }

    /// Starts a task that closes something. The interpreter's exit waits for it.
    pub(crate) fn spawn_closing(&self, task: impl Future<Output = ()> + Send + 'static) {
        let running = self.closing.subscribe();
        self.handle.spawn(async move {
            task.await;
            drop(running);
        });
    }

    /// Waits until all tasks of [`Runtime::spawn_closing`] have ended.
    pub(crate) async fn closed(&self) {
        self.closing.closed().await;
    }

    fn check(&self) -> Result<(), Failure> {
        if self.is_inherited() {
            return Err(Failure::forked());
        }
        self.panic.get().map_or(Ok(()), |text| Err(Failure::panic(text)))
    }

    /// Uses the hook of the C library, because uWSGI forks without Python's hooks, and `getpid` is a system call.
    fn is_inherited(&self) -> bool {
        self.forks.clone().detected_fork()
    }
}

impl<T> Guarded<T> {
    pub(crate) fn new(runtime: &'static Runtime, value: T) -> Self {
        Self { runtime, value: Some(value) }
    }

    /// Uses the value; see [`Runtime::enter`].
    pub(crate) fn with<R>(&self, run: impl FnOnce(&T) -> R) -> Result<R, Failure> {
        let Some(value) = &self.value else { unreachable!("only the drop takes the value") };
        self.runtime.enter(|| run(value))
    }
}

impl<T> Drop for Guarded<T> {
    fn drop(&mut self) {
        if self.runtime.is_inherited() {
            std::mem::forget(self.value.take());
        }
    }
}

impl<T> Registry<T> {
    /// Adds a value. Before the list would grow, removes the dropped values.
    pub(crate) fn add(&self, value: &Arc<T>) {
        let mut list = lock(&self.0);
        if list.len() == list.capacity() {
            list.retain(|value| value.strong_count() > 0);
        }
        list.push(Arc::downgrade(value));
    }

    pub(crate) fn live(&self) -> Vec<Arc<T>> {
        lock(&self.0).iter().filter_map(Weak::upgrade).collect()
    }
}

impl<T> Default for Registry<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// Locks a mutex, also after a panic. That panic has already become an exception.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Whether this is the first interpreter that has imported the module. The classes and the statics belong to that one.
#[pyfunction]
pub(crate) fn claim(interpreter: usize) -> bool {
    static OWNER: OnceLock<usize> = OnceLock::new();
    *OWNER.get_or_init(|| interpreter) == interpreter
}

/// Panics in the caller's thread or in a background task, for the tests of both cases.
#[pyfunction]
pub(crate) fn provoke_panic(in_background: bool) -> PyResult<Operation> {
    let runtime = Runtime::current()?;
    Ok(Operation::local(runtime, async move {
        assert!(in_background, "provoked in the caller");
        tokio::spawn(async { panic!("provoked in the background") });
        std::future::pending::<Result<(), Failure>>().await
    }))
}

/// Makes a panic on a runtime's thread fail that runtime. The hook affects only this library, which has its own `std`.
fn watch_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if let Some(runtime) = DRIVEN.get() {
            runtime.panic.get_or_init(|| text_of(panic.payload()).to_owned());
            runtime.panicked.notify_waiters();
        }
    }));
}

fn text_of(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no text")
}

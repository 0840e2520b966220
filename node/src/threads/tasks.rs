//! The tasks of one worker. Unlike tokio's `LocalSet`, they can move to another thread together.
//!
//! **Invariant:** only one task runs at a time, and tasks run in the order of their wake-ups. So the tasks share the
//! worker's state without waiting, and a flush runs after the tasks that were ready before it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::BoxFuture;
use slab::Slab;
use tokio::task::coop::has_budget_remaining;

use super::cell::lock;

/// After this many tasks, the thread looks for input, and runs its other workers.
const TURN_TASKS_MAX: usize = 128;

thread_local! {
    /// The queue of the worker that this thread runs now.
    static CURRENT: RefCell<Option<Arc<Mutex<Queue>>>> = const { RefCell::new(None) };
}

/// Dropping this value drops all tasks.
#[derive(Default)]
pub(super) struct Tasks {
    queue: Arc<Mutex<Queue>>,
    running: Slab<(BoxFuture<'static, ()>, Waker)>,
}

/// A handle of a task. The task continues without it.
#[derive(Clone)]
pub(crate) struct Task(Arc<Header>);

/// Aborts a task on drop.
pub(crate) struct OwnedTask(pub(crate) Task);

#[derive(Default)]
struct Queue {
    /// Each task is here at most once. A new task brings its future.
    ready: VecDeque<(Arc<Header>, Option<BoxFuture<'static, ()>>)>,
    /// Set while the worker waits for a ready task.
    worker: Option<Waker>,
    is_closed: bool,
}

struct Header {
    queue: Arc<Mutex<Queue>>,
    /// The key in [`Tasks::running`].
    key: OnceLock<usize>,
    is_queued: AtomicBool,
    is_aborted: AtomicBool,
    is_finished: AtomicBool,
}

/// Starts a task of the calling worker.
///
/// # Panics
/// Outside of a worker's task.
pub(crate) fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Task {
    let Some(queue) = CURRENT.with_borrow(Clone::clone) else { unreachable!("only workers start such tasks") };
    start(queue, Box::pin(future))
}

/// Lets a test call [`spawn`]. The tasks run on the test's runtime.
#[cfg(test)]
pub(crate) fn enter_worker() {
    let mut tasks = Tasks::default();
    CURRENT.set(Some(tasks.queue.clone()));
    tokio::spawn(async move {
        loop {
            std::future::poll_fn(|cx| tasks.poll_ready(cx)).await;
            if tasks.turn() {
                tokio::task::yield_now().await;
            }
        }
    });
}

impl Tasks {
    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> Task {
        start(self.queue.clone(), Box::pin(future))
    }

    /// Ready when a task can run.
    pub(super) fn poll_ready(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut queue = lock(&self.queue);
        queue.worker = queue.ready.is_empty().then(|| cx.waker().clone());
        if queue.worker.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Runs ready tasks. Returns whether the caller must yield before the next turn.
    pub(super) fn turn(&mut self) -> bool {
        let outer = CURRENT.replace(Some(self.queue.clone()));
        // The tasks share tokio's budget. Without it, their sockets and channels would only pretend to be empty.
        let ran = (0..TURN_TASKS_MAX).take_while(|_| has_budget_remaining() && self.run_next()).count();
        CURRENT.set(outer);
        ran == TURN_TASKS_MAX || !has_budget_remaining()
    }

    fn run_next(&mut self) -> bool {
        let Some((task, new)) = lock(&self.queue).ready.pop_front() else { return false };
        if let Some(future) = new {
            task.key.get_or_init(|| self.running.insert((future, task.clone().into())));
        }
        // Another task may have the key of a finished one.
        let Some(&key) = task.key.get().filter(|_| !task.is_finished.load(Acquire)) else { return true };
        let Some((future, waker)) = self.running.get_mut(key) else { unreachable!("the task has not finished") };
        task.is_queued.swap(false, AcqRel);
        if task.is_aborted.load(Acquire) || future.as_mut().poll(&mut Context::from_waker(waker)).is_ready() {
            task.is_finished.store(true, Release);
            drop(self.running.remove(key));
        }
        true
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        // The drop of a task can wake or start other tasks.
        let outer = CURRENT.replace(Some(self.queue.clone()));
        let queue = std::mem::replace(&mut *lock(&self.queue), Queue { is_closed: true, ..Queue::default() });
        drop(queue);
        self.running.clear();
        CURRENT.set(outer);
    }
}

impl Task {
    /// Drops the task instead of its next run.
    pub(crate) fn abort(&self) {
        self.0.is_aborted.store(true, Release);
        self.0.wake_by_ref();
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.0.is_finished.load(Acquire)
    }
}

impl Drop for OwnedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Wake for Header {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, AcqRel) {
            enqueue(self, None);
        }
    }
}

fn start(queue: Arc<Mutex<Queue>>, future: BoxFuture<'static, ()>) -> Task {
    let task = Arc::new(Header {
        queue,
        key: OnceLock::new(),
        is_queued: true.into(),
        is_aborted: false.into(),
        is_finished: false.into(),
    });
    enqueue(&task, Some(future));
    Task(task)
}

fn enqueue(task: &Arc<Header>, new: Option<BoxFuture<'static, ()>>) {
    let mut queue = lock(&task.queue);
    if !queue.is_closed {
        queue.ready.push_back((task.clone(), new));
    }
    let worker = queue.worker.take();
    drop(queue);
    worker.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use super::*;

    #[test]
    fn tasks_run_in_the_order_of_their_wake_ups() {
        let mut tasks = Tasks::default();
        let (ran, order) = std::sync::mpsc::channel();
        let handles = [0, 1, 2].map(|number| {
            let ran = ran.clone();
            tasks.spawn(poll_fn(move |_| {
                ran.send(number).unwrap();
                Poll::Pending
            }))
        });
        tasks.turn();
        [2, 0, 2].into_iter().for_each(|number: usize| handles[number].0.wake_by_ref());
        std::thread::spawn(move || tasks.turn()).join().unwrap();
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [0, 1, 2, 2, 0]);
    }

    #[test]
    fn late_abort_spares_the_next_task_with_the_same_key() {
        let mut tasks = Tasks::default();
        let [first, second] = [tasks.spawn(async {}), tasks.spawn(pending())];
        tasks.turn();
        first.abort();
        tasks.turn();
        assert_eq!(tasks.running.len(), 1);
        second.abort();
        tasks.turn();
        assert!(second.is_finished() && tasks.running.is_empty());
    }

    #[test]
    fn busy_task_ends_the_turn_and_is_dropped_with_its_worker() {
        let mut tasks = Tasks::default();
        tasks.spawn(poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        assert!(tasks.turn());
        let queue = Arc::downgrade(&tasks.queue);
        drop(tasks);
        assert_eq!(queue.strong_count(), 0);
    }
}

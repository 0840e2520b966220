//! The tasks of one worker. Unlike tokio's `LocalSet`, they can move to another thread together.
//!
//! A task that is woken is *urgent*. A task that calls [`defer`] continues when no urgent one is ready. Under a full load, both
//! kinds get half of the time, so neither starves.
//!
//! **Invariant:** only one task runs at a time, and urgent tasks run in the order of their wake-ups. So the tasks share the
//! worker's state without waiting, and a flush runs after the tasks that were ready before it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use slab::Slab;
use tokio::task::coop::has_budget_remaining;

use super::busy;
use super::cell::lock;
use super::turns::{TURN_TIME, Turns};

/// After one long urgent turn, deferred tasks go first for at most this long.
const OWED_MAX: Duration = Duration::from_millis(2);

thread_local! {
    /// The queue of the worker that this thread runs now.
    static CURRENT: RefCell<Option<Arc<Mutex<Queue>>>> = const { RefCell::new(None) };
    static TURN_END: Cell<Option<Instant>> = const { Cell::new(None) };
    static POLLED: Cell<Option<Polled>> = const { Cell::new(None) };
}

/// The task that a thread runs now.
#[derive(Clone, Copy)]
struct Polled {
    /// The address behind its waker.
    waker: usize,
    is_urgent: bool,
    is_deferred: bool,
}

/// A finished turn.
pub(super) struct Turn {
    pub(super) ended: Instant,
    pub(super) length: Duration,
    /// The work of the thread since it has looked for input, with this turn.
    pub(super) busy_time: Duration,
    /// Whether the thread must do its other work before this worker's next turn.
    pub(super) must_yield: bool,
    /// Whether only the time has kept further urgent tasks from running.
    pub(super) is_interrupted: bool,
}

/// Dropping this value drops all tasks.
#[derive(Default)]
pub(super) struct Tasks {
    queue: Arc<Mutex<Queue>>,
    running: Slab<(BoxFuture<'static, ()>, Waker)>,
    /// Each task is here at most once.
    deferred: VecDeque<Arc<Header>>,
    /// By how much urgent tasks have run longer than the deferred ones that wait.
    owed: Duration,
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
    /// Since when `ready` has waited for a turn.
    ready_since: Option<Instant>,
    turns: Turns,
    is_closed: bool,
}

struct Header {
    queue: Arc<Mutex<Queue>>,
    /// The key in [`Tasks::running`].
    key: OnceLock<usize>,
    is_queued: AtomicBool,
    is_deferred: AtomicBool,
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

/// Polls the caller again after the urgent work, or sooner if it is woken. A caller with a waker of its own is only woken.
pub(crate) fn defer(cx: &Context<'_>) {
    match POLLED.get().filter(|polled| polled.waker == cx.waker().data().addr()) {
        Some(polled) => POLLED.set(Some(Polled { is_deferred: true, ..polled })),
        None => cx.waker().wake_by_ref(),
    }
}

/// Whether the caller runs because it was woken. False for a caller with a waker of its own, which [`defer`] cannot delay.
pub(super) fn runs_urgently(cx: &Context<'_>) -> bool {
    POLLED.get().is_some_and(|polled| polled.is_urgent && polled.waker == cx.waker().data().addr())
}

/// When the turn of the calling task should end. `None` outside of a task.
pub(super) fn turn_end() -> Option<Instant> {
    POLLED.get().and(TURN_END.get())
}

/// The turns of the calling worker.
pub(crate) fn turns() -> Turns {
    CURRENT.with_borrow(|queue| queue.as_ref().map(|queue| lock(queue).turns).unwrap_or_default())
}

/// Lets a test call [`spawn`]. The tasks run on the test's runtime.
#[cfg(test)]
pub(crate) fn enter_worker() {
    let mut tasks = Tasks::default();
    CURRENT.set(Some(tasks.queue.clone()));
    tokio::spawn(async move {
        loop {
            std::future::poll_fn(|cx| tasks.poll_ready(cx)).await;
            if tasks.turn(Instant::now).must_yield {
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
        queue.worker = (queue.ready.is_empty() && self.deferred.is_empty()).then(|| cx.waker().clone());
        if queue.worker.is_some() { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Runs either urgent tasks or deferred ones, until none is left or [`TURN_TIME`] has passed on `clock`.
    pub(super) fn turn(&mut self, clock: impl Fn() -> Instant) -> Turn {
        let outer = CURRENT.replace(Some(self.queue.clone()));
        let begun = clock();
        let end = begun + TURN_TIME;
        TURN_END.set(Some(end));
        let is_urgent = self.deferred.is_empty() || self.owed < TURN_TIME && !lock(&self.queue).ready.is_empty();
        let mut now = begun;
        // The tasks share tokio's budget. Without it, their sockets and channels would only pretend to be empty.
        while now < end && has_budget_remaining() && if is_urgent { self.run_urgent() } else { self.run_deferred() } {
            now = clock();
        }
        CURRENT.set(outer);
        let length = now - begun;
        self.owed = match (self.deferred.is_empty(), is_urgent) {
            (true, _) => Duration::ZERO,
            (false, true) => OWED_MAX.min(self.owed + length),
            (false, false) => self.owed.saturating_sub(length),
        };
        let mut queue = lock(&self.queue);
        let busy_time = busy::add(length);
        queue.turns.lengths.add(now, busy_time);
        if is_urgent && let Some(since) = queue.ready_since {
            queue.turns.waits.add(now, begun.saturating_duration_since(since));
            queue.ready_since = (!queue.ready.is_empty()).then_some(now);
        }
        Turn {
            ended: now,
            length,
            busy_time,
            must_yield: now >= end || !self.deferred.is_empty() || !has_budget_remaining(),
            is_interrupted: is_urgent && now >= end && !queue.ready.is_empty() && has_budget_remaining(),
        }
    }

    fn run_urgent(&mut self) -> bool {
        let Some((task, new)) = lock(&self.queue).ready.pop_front() else { return false };
        if let Some(future) = new {
            task.key.get_or_init(|| self.running.insert((future, task.clone().into())));
        }
        task.is_queued.swap(false, AcqRel);
        self.run(task, true);
        true
    }

    fn run_deferred(&mut self) -> bool {
        let Some(task) = self.deferred.pop_front() else { return false };
        task.is_deferred.store(false, Release);
        self.run(task, false);
        true
    }

    fn run(&mut self, task: Arc<Header>, is_urgent: bool) {
        // Another task may have the key of a finished one.
        let Some(&key) = task.key.get().filter(|_| !task.is_finished.load(Acquire)) else { return };
        let Some((future, waker)) = self.running.get_mut(key) else { unreachable!("the task has not finished") };
        POLLED.set(Some(Polled { waker: waker.data().addr(), is_urgent, is_deferred: false }));
        let is_over = task.is_aborted.load(Acquire) || future.as_mut().poll(&mut Context::from_waker(waker)).is_ready();
        let is_deferred = POLLED.take().is_some_and(|polled| polled.is_deferred);
        if is_over {
            task.is_finished.store(true, Release);
            drop(self.running.remove(key));
        } else if is_deferred && !task.is_deferred.swap(true, AcqRel) {
            self.deferred.push_back(task);
        }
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
        is_deferred: false.into(),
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
        queue.ready_since.get_or_insert_with(Instant::now);
    }
    let worker = queue.worker.take();
    drop(queue);
    worker.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};

    use super::*;

    /// Runs a turn on a clock that stands still.
    fn run_all(tasks: &mut Tasks) {
        let now = Instant::now();
        tasks.turn(|| now);
    }

    /// Runs turns in which each task takes `step`.
    fn run_turns(tasks: &mut Tasks, count: usize, step: Duration) {
        let now = Cell::new(Instant::now());
        for _ in 0..count {
            tasks.turn(|| now.replace(now.get() + step));
        }
    }

    /// Starts a task that notes `name` and calls `then` at each run.
    fn endless(tasks: &Tasks, runs: &Arc<Mutex<String>>, name: char, then: fn(&Context<'_>)) -> Task {
        let runs = runs.clone();
        tasks.spawn(poll_fn(move |cx| {
            lock(&runs).push(name);
            then(cx);
            Poll::Pending
        }))
    }

    #[test]
    fn urgent_task_overtakes_any_number_of_deferred_ones() {
        let mut tasks = Tasks::default();
        let runs = Arc::default();
        let urgent = endless(&tasks, &runs, 'u', |_| ());
        (0..1_000).for_each(|_| drop(endless(&tasks, &runs, 'd', defer)));
        run_all(&mut tasks);
        lock(&runs).clear();
        run_turns(&mut tasks, 1, TURN_TIME / 2);
        urgent.0.wake_by_ref();
        run_turns(&mut tasks, 2, TURN_TIME / 2);
        assert_eq!(*lock(&runs), "ddudd");
    }

    #[test]
    fn deferred_task_gets_half_of_the_time_in_a_flood() {
        let mut tasks = Tasks::default();
        let runs = Arc::default();
        endless(&tasks, &runs, 'd', defer);
        (0..100).for_each(|_| drop(endless(&tasks, &runs, 'u', |cx| cx.waker().wake_by_ref())));
        run_turns(&mut tasks, 6, TURN_TIME / 2);
        assert_eq!(*lock(&runs), "dudduudduudd");
    }

    #[test]
    fn turns_without_a_look_for_input_are_reported_as_one() {
        let mut tasks = Tasks::default();
        endless(&tasks, &Arc::default(), 'u', |cx| cx.waker().wake_by_ref());
        run_turns(&mut tasks, 3, TURN_TIME);
        busy::end();
        run_turns(&mut tasks, 2, TURN_TIME);
        assert_eq!(lock(&tasks.queue).turns.lengths.all().longest(), 3 * TURN_TIME);
    }

    #[test]
    fn wake_up_of_a_crowd_does_not_delay_an_urgent_task() {
        let mut tasks = Tasks::default();
        let runs = Arc::<Mutex<String>>::default();
        for _ in 0..3 {
            let runs = runs.clone();
            tasks.spawn(crate::threads::deferred_while(|| true, Box::pin(async move { lock(&runs).push('d') })));
        }
        endless(&tasks, &runs, 'u', |_| ());
        run_all(&mut tasks);
        run_all(&mut tasks);
        assert_eq!(*lock(&runs), "uddd");
    }

    #[test]
    fn deferred_task_that_is_woken_keeps_one_place() {
        let mut tasks = Tasks::default();
        let task = endless(&tasks, &Arc::default(), 'd', defer);
        for _ in 0..3 {
            task.0.wake_by_ref();
            run_all(&mut tasks);
        }
        assert_eq!(tasks.deferred.len(), 1);
    }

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
        run_all(&mut tasks);
        [2, 0, 2].into_iter().for_each(|number: usize| handles[number].0.wake_by_ref());
        std::thread::spawn(move || run_all(&mut tasks)).join().unwrap();
        assert_eq!(order.try_iter().collect::<Vec<_>>(), [0, 1, 2, 2, 0]);
    }

    #[test]
    fn late_abort_spares_the_next_task_with_the_same_key() {
        let mut tasks = Tasks::default();
        let [first, second] = [tasks.spawn(async {}), tasks.spawn(pending())];
        run_all(&mut tasks);
        first.abort();
        run_all(&mut tasks);
        assert_eq!(tasks.running.len(), 1);
        second.abort();
        run_all(&mut tasks);
        assert!(second.is_finished() && tasks.running.is_empty());
    }

    #[test]
    fn busy_task_ends_the_turn_and_is_dropped_with_its_worker() {
        let mut tasks = Tasks::default();
        tasks.spawn(poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        assert!(tasks.turn(Instant::now).must_yield);
        let queue = Arc::downgrade(&tasks.queue);
        drop(tasks);
        assert_eq!(queue.strong_count(), 0);
    }
}

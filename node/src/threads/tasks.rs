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
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use slab::Slab;
use tokio::task::coop::has_budget_remaining;

use super::cell::lock;
use super::turns::{TURN_TIME, Turns};

/// After one long urgent turn, deferred tasks go first for at most this long.
const OWED_MAX: Duration = Duration::from_millis(2);

thread_local! {
    /// The queue of the worker that this thread runs now.
    static CURRENT: RefCell<Option<Arc<Mutex<Queue>>>> = const { RefCell::new(None) };
    /// Counts the runs of tasks.
    static RUNS: Cell<u64> = const { Cell::new(0) };
    static POLLED: Cell<Option<Polled>> = const { Cell::new(None) };
}

/// The task that a thread runs now.
#[derive(Clone, Copy)]
struct Polled {
    /// The address behind its waker.
    waker: usize,
    is_urgent: bool,
    is_deferred: bool,
    begun: Instant,
    turn_end: Instant,
}

/// Tells a future that its task polls it again in the same run. All wakers that it has stored before then cause another run.
#[derive(Default)]
pub(crate) struct SameRun(Option<(Option<usize>, u64)>);

/// A running turn of a thread.
pub(super) struct Turn {
    /// The latest reading of the clock.
    now: Instant,
    end: Instant,
    /// Whether the thread had worked for long without a look for input. Workers that post to each other can keep it busy with short turns.
    is_input_due: bool,
}

/// When a worker runs again.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Next {
    /// When a task is woken.
    Rests,
    /// As soon as possible, because it has further urgent tasks.
    Continues,
    /// After the thread has looked for input.
    AwaitsInput,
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
    /// Whether the latest run was that of the urgent tasks.
    was_urgent: bool,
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
    /// The turns of the thread that this worker reports.
    turns: Option<Arc<Mutex<Turns>>>,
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
    POLLED.get().map(|polled| polled.turn_end)
}

/// Whether the caller is a task, and its worker has no other urgent one.
pub(crate) fn is_last_ready() -> bool {
    CURRENT.with_borrow(|queue| queue.as_ref().is_some_and(|queue| lock(queue).ready.is_empty()))
}

/// When the calling task began to run. Reads the clock only outside of a task.
pub(crate) fn task_time() -> Instant {
    POLLED.get().map_or_else(Instant::now, |polled| polled.begun)
}

/// The turns of one thread, or none. Each thread has one worker that reports it.
pub(crate) fn turns() -> Turns {
    let turns = CURRENT.with_borrow(|queue| lock(queue.as_ref()?).turns.clone());
    turns.map(|turns| *lock(&turns)).unwrap_or_default()
}

/// Lets a test call [`spawn`]. The tasks run on the test's runtime.
#[cfg(test)]
pub(crate) fn enter_worker() {
    let mut tasks = Tasks::default();
    CURRENT.set(Some(tasks.queue.clone()));
    tokio::spawn(std::future::poll_fn(move |cx| {
        let mut turn = Turn::new(Instant::now(), false);
        tasks.run_in(&mut turn, Instant::now);
        if tasks.next(&turn, || cx.waker().clone()) != Next::Rests {
            super::busy::wake_at_next_look(cx.waker());
        }
        std::task::Poll::<()>::Pending
    }));
}

impl SameRun {
    /// Whether the previous call was in this run of the task.
    #[inline]
    pub(crate) fn check(&mut self, cx: &Context<'_>) -> bool {
        let is_task = POLLED.get().is_some_and(|polled| polled.waker == cx.waker().data().addr());
        let run = is_task.then(|| (super::THREAD.get(), RUNS.get()));
        std::mem::replace(&mut self.0, run) == run && is_task
    }
}

impl Turn {
    pub(super) fn new(now: Instant, is_input_due: bool) -> Self {
        Self { now, end: now + TURN_TIME, is_input_due }
    }

    pub(super) fn is_over(&self) -> bool {
        // The tasks share tokio's budget. Without it, their sockets and channels would only pretend to be empty.
        self.now >= self.end || !has_budget_remaining()
    }
}

impl Tasks {
    /// The tasks of a worker for which [`turns`] returns these turns.
    pub(super) fn reporting(turns: Option<Arc<Mutex<Turns>>>) -> Self {
        let tasks = Self::default();
        lock(&tasks.queue).turns = turns;
        tasks
    }

    pub(super) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) -> Task {
        start(self.queue.clone(), Box::pin(future))
    }

    /// Runs either urgent tasks or deferred ones, until none is left or the turn is over on `clock`. Returns since when the urgent ones
    /// had waited.
    pub(super) fn run_in(&mut self, turn: &mut Turn, clock: impl Fn() -> Instant) -> Option<Instant> {
        let outer = CURRENT.replace(Some(self.queue.clone()));
        let begun = turn.now;
        let is_urgent = self.deferred.is_empty() || self.owed < TURN_TIME && !lock(&self.queue).ready.is_empty();
        while !turn.is_over()
            && let Some(task) = if is_urgent { self.next_urgent() } else { self.next_deferred() }
        {
            self.run(task, is_urgent, turn);
            turn.now = clock();
        }
        CURRENT.set(outer);
        self.was_urgent = is_urgent;
        self.owed = match (self.deferred.is_empty(), is_urgent) {
            (true, _) => Duration::ZERO,
            (false, true) => OWED_MAX.min(self.owed + (turn.now - begun)),
            (false, false) => self.owed.saturating_sub(turn.now - begun),
        };
        if !is_urgent {
            return None;
        }
        let Queue { ready, ready_since, .. } = &mut *lock(&self.queue);
        std::mem::replace(ready_since, (!ready.is_empty()).then_some(turn.now))
    }

    /// Call this after each run. With [`Next::Rests`], the next ready task wakes the result of `waker`.
    pub(super) fn next(&self, turn: &Turn, waker: impl FnOnce() -> Waker) -> Next {
        let mut queue = lock(&self.queue);
        let is_ready = !queue.ready.is_empty();
        if self.was_urgent && is_ready && turn.now >= turn.end && has_budget_remaining() {
            Next::Continues
        } else if turn.is_over() || turn.is_input_due || !self.deferred.is_empty() {
            Next::AwaitsInput
        } else if is_ready {
            Next::Continues
        } else {
            queue.worker = Some(waker());
            Next::Rests
        }
    }

    fn next_urgent(&mut self) -> Option<Arc<Header>> {
        let (task, new) = lock(&self.queue).ready.pop_front()?;
        if let Some(future) = new {
            task.key.get_or_init(|| self.running.insert((future, task.clone().into())));
        }
        task.is_queued.swap(false, AcqRel);
        Some(task)
    }

    fn next_deferred(&mut self) -> Option<Arc<Header>> {
        self.deferred.pop_front().inspect(|task| task.is_deferred.store(false, Release))
    }

    // scripts/bench/counts counts the calls.
    #[inline(never)]
    fn run(&mut self, task: Arc<Header>, is_urgent: bool, &Turn { now: begun, end: turn_end, .. }: &Turn) {
        // Another task may have the key of a finished one.
        let Some(&key) = task.key.get().filter(|_| !task.is_finished.load(Acquire)) else { return };
        let Some((future, waker)) = self.running.get_mut(key) else { unreachable!("the task has not finished") };
        RUNS.set(RUNS.get().wrapping_add(1));
        POLLED.set(Some(Polled { waker: waker.data().addr(), is_urgent, is_deferred: false, begun, turn_end }));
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
        queue.ready_since.get_or_insert_with(task_time);
    }
    let worker = queue.worker.take();
    drop(queue);
    worker.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use std::future::{pending, poll_fn};

    use super::*;

    /// Runs a turn on a clock that stands still.
    fn run_all(tasks: &mut Tasks) {
        let now = Instant::now();
        tasks.run_in(&mut Turn::new(now, false), || now);
    }

    /// Runs turns in which each task takes `step`.
    fn run_turns(tasks: &mut Tasks, count: usize, step: Duration) {
        for _ in 0..count {
            let now = Cell::new(Instant::now());
            tasks.run_in(&mut Turn::new(now.replace(now.get() + step), false), || now.replace(now.get() + step));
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
    fn second_poll_of_a_run_is_recognised_only_with_the_waker_of_the_task() {
        let mut tasks = Tasks::default();
        let checks = Arc::new(Mutex::new(Vec::new()));
        let (noted, mut run) = (checks.clone(), SameRun::default());
        tasks.spawn(std::future::poll_fn(move |cx| {
            let other = Context::from_waker(Waker::noop());
            lock(&noted).push([run.check(cx), run.check(cx), run.check(&other), run.check(&other), run.check(cx)]);
            if lock(&noted).len() == 2 {
                return Poll::Ready(());
            }
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        run_all(&mut tasks);
        assert_eq!(*lock(&checks), [[false, true, false, false, false]; 2]);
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
        let mut turn = Turn::new(Instant::now(), false);
        tasks.run_in(&mut turn, Instant::now);
        assert_eq!(tasks.next(&turn, || unreachable!()), Next::Continues);
        let queue = Arc::downgrade(&tasks.queue);
        drop(tasks);
        assert_eq!(queue.strong_count(), 0);
    }
}

//! The threads that run the workers.
//!
//! A worker is a set of tasks ([`tasks`]) that can move between threads. Under a light load, all workers share one thread,
//! so a message crosses none, and the other threads sleep. Under a heavy load, they spread over more threads.
//! [`balance`] decides, and each worker follows before it runs again. [`cycle`] lists the steps of a thread.
//!
//! **Invariant:** a move changes only when work runs. Connections, shards and the order of posts stay with their worker.

mod balance;
mod busy;
mod cell;
mod cycle;
pub(crate) mod mailbox;
mod socket;
mod spin;
mod tasks;
mod turns;
mod writes;

use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, mpsc};
use std::task::Wake as _;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use self::balance::{Balance, Load, PERIOD};
pub(crate) use self::cell::{Cell, Flag, lock};
use self::cycle::{Carried, Line};
pub(crate) use self::socket::Movable;
use self::spin::Spin;
use self::tasks::Tasks;
#[cfg(test)]
pub(crate) use self::tasks::enter_worker;
pub(crate) use self::tasks::{OwnedTask, SameRun, Task, defer, is_last_ready, spawn, task_time, turns};
pub(crate) use self::turns::{Bulk, TURN_TIME, Turns, deferred_while, give_way};
pub(crate) use self::writes::{Urgency, flush_soon};
use crate::platform::{CORES, cores_without_quota};

/// A thread adds its work to that of the node at most this often.
const REPORT_INTERVAL: Duration = Duration::from_millis(2);
/// A thread looks for input at least after this many turns.
const TURNS_PER_POLL_MAX: u32 = 16;

thread_local! {
    /// The number of this thread. `None` on threads without workers.
    static THREAD: std::cell::Cell<Option<usize>> = const { std::cell::Cell::new(None) };
    /// The number of threads that the workers used at the start of this turn.
    static IN_USE: std::cell::Cell<usize> = const { std::cell::Cell::new(1) };
    /// The reads and writes of sockets since the latest report to the pool, and their bytes.
    static TRANSFERS: std::cell::Cell<(usize, usize)> = const { std::cell::Cell::new((0, 0)) };
}

/// Running workers with results of the type `T`.
pub(crate) struct Running<T> {
    threads: Vec<JoinHandle<()>>,
    results: Vec<mpsc::Receiver<T>>,
}

/// The threads end with this value, which their workers share. Until then, any of them may have sockets and timers.
struct Pool {
    threads: Vec<Thread>,
    /// The number of threads that may poll for input.
    pollers_max: usize,
    always_moves: bool,
    in_use: AtomicUsize,
    period: Mutex<Period>,
}

struct Thread {
    line: Arc<Mutex<Line>>,
    turns: Arc<Mutex<Turns>>,
    spin: Arc<Spin>,
    _runs: oneshot::Sender<()>,
}

struct Period {
    begun: Instant,
    /// The CPU time of the process at that moment.
    cpu: Duration,
    /// By thread.
    work: Vec<Work>,
    balance: Balance,
}

#[derive(Clone, Copy, Default)]
struct Work {
    time: Duration,
    transfers: usize,
    bytes: usize,
}

/// Whether the workers move and poll more than usual.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pace {
    pub(crate) always_moves: bool,
    pub(crate) busy_polls: bool,
}

/// Starts `count` threads, and a worker for each future.
pub(crate) fn run<T: Send + 'static>(
    count: usize,
    Pace { always_moves, busy_polls }: Pace,
    workers: impl Iterator<Item = impl Future<Output = T> + Send + 'static>,
) -> io::Result<Running<T>> {
    let (threads, handles) = (0..count).map(|number| Thread::start(number, busy_polls)).collect::<io::Result<_>>()?;
    let period = Period {
        begun: Instant::now(),
        cpu: cpu_time(),
        work: vec![Work::default(); count],
        balance: Balance::new(count),
    };
    // Polling would use up a CPU quota, or take the last core from the control thread and the clients.
    let pollers_max = if cores_without_quota().is_some_and(|cores| cores > *CORES) { 0 } else { *CORES - 1 };
    let pool = Arc::new(Pool { threads, pollers_max, always_moves, in_use: 1.into(), period: period.into() });
    let results = workers.enumerate().map(|(number, worker)| {
        let (done, result) = mpsc::channel();
        let tasks = Tasks::reporting(pool.threads.get(number).map(|thread| thread.turns.clone()));
        let main = tasks.spawn(async move {
            let result = worker.await;
            drop(done.send(result));
        });
        Arc::new(Carried { number, pool: pool.clone(), tasks: Some((tasks, main)).into() }).wake();
        result
    });
    Ok(Running { threads: handles, results: results.collect() })
}

/// Whether all workers run on the caller's thread.
pub(crate) fn is_only_thread() -> bool {
    IN_USE.get() == 1
}

impl<T> Running<T> {
    /// Blocks until all workers have ended, and their remaining tasks are dropped.
    pub(crate) fn join(self) -> impl Iterator<Item = T> {
        self.threads.into_iter().for_each(|thread| drop(thread.join()));
        self.results.into_iter().filter_map(|result| result.recv().ok())
    }
}

impl Pool {
    /// The thread of a worker, and the number of threads in use.
    fn place(&self, worker: usize) -> (usize, usize) {
        let in_use = self.in_use.load(Relaxed);
        // The last threads come first, because they have no shard when all are in use.
        (self.threads.len() - in_use + worker % in_use, in_use)
    }

    fn thread(&self, number: usize) -> &Thread {
        self.threads.get(number).unwrap_or_else(|| unreachable!("there is no thread {number}"))
    }

    /// Only work leads to a decision, so an idle node needs no timer.
    fn report(&self, now: Instant, thread: usize, more: Work) {
        let Period { begun, cpu, work, balance } = &mut *lock(&self.period);
        work.get_mut(thread).into_iter().for_each(|work| *work = work.plus(more));
        let length = now.saturating_duration_since(*begun);
        if length < PERIOD {
            return;
        }
        *begun = now;
        let cpu_before = std::mem::replace(cpu, cpu_time());
        let busiest = work.iter().map(|work| work.time).max().unwrap_or_default();
        let all = work.iter_mut().map(std::mem::take).fold(Work::default(), Work::plus);
        // The time of a turn includes the wait for a core. More threads would only wait too.
        let cores = all.time.min(cpu.saturating_sub(cpu_before)).div_duration_f64(length);
        let load = Load {
            cores,
            cores_of_busiest: cores * busiest.div_duration_f64(all.time),
            transfer_bytes: all.bytes / all.transfers.max(1),
        };
        let threads = match self.always_moves {
            true => self.in_use.load(Relaxed) % self.threads.len() + 1,
            false => balance.handle_period(length, load),
        };
        if self.in_use.swap(threads, Relaxed) != threads {
            tracing::debug!(threads, ?load, "the workers move");
        }
    }
}

impl Work {
    fn plus(self, more: Self) -> Self {
        Self { time: self.time + more.time, transfers: self.transfers + more.transfers, bytes: self.bytes + more.bytes }
    }
}

impl Thread {
    fn start(number: usize, busy_polls: bool) -> io::Result<(Self, JoinHandle<()>)> {
        let spin = Arc::new(Spin::new(busy_polls));
        let [idle, woken, awake] = [(); 3].map(|()| spin.clone());
        let runtime = Builder::new_current_thread()
            .enable_all()
            .event_interval(TURNS_PER_POLL_MAX)
            .on_thread_park(move || idle.handle_idle())
            .on_thread_unpark(move || {
                busy::end();
                woken.handle_wake_up();
            })
            .build()?;
        let (line, turns) = (Arc::<Mutex<Line>>::default(), Arc::<Mutex<Turns>>::default());
        runtime.spawn(cycle::keep_running(number, line.clone(), turns.clone()));
        runtime.spawn(crate::memory::process::keep_releasing());
        runtime.spawn(async move { awake.keep_awake().await });
        let (runs, ended) = oneshot::channel();
        let thread = Self { line, turns, spin, _runs: runs };
        let handle = std::thread::Builder::new().name(format!("broky-worker-{number}")).spawn(move || {
            THREAD.set(Some(number));
            let _ = runtime.block_on(ended);
            // Do not wait for the runtime's blocking tasks, such as DNS lookups.
            runtime.shutdown_background();
        })?;
        Ok((thread, handle))
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

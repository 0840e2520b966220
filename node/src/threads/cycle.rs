//! The cycle of a thread. In each *turn*, it runs its ready workers for up to [`TURN_TIME`], and then writes their frames.
//!
//! So a message that passes several workers of one thread needs one turn. The runtime looks for input when no worker is ready, or after
//! [`TURNS_PER_POLL_MAX`](super::TURNS_PER_POLL_MAX) turns.
//!
//! **Invariant:** a worker is in one place: it runs, it is in a [`Line`], or one waker has it.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use super::tasks::{Next, Task, Tasks, Turn};
use super::{IN_USE, Pool, REPORT_INTERVAL, TRANSFERS, TURN_TIME, Turns, Work, busy, lock, writes};

/// A worker on its way through the threads. Its wake-up puts it into the line of its thread.
pub(super) struct Carried {
    pub(super) number: usize,
    pub(super) pool: Arc<Pool>,
    /// The tasks, and the one with which the worker ends. `None` after that end.
    pub(super) tasks: Mutex<Option<(Tasks, Task)>>,
}

/// The workers that are ready to run on one thread.
#[derive(Default)]
pub(super) struct Line {
    workers: VecDeque<Arc<Carried>>,
    /// Set while the thread waits for a worker.
    thread: Option<Waker>,
}

struct Cycle {
    thread: usize,
    line: Arc<Mutex<Line>>,
    turns: Arc<Mutex<Turns>>,
    /// The work since the latest report to the pool.
    work: Work,
    report_due: Instant,
}

impl Wake for Carried {
    fn wake(self: Arc<Self>) {
        let mut line = lock(&self.pool.thread(self.pool.place(self.number).0).line);
        line.workers.push_back(self.clone());
        let thread = line.thread.take();
        drop(line);
        thread.into_iter().for_each(Waker::wake);
    }
}

/// The task that runs the workers of one thread. Never returns.
pub(super) async fn keep_running(thread: usize, line: Arc<Mutex<Line>>, turns: Arc<Mutex<Turns>>) {
    let mut cycle = Cycle { thread, line, turns, work: Work::default(), report_due: Instant::now() + REPORT_INTERVAL };
    poll_fn(|cx| cycle.poll(cx)).await
}

impl Cycle {
    /// Runs one turn, so that each gets a new budget from tokio.
    fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if let Some(first) = self.next_worker() {
            self.turn(first);
        }
        let mut line = lock(&self.line);
        if line.workers.is_empty() {
            line.thread = Some(cx.waker().clone());
        } else {
            // Continue without new input. It would get between the tasks that pass a message on, so producers would outrun consumers.
            busy::end_at_next_look();
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn next_worker(&self) -> Option<Arc<Carried>> {
        lock(&self.line).workers.pop_front()
    }

    fn turn(&mut self, first: Arc<Carried>) {
        let pool = first.pool.clone();
        let begun = Instant::now();
        let mut turn = Turn::new(begun, busy::time() >= TURN_TIME);
        writes::hold();
        let ready_since = self.run(first, &mut turn, VecDeque::push_back);
        while !turn.is_over()
            && let Some(worker) = self.next_worker()
        {
            // The rest of a turn may be far less than this worker's share.
            self.run(worker, &mut turn, VecDeque::push_front);
        }
        writes::flush_held();
        let now = Instant::now();
        let length = now - begun;
        let mut turns = lock(&self.turns);
        turns.lengths.add(now, busy::add(length));
        if let Some(since) = ready_since {
            turns.waits.add(now, begun.saturating_duration_since(since));
        }
        drop(turns);
        self.count(&pool, now, length);
    }

    /// Runs a worker. `requeue` adds it to the line when it has further urgent tasks. Returns since when its urgent tasks had waited.
    fn run(
        &self,
        worker: Arc<Carried>,
        turn: &mut Turn,
        requeue: fn(&mut VecDeque<Arc<Carried>>, Arc<Carried>),
    ) -> Option<Instant> {
        let (thread, threads_in_use) = worker.pool.place(worker.number);
        if thread != self.thread {
            worker.wake();
            return None;
        }
        IN_USE.set(threads_in_use);
        let mut state = lock(&worker.tasks);
        let (tasks, main) = state.as_mut()?;
        let ready_since = tasks.run_in(turn, Instant::now);
        if main.is_finished() {
            *state = None;
            return ready_since;
        }
        match tasks.next(turn, || worker.clone().into()) {
            Next::Rests => {}
            Next::Continues => requeue(&mut lock(&self.line).workers, worker.clone()),
            Next::AwaitsInput => {
                busy::end_at_next_look();
                busy::wake_at_next_look(&worker.clone().into());
            }
        }
        ready_since
    }

    fn count(&mut self, pool: &Pool, now: Instant, length: Duration) {
        self.work.time += length;
        if now >= self.report_due {
            self.report_due = now + REPORT_INTERVAL;
            let (transfers, bytes) = TRANSFERS.take();
            pool.report(now, self.thread, Work { transfers, bytes, ..std::mem::take(&mut self.work) });
        }
        if IN_USE.get() <= pool.pollers_max {
            pool.thread(self.thread).spin.note_work();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;

    use super::super::turns::pause;
    use super::super::{Pace, TURNS_PER_POLL_MAX, run, turns};
    use super::*;

    async fn work_for_a_turn() {
        std::thread::sleep(TURN_TIME);
        pause(|cx| cx.waker().wake_by_ref()).await;
    }

    #[test]
    fn turns_without_a_look_for_input_are_reported_as_one() {
        let worker = async {
            for _ in 0..4 * TURNS_PER_POLL_MAX {
                work_for_a_turn().await;
            }
            turns().lengths.all()
        };
        let lengths = run(1, Pace::default(), [worker].into_iter()).unwrap().join().next().unwrap();
        // Each turn reports the time since the latest look, so only the first ones after a look can be short.
        let long: u64 =
            lengths.buckets().filter(|(limit, _)| limit.is_none_or(|it| it > 5 * TURN_TIME)).map(|it| it.1).sum();
        assert!(long >= 2 * u64::from(TURNS_PER_POLL_MAX), "{lengths:?}");
    }

    #[test]
    fn busy_workers_leave_turns_and_timers_to_another_one() {
        let is_done = Arc::new(AtomicBool::new(false));
        let deadline = Instant::now() + Duration::from_secs(60);
        let worker = |number| {
            let is_done = is_done.clone();
            async move {
                if number == 15 {
                    for _ in 0..10 {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    is_done.store(true, Relaxed);
                }
                while !is_done.load(Relaxed) && Instant::now() < deadline {
                    work_for_a_turn().await;
                }
                is_done.load(Relaxed)
            }
        };
        assert!(run(1, Pace::default(), (0..16).map(worker)).unwrap().join().eq([true; 16]));
    }
}

//! Controls a run: starts the worker threads, reads their counters twice to compute the result, and ends the run.
//!
//! After connecting and a warm-up, the main thread reads the counters at the start and at the end of the measured time.
//! No connection starts or stops in between. Then the publishers stop, and the main thread waits until every sent
//! message has arrived. Only then does it count losses, over the whole run.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use broky_shell::stdio::print;
use hdrhistogram::Histogram;

use super::args::Mode;
use super::check::Losses;
use super::plan::{Length, Plan};
use super::run::{Phase, Sample, Shared, new_latencies};
use super::units::{narrow, wide};
use super::window::Window;
use super::worker::Report;

/// How often the main thread checks the counters of the worker threads.
const LOOK: Duration = Duration::from_millis(5);
/// Time limit for opening all connections. 10,000 connections take many seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(180);
/// With `--marks`, the load continues this long after the measured time. So an observer does not count the closing of
/// connections.
const OBSERVER_DELAY: Duration = Duration::from_millis(50);

/// The main function of a worker thread: [`work`](super::worker::work) for one kind of broker.
type Work = fn(usize, Arc<Shared>, Sender<Report>) -> Result<Histogram<u64>>;

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) description: String,
    pub(crate) connecting: Duration,
    /// Length of the measured time, without the warm-up.
    pub(crate) measured: Duration,
    /// Messages that the publishers sent in the measured time.
    pub(crate) published: u64,
    /// Messages that arrived in the measured time, summed over all subscribers.
    pub(crate) delivered: u64,
    /// Messages sent in the whole run, warm-up included.
    pub(crate) sent_total: u64,
    pub(crate) losses: Losses,
    /// Latencies in nanoseconds, of the messages that were scheduled to be sent in the measured time.
    pub(crate) latencies: Histogram<u64>,
    /// The CPU time of the busiest worker thread in the measured time.
    pub(crate) busiest: Duration,
    /// Why the run ended early. `None` when the run reached its planned end.
    pub(crate) failure: Option<String>,
}

/// Runs the benchmark of `plan`. Each worker thread calls `work`.
///
/// # Errors
/// When connecting fails. [`Outcome::failure`] has later failures.
pub(crate) fn drive(plan: &Plan, work: Work) -> Result<Outcome> {
    let shared = Arc::new(Shared::new(plan));
    let (sender, reports) = channel();
    let mut threads = Vec::new();
    for worker in 0..plan.threads {
        let (shared, sender) = (shared.clone(), sender.clone());
        let thread = std::thread::Builder::new().name(format!("bench-{worker}"));
        threads.push(thread.spawn(move || work(worker, shared, sender)).context("starting a thread")?);
    }
    let coordinator = Coordinator { shared: &shared, reports: &reports };
    let measured = coordinator.conduct();
    shared.close();
    shared.phase.send_replace(Phase::Finished);
    let mut latencies = new_latencies()?;
    for thread in threads {
        let seen = thread.join().map_err(|_| anyhow!("a worker thread panicked"))??;
        latencies.add(&seen)?;
    }
    let busiest = Duration::from_nanos(shared.busiest_ns.load(Ordering::Relaxed));
    Ok(Outcome { latencies, busiest, ..measured? })
}

#[derive(Debug, thiserror::Error)]
#[error("nothing was delivered for {0} s")]
struct Stalled(f64);

struct Coordinator<'a> {
    shared: &'a Shared,
    reports: &'a Receiver<Report>,
}

impl Coordinator<'_> {
    fn conduct(&self) -> Result<Outcome> {
        let begun = Instant::now();
        let description = self.connect()?;
        let connecting = begun.elapsed();
        self.shared.phase.send_replace(Phase::WarmingUp);

        let result = self.warm_up();
        if self.shared.plan.prints_marks {
            print("measuring\n")?;
        }
        let first = self.shared.sample();
        self.shared.begin_recording();
        let result = result.and_then(|()| self.measure(first));
        let last = self.shared.sample();
        self.shared.end_recording();
        if self.shared.plan.prints_marks {
            print("measured\n")?;
            std::thread::sleep(OBSERVER_DELAY);
        }
        self.shared.close();
        let result = result.and_then(|()| self.drain());
        let end = self.shared.sample();
        Ok(Outcome {
            description,
            connecting,
            measured: last.at - first.at,
            published: last.published - first.published,
            delivered: last.found.delivered - first.found.delivered,
            sent_total: end.published,
            losses: Losses::judge(end.published, self.shared.plan.subscribers, end.found),
            latencies: new_latencies()?,
            busiest: Duration::ZERO,
            failure: result.err().map(|error| format!("{error:#}")),
        })
    }

    /// Waits until every worker thread has opened its connections. Returns the description of the broker.
    fn connect(&self) -> Result<String> {
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let mut described = String::new();
        for _ in 0..self.shared.plan.threads {
            match self.reports.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Report::Ready { description }) => described.extend(description),
                Ok(Report::Failed(error)) => return Err(error),
                Err(RecvTimeoutError::Timeout) => bail!("not connected after {} s", CONNECT_TIMEOUT.as_secs()),
                Err(RecvTimeoutError::Disconnected) => bail!("a worker thread ended early"),
            }
        }
        Ok(described)
    }

    /// Waits for the warm-up time, and until messages have passed through every window.
    fn warm_up(&self) -> Result<()> {
        let end = Instant::now() + self.shared.plan.warmup;
        let has_begun = |now: Sample| match self.shared.plan.mode {
            // At a low rate, the first segment of the window would take minutes.
            Mode::OpenLoop => now.found.delivered >= wide(self.shared.plan.subscribers),
            Mode::Throughput | Mode::OneInFlight | Mode::Request => {
                self.shared.windows().iter().all(|window| window.settled() > 0)
            }
        };
        let stall = self.shared.plan.stall;
        // One publisher can starve while the messages of the others arrive.
        let is_starved = |now: Sample| self.shared.plan.has_one_in_flight() && now.at > end + 2 * stall;
        self.watch(|now| now.at >= end && has_begun(now) || is_starved(now))?;
        ensure!(has_begun(self.shared.sample()), "the first message of a publisher was not delivered");
        Ok(())
    }

    fn measure(&self, first: Sample) -> Result<()> {
        match self.shared.plan.length {
            Length::Time(time) => self.watch(|now| now.at >= first.at + time),
            Length::Messages(messages) => {
                let due = narrow(messages).saturating_mul(self.shared.plan.subscribers);
                self.watch(|now| now.found.delivered >= first.found.delivered + wide(due))
            }
        }
    }

    /// Waits until all sent messages have arrived. Missing messages cause no error here: the caller counts them as
    /// lost.
    fn drain(&self) -> Result<()> {
        let subscribers = wide(self.shared.plan.subscribers);
        let drained = |now: Sample| {
            self.shared.publishing.load(Ordering::Acquire) == 0 && now.found.delivered >= now.published * subscribers
        };
        match self.watch(drained) {
            Err(error) if !error.is::<Stalled>() => Err(error),
            Err(error) if self.shared.publishing.load(Ordering::Acquire) > 0 => {
                Err(error.context("a publisher still waits for the broker's answer"))
            }
            Ok(()) | Err(_) => self.pending_failure(),
        }
    }

    /// Checks the counters until `done` returns true. Fails when a worker fails, or when no message is delivered for
    /// too long.
    fn watch(&self, mut done: impl FnMut(Sample) -> bool) -> Result<()> {
        let subscribers = wide(self.shared.plan.subscribers);
        let mut progress = self.shared.sample();
        loop {
            let now = self.shared.sample();
            if done(now) {
                return Ok(());
            }
            let reserved: u64 = self.shared.windows().iter().map(Window::reserved).sum();
            let is_scheduled = self.shared.plan.mode == Mode::OpenLoop && !self.shared.is_closed();
            let idle = is_scheduled && now.found.delivered >= reserved * subscribers;
            if now.found.delivered > progress.found.delivered || idle {
                progress = now;
            } else if now.at - progress.at > self.shared.plan.stall {
                bail!(Stalled(self.shared.plan.stall.as_secs_f64()));
            }
            self.pending_failure()?;
            std::thread::sleep(LOOK);
        }
    }

    fn pending_failure(&self) -> Result<()> {
        match self.reports.try_recv() {
            Ok(Report::Failed(error)) => Err(error),
            Ok(Report::Ready { .. }) | Err(_) => Ok(()),
        }
    }
}

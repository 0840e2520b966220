//! The state that all threads of a benchmark run share. The broker-specific code takes the messages to publish from
//! [`Outgoing`], and passes received messages to [`Sink`].

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use hdrhistogram::Histogram;
use tokio::sync::watch;

use super::check::{Checker, Findings, Numbering, Stamp};
use super::pace::Times;
use super::plan::Plan;
use super::units::nanos;
use super::window::Window;

/// The largest latency in the histogram: one minute. Longer latencies are recorded as one minute.
const LATENCY_MAX_NS: u64 = 60_000_000_000;

/// The phase of a run. It only moves forward.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Phase {
    Connecting,
    WarmingUp,
    Measuring,
    Draining,
    Finished,
}

/// Counters of one worker thread. Each thread has a cache line of its own, so that threads do not slow each other down
/// when they count.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Counters {
    published: AtomicU64,
    delivered: AtomicU64,
    duplicated: AtomicU64,
    reordered: AtomicU64,
    foreign: AtomicU64,
}

impl Counters {
    fn add(&self, findings: Findings) {
        self.delivered.fetch_add(findings.delivered, Ordering::Relaxed);
        // These counts are usually zero. In this case, skip the atomic operation, which costs time.
        for (counter, found) in [
            (&self.duplicated, findings.duplicated),
            (&self.reordered, findings.reordered),
            (&self.foreign, findings.foreign),
        ] {
            if found > 0 {
                counter.fetch_add(found, Ordering::Relaxed);
            }
        }
    }
}

/// Sums of all threads' counters at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) published: u64,
    pub(crate) found: Findings,
}

/// The state that the main thread and all worker threads share.
pub(crate) struct Shared {
    pub(crate) plan: Plan,
    pub(crate) origin: Instant,
    /// The window that all publishers share, unless each has its own.
    window: Window,
    /// With one message in flight: the window of each publisher. Otherwise empty.
    own_windows: Box<[Window]>,
    /// The CPU time of the busiest worker thread in the measured time.
    pub(crate) busiest_ns: AtomicU64,
    pub(crate) phase: watch::Sender<Phase>,
    pub(crate) publishing: AtomicUsize,
    /// Start of the measured time, in nanoseconds since `origin`. `until_ns` is its end. The latency of a message is
    /// recorded if its intended send time is in this range.
    from_ns: AtomicU64,
    until_ns: AtomicU64,
    counters: Box<[Counters]>,
}

impl Shared {
    pub(crate) fn new(plan: &Plan) -> Self {
        let own_windows = if plan.has_one_in_flight() { plan.publishers } else { 0 };
        Self {
            plan: plan.clone(),
            origin: Instant::now(),
            window: Window::new(plan.window_messages, plan.subscribers),
            own_windows: (0..own_windows).map(|_| Window::new(1, plan.subscribers)).collect(),
            busiest_ns: AtomicU64::new(0),
            phase: watch::Sender::new(Phase::Connecting),
            publishing: AtomicUsize::new(plan.publishers),
            from_ns: AtomicU64::new(u64::MAX),
            until_ns: AtomicU64::new(u64::MAX),
            counters: (0..plan.threads).map(|_| Counters::default()).collect(),
        }
    }

    /// Nanoseconds since the start of the run.
    pub(crate) fn now_ns(&self) -> u64 {
        nanos(self.origin.elapsed())
    }

    pub(crate) fn window_of(&self, publisher: u16) -> &Window {
        self.own_windows.get(usize::from(publisher)).unwrap_or(&self.window)
    }

    /// The windows that the publishers use.
    pub(crate) fn windows(&self) -> &[Window] {
        if self.own_windows.is_empty() { std::slice::from_ref(&self.window) } else { &self.own_windows }
    }

    /// Stops the publishers.
    pub(crate) fn close(&self) {
        self.windows().iter().for_each(Window::close);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.windows().iter().all(Window::is_closed)
    }

    pub(crate) fn begin_recording(&self) {
        self.phase.send_replace(Phase::Measuring);
        self.from_ns.store(self.now_ns(), Ordering::Relaxed);
    }

    pub(crate) fn end_recording(&self) {
        self.phase.send_replace(Phase::Draining);
        self.until_ns.store(self.now_ns(), Ordering::Relaxed);
    }

    pub(crate) fn count_published(&self, worker: usize, messages: u64) {
        if let Some(counters) = self.counters.get(worker) {
            counters.published.fetch_add(messages, Ordering::Relaxed);
        }
    }

    pub(crate) fn sample(&self) -> Sample {
        let sum = |pick: fn(&Counters) -> &AtomicU64| {
            self.counters.iter().map(|counters| pick(counters).load(Ordering::Relaxed)).sum()
        };
        Sample {
            at: Instant::now(),
            published: sum(|c| &c.published),
            found: Findings {
                delivered: sum(|c| &c.delivered),
                duplicated: sum(|c| &c.duplicated),
                reordered: sum(|c| &c.reordered),
                foreign: sum(|c| &c.foreign),
            },
        }
    }
}

/// The messages that one publisher must send now.
pub(crate) struct Outgoing<'a> {
    pub(crate) numbering: &'a mut Numbering,
    pub(crate) times: Times<'a>,
    pub(crate) remaining: u64,
}

impl Outgoing<'_> {
    /// Returns the stamp of the next message: its key's number, its sequence number and its send time. The payload must
    /// begin with the stamp. Returns `None` after the last message.
    #[inline]
    pub(crate) fn take(&mut self) -> Option<Stamp> {
        self.remaining = self.remaining.checked_sub(1)?;
        Some(self.numbering.stamp(self.times.next_ns()))
    }
}

/// Latencies of one worker thread, in nanoseconds.
pub(crate) type Latencies = Rc<RefCell<Histogram<u64>>>;

/// Creates an empty histogram of latencies in nanoseconds.
///
/// # Errors
/// Never in practice, because the histogram accepts these constant bounds.
pub(crate) fn new_latencies() -> anyhow::Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, LATENCY_MAX_NS, 3)?)
}

/// The sink for the replies to all requesters of one worker thread.
pub(crate) type Replies = Rc<RefCell<Sink>>;

/// The state of one subscriber of a connection.
struct Reader {
    checker: Checker,
    segments: u64,
    /// The message count (`checker.passed()`) at which the subscriber next reports its progress to the flow control
    /// ([`Window::pass`]). It reports once per *segment*, a fixed number of messages. A comparison with this threshold
    /// is cheaper than dividing the count by the segment size for each message.
    segment_end: u64,
}

/// Checks and counts the messages that the subscribers of one connection receive, and records their latencies.
pub(crate) struct Sink {
    shared: Arc<Shared>,
    worker: usize,
    latencies: Latencies,
    readers: Vec<Reader>,
    findings: Findings,
    stamped: bool,
    records_latency: bool,
    /// When the latest read from the connection returned. This time counts as the arrival of all messages of that read.
    arrived_ns: u64,
    from_ns: u64,
    until_ns: u64,
}

impl Sink {
    pub(crate) fn new(shared: Arc<Shared>, worker: usize, latencies: Latencies, subscribers: usize) -> Self {
        let plan = &shared.plan;
        let reader = || Reader {
            checker: match plan.group {
                None => Checker::new(plan.publishers, plan.keys),
                Some(_) => Checker::in_any_order(plan.publishers, plan.keys),
            },
            segments: 0,
            segment_end: shared.window.segment(),
        };
        Self {
            readers: (0..subscribers).map(|_| reader()).collect(),
            findings: Findings::default(),
            stamped: plan.is_stamped(),
            records_latency: plan.records_latency(),
            arrived_ns: 0,
            from_ns: 0,
            until_ns: 0,
            worker,
            latencies,
            shared,
        }
    }

    /// Records the time of arrival. Call it once per read, before the messages are parsed.
    #[inline]
    pub(crate) fn arrived(&mut self) {
        if self.records_latency {
            self.arrived_ns = self.shared.now_ns();
            self.from_ns = self.shared.from_ns.load(Ordering::Relaxed);
            self.until_ns = self.shared.until_ns.load(Ordering::Relaxed);
        }
    }

    /// Checks and counts a message that one of the connection's subscribers has received.
    #[inline]
    pub(crate) fn message(&mut self, subscriber: usize, payload: &[u8]) {
        let Some(reader) = self.readers.get_mut(subscriber) else {
            self.findings.foreign += 1;
            return;
        };
        match Stamp::decode(payload) {
            Some(stamp) if self.stamped => {
                reader.checker.check(stamp, &mut self.findings);
                if self.records_latency && (self.from_ns..self.until_ns).contains(&stamp.intended_ns) {
                    let latency_ns = self.arrived_ns.saturating_sub(stamp.intended_ns);
                    self.latencies.borrow_mut().saturating_record(latency_ns);
                }
                if let Some(window) = self.shared.own_windows.get(usize::from(stamp.publisher)) {
                    // The window holds one message, so the number of settled messages is the index of the open segment.
                    window.pass(window.settled());
                    return;
                }
            }
            _ => reader.checker.count(&mut self.findings),
        }
        while reader.checker.passed() >= reader.segment_end {
            self.shared.window.pass(reader.segments);
            reader.segments += 1;
            reader.segment_end += self.shared.window.segment();
        }
    }

    /// Checks and counts the reply to a request.
    pub(crate) fn reply(&mut self, payload: &[u8]) {
        self.arrived();
        self.message(0, payload);
        self.settle();
    }

    /// Moves the message counts from this sink to the thread's counters. Call this after each read from the connection.
    pub(crate) fn settle(&mut self) {
        if let Some(counters) = self.shared.counters.get(self.worker) {
            counters.add(std::mem::take(&mut self.findings));
        }
    }
}

//! Keeps the whole process below one limit of memory.
//!
//! No count covers all memory: libraries buffer frames, the allocator keeps freed pages, and the kernel charges sockets. So the
//! node measures the process, and answers in three steps as it nears the limit ([`marks`]):
//!
//! 1. The allocator returns its free memory, and the shards evict history for the rest of the excess. They also compact
//!    their values and jobs.
//! 2. Clients that send much wait, and their large requests are rejected ([`intake`]). Slow readers are closed
//!    ([`super::unsent`]), and the history gives up more ([`floor`]).
//! 3. All clients wait.
//!
//! One request can take more than the margin of those steps when it is decoded. So it first needs a [`Reservation`].
//!
//! Traffic and the copies of an eviction trigger the measurements. So a busy thread cannot outrun them, and an idle node sleeps.
//! But one step can also forward many waiting requests. So the control thread measures too, during a burst near the limit.
//!
//! The state is global, because its subject is the process. A node that shares its process with others installs no [`Guard`].

mod floor;
mod intake;
mod marks;

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicUsize};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;
use broky_shard::Budget;
use tokio::sync::{Notify, watch};

use self::floor::Floor;
pub(crate) use self::intake::{Intake, PASS_PERIOD, Passes};
use self::marks::{Marks, unused_floor_bytes};
use crate::facts::shortages::{Cause, Shortages};
use crate::memory::account::Account;
use crate::memory::limits::{MemoryLimit, process_limit_bytes};
use crate::platform::anonymous_bytes;

/// Each read or write counts as this many more bytes, because a small request also allocates.
const TRANSFER_BYTES: usize = 1 << 10;
/// A thread reports its traffic in steps of this size, so that no small message causes a shared write.
const REPORT_BYTES: usize = 32 << 10;
/// Under pressure, a measurement is valid for this long.
const MEASUREMENT_LIFE: Duration = Duration::from_millis(2);
/// Without pressure, the kernel's figures are valid for this long. They cost more than those of the process.
const KERNEL_FIGURES_LIFE: Duration = Duration::from_millis(20);
/// Two measurements within this time show a burst.
const BURST_GAP: Duration = Duration::from_millis(50);
/// The control thread then measures so often, and so many times. That outlasts the pause of a follower.
const WATCH_PERIOD: Duration = Duration::from_millis(1);
const WATCH_ROUNDS: usize = 3_000;
/// Each node thread returns its free memory at most so often, beside its own measurements.
const RELEASE_PERIOD: Duration = Duration::from_millis(250);
/// After measurements, the guard reads the system's limit at most so often. A flood fills some dozen MiB in this time.
const LIMIT_LIFE: Duration = Duration::from_millis(32);
/// After this time under critical pressure, the node is not ready.
const EXHAUSTED_AFTER: Duration = Duration::from_secs(10);
/// The margin covers a request that takes up to this much memory.
const UNRESERVED_BYTES_MAX: usize = 5 << 20;
/// The history leaves room for the retry of a rejected request for this long.
const RETRY_WITHIN: Duration = Duration::from_secs(10);

static GUARD: OnceLock<Guard> = OnceLock::new();
static PRESSURE: AtomicU8 = AtomicU8::new(Pressure::None as u8);

thread_local! {
    static UNREPORTED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// How near the process is to its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Pressure {
    /// All clients are served.
    None,
    /// Clients that send much must wait.
    High,
    /// All clients must wait.
    Critical,
}

/// Measures the process, and sets the pressure and the ceiling of the shards.
pub(crate) struct Guard {
    /// The system's limit at the start, and its present size.
    system: MemoryLimit,
    system_bytes: AtomicUsize,
    /// Returns the allocator's free memory to the system.
    release: fn(),
    /// The number of node threads.
    threads: usize,
    budget: Budget,
    clients: Arc<Account>,
    shortages: Arc<Shortages>,
    /// The traffic that may pass before the next measurement.
    allowed_bytes: AtomicUsize,
    /// The sum of all reservations.
    reserved_bytes: AtomicUsize,
    latest: Mutex<Latest>,
    /// Changes when the shards must evict.
    lowered: watch::Sender<()>,
    /// Changes when one thread's release has not made enough room.
    short: watch::Sender<()>,
    /// Wakes the control thread in a burst near the limit.
    burst: Notify,
    /// Wakes the control thread after a measurement.
    measured: Notify,
}

struct Latest {
    measured_at: Instant,
    /// The latest measurement that work has caused.
    checked_at: Instant,
    kernel_at: Instant,
    kernel_bytes: usize,
    /// Since when each measurement has found critical pressure.
    critical_since: Option<Instant>,
    /// The size of the latest rejected reservation, and its time.
    rejected: (usize, Instant),
    floor: Floor,
    /// The part of `--memory` that the system's limit allows, and the part for values and groups.
    fitting_bytes: usize,
    kept_bytes: usize,
}

/// Room in the process for decoding one request. Dropping it frees the room.
#[derive(Default, Debug)]
pub(super) struct Reservation(usize);

impl Reservation {
    /// # Errors
    /// `Overloaded` when the process lacks the room now. The history then gives way, so that a retry can succeed.
    pub(super) fn new(bytes: usize) -> Result<Self, Refusal> {
        let Some(guard) = GUARD.get().filter(|_| bytes > UNRESERVED_BYTES_MAX) else { return Ok(Self::default()) };
        let mut latest = guard.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let needed_bytes = guard.measure(&mut latest) + guard.reserved_bytes.load(Relaxed) + bytes;
        if Marks::of(guard.limit_bytes(), guard.threads).pressure(needed_bytes) != Pressure::Critical {
            guard.reserved_bytes.fetch_add(bytes, Relaxed);
            return Ok(Self(bytes));
        }
        latest.rejected = (bytes, Instant::now());
        guard.measure(&mut latest);
        guard.shortages.note(Cause::ProcessMemory);
        let reason = format!("this request needs {} MiB when it is decoded, and the node lacks them now", bytes >> 20);
        Err(Refusal::new(ErrorCode::Overloaded, reason))
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(guard) = GUARD.get().filter(|_| self.0 > 0) {
            guard.reserved_bytes.fetch_sub(self.0, Relaxed);
        }
    }
}

/// Counts a read, a write or a copy of a node thread, and measures the process when that is due.
#[inline]
pub(crate) fn note_transfer(bytes: usize) {
    let sum = UNREPORTED_BYTES.get() + bytes + TRANSFER_BYTES;
    if sum < REPORT_BYTES {
        UNREPORTED_BYTES.set(sum);
    } else {
        UNREPORTED_BYTES.set(0);
        report(sum);
    }
}

#[cold]
fn report(bytes: usize) {
    let Some(guard) = GUARD.get() else { return };
    if guard.allowed_bytes.try_update(Relaxed, Relaxed, |allowed| allowed.checked_sub(bytes)).is_err() {
        guard.check();
    }
}

/// The present pressure. Waiting clients cause no traffic, so under pressure this call also measures.
#[inline]
pub(crate) fn pressure() -> Pressure {
    if PRESSURE.load(Relaxed) == Pressure::None as u8 { Pressure::None } else { renewed_pressure() }
}

#[cold]
fn renewed_pressure() -> Pressure {
    GUARD.get().into_iter().for_each(|guard| guard.renew(MEASUREMENT_LIFE));
    match PRESSURE.load(Relaxed) {
        0 => Pressure::None,
        1 => Pressure::High,
        _ => Pressure::Critical,
    }
}

/// Run this on each node thread. Only a thread itself can return the pages that it holds, and it may sleep after a burst.
pub(crate) async fn keep_releasing() {
    let Some(guard) = GUARD.get() else { return };
    let mut short = guard.short.subscribe();
    while short.changed().await.is_ok() {
        (guard.release)();
        tokio::time::sleep(RELEASE_PERIOD).await;
    }
}

impl Guard {
    /// Begins to guard this process. Call this on the control thread. Does nothing on a system that does not report its memory.
    pub(crate) fn install(
        release: fn(),
        threads: usize,
        budget: Budget,
        clients: Arc<Account>,
        shortages: Arc<Shortages>,
    ) {
        let Some(system) = MemoryLimit::current().filter(|_| anonymous_bytes().is_some()) else { return };
        let now = Instant::now();
        let latest = Mutex::new(Latest {
            measured_at: now,
            checked_at: now,
            kernel_at: now,
            kernel_bytes: 0,
            critical_since: None,
            rejected: (0, now),
            floor: Floor::new(now),
            fitting_bytes: budget.limit_bytes(),
            kept_bytes: system.most_for_kept(),
        });
        let lowered = watch::Sender::new(());
        let allowed_bytes = AtomicUsize::new(0);
        let reserved_bytes = AtomicUsize::new(0);
        let burst = Notify::new();
        let new = || Self {
            system_bytes: system.usable_bytes().into(),
            system,
            release,
            threads,
            budget,
            clients,
            shortages,
            allowed_bytes,
            reserved_bytes,
            latest,
            lowered,
            short: watch::Sender::new(()),
            burst,
            measured: Notify::new(),
        };
        let guard = GUARD.get_or_init(new);
        drop(crate::helpers::task::spawn(guard.keep_watching()));
        drop(crate::helpers::task::spawn(guard.keep_following_limit()));
    }

    /// An operator can resize a running container. Only work that allocates wakes this task, so an idle node sleeps.
    async fn keep_following_limit(&self) {
        loop {
            self.measured.notified().await;
            if let Some(limit) = self.system.renewed() {
                self.follow(&limit);
            }
            tokio::time::sleep(LIMIT_LIFE).await;
        }
    }

    fn follow(&self, limit: &MemoryLimit) {
        let bytes = limit.usable_bytes();
        if self.system_bytes.swap(bytes, Relaxed) == bytes {
            return;
        }
        tracing::info!(bytes, "the memory limit of the process has changed");
        let memory_bytes = if limit.bytes < self.system.bytes { limit.most_for_messages() } else { usize::MAX };
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.fitting_bytes = memory_bytes.min(self.budget.limit_bytes());
        latest.kept_bytes = limit.most_for_kept();
        self.fit_budget(&latest);
        self.measure(&mut latest);
    }

    fn fit_budget(&self, latest: &Latest) {
        self.budget.fit_into(latest.floor.fitting_bytes(latest.fitting_bytes), latest.kept_bytes);
        self.lowered.send_replace(());
    }

    /// Whether all clients have had to wait for so long that they are better off at another node.
    pub(crate) fn is_exhausted(&self) -> bool {
        if pressure() != Pressure::Critical {
            return false;
        }
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.critical_since.is_some_and(|since| since.elapsed() > EXHAUSTED_AFTER)
    }

    /// Changes whenever the process has too little room, although the allocator has returned its free memory.
    pub(crate) fn watch_shortage(&self) -> watch::Receiver<()> {
        self.short.subscribe()
    }

    async fn keep_watching(&self) {
        loop {
            self.burst.notified().await;
            for _ in 0..WATCH_ROUNDS {
                tokio::time::sleep(WATCH_PERIOD).await;
                self.renew(WATCH_PERIOD);
            }
        }
    }

    pub(crate) fn get() -> Option<&'static Self> {
        GUARD.get()
    }

    /// The memory that the process may use now.
    pub(crate) fn limit_bytes(&self) -> usize {
        process_limit_bytes(self.budget.limit_bytes(), self.clients.connection_bytes())
            .min(self.system_bytes.load(Relaxed))
    }

    /// The part of `--memory` that the rest of the process needs now.
    pub(crate) fn wanted_bytes(&self) -> usize {
        self.budget.limit_bytes() - self.budget.ceiling_bytes()
    }

    /// Changes whenever the shards must evict.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.lowered.subscribe()
    }

    /// Measures after traffic or other work that allocates.
    pub(crate) fn check(&self) {
        let mut latest = match self.latest.try_lock() {
            Ok(latest) => latest,
            // The measuring thread can lose its core for long. The others must not fill the margin meanwhile.
            Err(_) if self.has_unreported_pressure() => self.latest.lock().unwrap_or_else(PoisonError::into_inner),
            Err(_) => return,
        };
        let is_burst = std::mem::replace(&mut latest.checked_at, Instant::now()).elapsed() < BURST_GAP;
        let used_bytes = self.measure(&mut latest);
        if is_burst && Marks::of(self.limit_bytes(), self.threads).is_near(used_bytes) {
            self.burst.notify_one();
        }
    }

    fn has_unreported_pressure(&self) -> bool {
        let pressure = Marks::of(self.limit_bytes(), self.threads).pressure(anonymous_bytes().unwrap_or(0));
        pressure as u8 > PRESSURE.load(Relaxed)
    }

    /// Does nothing if the latest measurement is younger than `life`, or if another thread is measuring.
    fn renew(&self, life: Duration) {
        if let Ok(mut latest) = self.latest.try_lock()
            && latest.measured_at.elapsed() >= life
        {
            self.measure(&mut latest);
        }
    }

    /// Acts on the memory that the process uses now. Returns that, with the memory that the shards may still take.
    fn measure(&self, latest: &mut Latest) -> usize {
        if PRESSURE.load(Relaxed) != Pressure::None as u8 || latest.kernel_at.elapsed() >= KERNEL_FIGURES_LIFE {
            latest.kernel_bytes = self.system.kernel_bytes();
            latest.kernel_at = Instant::now();
        }
        let marks = Marks::of(self.limit_bytes(), self.threads);
        let (rejected_bytes, rejected_at) = latest.rejected;
        let wanted_bytes = if rejected_at.elapsed() < RETRY_WITHIN { rejected_bytes } else { 0 };
        let mut own_bytes = anonymous_bytes().unwrap_or(0);
        // Read before the release. Otherwise memory that the shards free meanwhile would count as that of others.
        let shard_bytes = self.budget.used_bytes();
        if marks.needs_room(own_bytes + latest.kernel_bytes + wanted_bytes) {
            (self.release)();
            own_bytes = anonymous_bytes().unwrap_or(own_bytes);
        }
        let used_bytes = own_bytes + latest.kernel_bytes;
        // Only the system's limit takes history. Below that, `--memory` is the operator's word.
        let before = self.budget.ceiling_bytes();
        let ceiling = Marks::of(self.system_bytes.load(Relaxed), self.threads).ceiling_bytes(
            used_bytes + wanted_bytes,
            shard_bytes,
            before,
        );
        self.budget.set_ceiling(ceiling);
        if ceiling < before {
            self.lowered.send_replace(());
        }
        let promised_bytes = used_bytes + unused_floor_bytes(self.budget.fitting_bytes(), shard_bytes);
        let pressure = marks.pressure(promised_bytes);
        PRESSURE.store(pressure as u8, Relaxed);
        // Pressure also counts the empty part of the history's floor. Only a release or a compaction can end it then.
        if marks.needs_room(used_bytes) || pressure != Pressure::None {
            self.short.send_replace(());
        }
        if pressure != Pressure::None {
            self.shortages.note(Cause::ProcessMemory);
        }
        self.allowed_bytes.store(marks.traffic_bytes(promised_bytes), Relaxed);
        latest.measured_at = Instant::now();
        latest.critical_since =
            (pressure == Pressure::Critical).then(|| latest.critical_since.unwrap_or(latest.measured_at));
        if latest.floor.handle_pressure(latest.measured_at, pressure != Pressure::None) {
            self.fit_budget(latest);
        }
        self.measured.notify_one();
        promised_bytes
    }
}

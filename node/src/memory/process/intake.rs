//! Stops reading a client's connection while the process is short of memory.
//!
//! This works below all protocols, so it also covers the buffers of libraries. A connection is *heavy* while its reads are large.
//! Heavy connections wait first, so light clients are served during a burst.
//!
//! Waiting frees no incomplete request. So a connection ends when it has waited for long. The deadlines differ, so that the other
//! connections can complete their requests in the freed memory.
//!
//! Values and queues alone can keep the pressure high, and no wait frees those. So one heavy connection at a time gets a *pass*.

use std::future::Future as _;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broky_net::log_limit::LogLimit;
use tokio::time::{Instant, Sleep, sleep};

use super::Pressure;

/// A read of this size makes its connection heavy.
const HEAVY_BYTES: usize = 4 << 10;
/// A waiting connection checks the pressure so often.
const CHECK_PERIOD: Duration = Duration::from_millis(25);
/// A connection waits between once and twice this long. That outlasts the removal of a paused follower from the ISRs.
const WAIT_MIN: Duration = Duration::from_secs(2);
/// Under critical pressure, a heavy connection waits only this fraction of its time. The kernel may still be buffering its bytes.
const CRITICAL_DIVISOR: u32 = 32;
/// Under high pressure, the process gives one pass in each period. A pass allows reads of this size.
pub(crate) const PASS_PERIOD: Duration = Duration::from_millis(100);
const PASS_BYTES: usize = 1 << 20;

static PASSES: Passes = Passes(Mutex::new(None));
static COMPLAINTS: std::sync::LazyLock<LogLimit> = std::sync::LazyLock::new(LogLimit::default);

/// The reading side of one client connection.
#[derive(Default, Debug)]
pub(crate) struct Intake {
    is_heavy: bool,
    /// The unused part of its latest pass, and the end of that pass.
    pass_bytes: usize,
    pass_until: Option<Instant>,
    wait: Option<Box<Wait>>,
}

/// When the next pass is due. `None` before the first one.
#[derive(Default, Debug)]
pub(crate) struct Passes(Mutex<Option<Instant>>);

#[derive(Debug)]
struct Wait {
    since: Instant,
    length_max: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Intake {
    /// Ready when the connection may read. After an error, close the connection.
    #[inline]
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>, pressure: Pressure) -> Poll<io::Result<()>> {
        self.poll_ready_with(cx, pressure, &PASSES)
    }

    #[inline]
    fn poll_ready_with(&mut self, cx: &mut Context<'_>, pressure: Pressure, passes: &Passes) -> Poll<io::Result<()>> {
        if pressure == Pressure::None || pressure == Pressure::High && (!self.is_heavy || self.has_pass(passes)) {
            self.wait = None;
            return Poll::Ready(Ok(()));
        }
        self.poll_wait(cx, pressure)
    }

    #[inline]
    pub(crate) fn note_read(&mut self, bytes: usize) {
        self.is_heavy = bytes >= HEAVY_BYTES;
        self.pass_bytes = self.pass_bytes.saturating_sub(bytes);
    }

    #[cold]
    fn has_pass(&mut self, passes: &Passes) -> bool {
        let now = Instant::now();
        if self.pass_bytes > 0 && self.pass_until.is_some_and(|until| now < until) {
            return true;
        }
        self.pass_bytes = PASS_BYTES;
        self.pass_until = passes.take(now, PASS_PERIOD);
        self.pass_until.is_some()
    }

    #[cold]
    fn poll_wait(&mut self, cx: &mut Context<'_>, pressure: Pressure) -> Poll<io::Result<()>> {
        let wait = self.wait.get_or_insert_with(|| Box::new(Wait::new()));
        let divisor = if self.is_heavy && pressure == Pressure::Critical { CRITICAL_DIVISOR } else { 1 };
        if wait.since.elapsed() >= wait.length_max / divisor {
            if COMPLAINTS.is_due() {
                tracing::warn!("clients are disconnected: the process has reached its memory limit");
            }
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::OutOfMemory, "the node has no memory left")));
        }
        loop {
            ready!(wait.timer.as_mut().poll(cx));
            wait.timer.as_mut().reset(Instant::now() + CHECK_PERIOD);
        }
    }
}

impl Passes {
    /// Returns the end of a new pass, unless the previous one still lasts.
    pub(crate) fn take(&self, now: Instant, period: Duration) -> Option<Instant> {
        let mut due = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if due.is_some_and(|due| now < due) {
            return None;
        }
        *due = Some(now + period);
        *due
    }
}

impl Wait {
    fn new() -> Self {
        let per_mille = u32::try_from(RandomState::new().hash_one(()) % 1_000).unwrap_or(0);
        let length_max = WAIT_MIN + WAIT_MIN * per_mille / 1_000;
        Self { since: Instant::now(), length_max, timer: Box::pin(sleep(CHECK_PERIOD)) }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    /// How long a connection waits after a read of this size, and whether it may then read. The pressure ends after `lasts`.
    async fn wait_after(bytes: usize, pressure: Pressure, lasts: Duration) -> (Duration, bool) {
        let mut intake = Intake::default();
        intake.note_read(bytes);
        let begun = Instant::now();
        let now = || if begun.elapsed() < lasts { pressure } else { Pressure::None };
        // Other connections get all passes.
        let passes = Passes(Mutex::new(Some(begun + 10 * WAIT_MIN)));
        let outcome = poll_fn(|cx| intake.poll_ready_with(cx, now(), &passes)).await;
        (begun.elapsed(), outcome.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn heavy_connection_is_served_slowly_unless_the_pressure_is_critical() {
        let passes = Passes(Mutex::new(None));
        let mut intake = Intake::default();
        let begun = Instant::now();
        for _ in 0..4 * 100 {
            intake.note_read(PASS_BYTES / 4);
            poll_fn(|cx| intake.poll_ready_with(cx, Pressure::High, &passes)).await.unwrap();
        }
        assert!((99 * PASS_PERIOD..130 * PASS_PERIOD).contains(&begun.elapsed()), "{:?}", begun.elapsed());
        assert!(poll_fn(|cx| intake.poll_ready_with(cx, Pressure::Critical, &passes)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn heavy_connections_wait_before_light_ones() {
        let second = Duration::from_secs(1);
        assert_eq!(wait_after(100, Pressure::High, second).await, (Duration::ZERO, true));
        for (bytes, pressure) in [(HEAVY_BYTES, Pressure::High), (100, Pressure::Critical)] {
            let (waited, may_read) = wait_after(bytes, pressure, second).await;
            assert!(may_read && (second..second + 2 * CHECK_PERIOD).contains(&waited), "{waited:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lasting_pressure_ends_connections_at_different_times() {
        let mut waits = Vec::new();
        for _ in 0..20 {
            let (waited, may_read) = wait_after(HEAVY_BYTES, Pressure::High, Duration::MAX).await;
            assert!(!may_read && waited >= WAIT_MIN && waited <= 2 * (WAIT_MIN + CHECK_PERIOD), "{waited:?}");
            waits.push(waited);
        }
        assert!(waits.iter().min() < waits.iter().max());
        let (waited, may_read) = wait_after(HEAVY_BYTES, Pressure::Critical, Duration::MAX).await;
        assert!(!may_read && waited < WAIT_MIN / 10, "{waited:?}");
    }
}

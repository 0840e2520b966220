//! Stops reading a client's connection while the process is short of memory.
//!
//! This works below all protocols, so it also covers the buffers of libraries. A connection is *heavy* while its reads are large.
//! Heavy connections wait first, so light clients are served during a burst.
//!
//! Waiting frees no incomplete request. So a connection ends when it has waited for long. The deadlines differ, so that the other
//! connections can complete their requests in the freed memory.

use std::future::Future as _;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::pin::Pin;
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

static COMPLAINTS: std::sync::LazyLock<LogLimit> = std::sync::LazyLock::new(LogLimit::default);

/// The reading side of one client connection.
#[derive(Default, Debug)]
pub(crate) struct Intake {
    is_heavy: bool,
    wait: Option<Box<Wait>>,
}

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
        if pressure == Pressure::None || pressure == Pressure::High && !self.is_heavy {
            self.wait = None;
            return Poll::Ready(Ok(()));
        }
        self.poll_wait(cx, pressure)
    }

    #[inline]
    pub(crate) fn note_read(&mut self, bytes: usize) {
        self.is_heavy = bytes >= HEAVY_BYTES;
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
        let outcome = poll_fn(|cx| intake.poll_ready(cx, now())).await;
        (begun.elapsed(), outcome.is_ok())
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

//! A timer that is exact to microseconds.
//!
//! The runtime's timer has steps of a millisecond, so publishers that use it send in bursts. On Linux, the runtime
//! waits for a `timerfd` together with its sockets, and the core stays free. Other systems use the runtime's timer for
//! the start of a wait, and spin for the rest.

#[cfg(target_os = "linux")]
pub(crate) use self::linux::Timer;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::portable::Timer;

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::time::Duration;

    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
    };
    use tokio::io::Interest;
    use tokio::io::unix::AsyncFd;

    pub(crate) struct Timer(AsyncFd<OwnedFd>);

    impl Timer {
        pub(crate) fn new() -> io::Result<Self> {
            let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
            #[expect(deprecated, reason = "its successor is unsafe, and this descriptor is owned and never replaced")]
            let registered = AsyncFd::with_interest(timer, Interest::READABLE)?;
            Ok(Self(registered))
        }

        pub(crate) async fn sleep(&self, time: Duration) -> io::Result<()> {
            // A time of zero would turn the timer off.
            let it_value = Timespec::try_from(time.max(Duration::from_nanos(1))).map_err(io::Error::other)?;
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
            // Setting the timer resets its count of expiries, so the descriptor needs no read.
            self.0.readable().await?.clear_ready();
            Ok(())
        }
    }
}

#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::io;
    use std::time::{Duration, Instant};

    /// The runtime's timer rounds both a deadline and its wait up to a millisecond.
    const DELAY_MAX: Duration = Duration::from_millis(2);

    pub(crate) struct Timer;

    impl Timer {
        pub(crate) fn new() -> io::Result<Self> {
            Ok(Self)
        }

        pub(crate) async fn sleep(&self, time: Duration) -> io::Result<()> {
            let end = Instant::now() + time;
            if let Some(coarse) = time.checked_sub(DELAY_MAX) {
                tokio::time::sleep(coarse).await;
            }
            while Instant::now() < end {
                tokio::task::yield_now().await;
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::{Duration, Instant};

    use super::*;

    async fn check(sleep: impl AsyncFn(Duration) -> io::Result<()>) {
        for time in [0, 300, 5_000, 300].map(Duration::from_micros) {
            let begun = Instant::now();
            tokio::time::timeout(Duration::from_secs(60), sleep(time)).await.unwrap().unwrap();
            assert!(begun.elapsed() >= time);
        }
    }

    #[tokio::test]
    async fn each_sleep_ends_and_none_ends_early() {
        let native = Timer::new().unwrap();
        check(async |time| native.sleep(time).await).await;
        let portable = portable::Timer::new().unwrap();
        check(async |time| portable.sleep(time).await).await;
    }
}

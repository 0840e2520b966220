//! The time for which a thread has worked since its last look for input. Its clients have waited as long.

use std::cell::Cell;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

thread_local! {
    static BUSY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Its wake-up ends the busy time.
struct Look;

impl Wake for Look {
    fn wake(self: Arc<Self>) {
        end();
    }
}

pub(super) fn time() -> Duration {
    BUSY.get()
}

/// Counts work, and returns the busy time with it.
pub(super) fn add(work: Duration) -> Duration {
    BUSY.set(BUSY.get() + work);
    BUSY.get()
}

/// Call this when the thread has looked for input.
pub(super) fn end() {
    BUSY.take();
}

/// Ends the busy time when the runtime next looks for input.
pub(super) fn end_at_next_look() {
    static LOOK: LazyLock<Waker> = LazyLock::new(|| Arc::new(Look).into());
    wake_at_next_look(&LOOK);
}

/// A busy runtime calls no hook when it looks for input, but it wakes all that have yielded.
pub(super) fn wake_at_next_look(waker: &Waker) {
    let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(waker));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::threads::turns::pause;

    #[test]
    fn busy_time_lasts_until_the_runtime_looks_for_input() {
        let runtime = tokio::runtime::Builder::new_current_thread().event_interval(5).build().unwrap();
        let turns = runtime.spawn(async {
            let mut times = Vec::new();
            for _ in 0..12 {
                times.push(add(Duration::from_secs(1)).as_secs());
                end_at_next_look();
                pause(|cx| cx.waker().wake_by_ref()).await;
            }
            times
        });
        assert_eq!(runtime.block_on(turns).unwrap(), [1, 2, 3, 4, 5, 1, 2, 3, 4, 5, 1, 2]);
    }
}

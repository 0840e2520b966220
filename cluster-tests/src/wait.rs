//! Waits for conditions, with a time limit.

use std::fmt::Debug;
use std::time::Duration;

/// Time limit of every wait in these tests.
pub const DEADLINE: Duration = Duration::from_secs(40);
/// Interval between two checks of a condition.
const PERIOD: Duration = Duration::from_millis(5);

/// Waits until `future` completes, and returns its result.
///
/// # Panics
/// When the wait takes longer than [`DEADLINE`]. The panic message uses `what` to name the expected event.
pub async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("not within {DEADLINE:?}: {what}"))
}

/// Calls `look` again and again until the result satisfies `is_met`, and returns this result.
///
/// # Panics
/// When the wait takes longer than [`DEADLINE`]. The message contains the last result.
pub async fn until<T: Debug>(what: &str, mut look: impl AsyncFnMut() -> T, is_met: impl Fn(&T) -> bool) -> T {
    let mut seen = look().await;
    let deadline = tokio::time::Instant::now() + DEADLINE;
    while !is_met(&seen) {
        assert!(tokio::time::Instant::now() < deadline, "not within {DEADLINE:?}: {what}; last seen: {seen:?}");
        tokio::time::sleep(PERIOD).await;
        seen = look().await;
    }
    seen
}

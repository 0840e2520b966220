//! Limits how many TLS handshakes of clients are in progress at the same time. This bounds memory: a handshake takes
//! about 10 KiB, and thousands of clients can leave theirs unfinished.
//!
//! At the limit, new connections wait, and the node aborts slow handshakes to make room.
//!
//! Aborting the oldest handshake for each new connection would be simpler. But when many clients reconnect together,
//! they would abort one another's handshakes before these can finish.

use std::time::Duration;

use tokio::sync::Semaphore;

/// The maximum number of open handshakes, for all workers of a node together.
const OPEN_MAX: usize = 3072;
/// A worker's limit of open handshakes is never below this number, even when its share of [`OPEN_MAX`] is smaller.
const OPEN_MIN: usize = 64;
/// While a worker is at its limit of open handshakes, it aborts handshakes that take longer than this.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The open handshakes of one worker.
#[derive(Debug)]
pub struct Handshakes {
    permits: Semaphore,
    answer_timeout: Duration,
}

impl Handshakes {
    /// Creates the handshake limit of one worker: an equal share of [`OPEN_MAX`], but at least [`OPEN_MIN`].
    pub fn new(workers: usize) -> Self {
        let permits = Semaphore::new((OPEN_MAX / workers.max(1)).max(OPEN_MIN));
        Self { permits, answer_timeout: ANSWER_TIMEOUT }
    }

    /// Waits until the limit allows another handshake, and runs the one that `begin` returns. Returns `None` when the
    /// handshake times out, which happens only while the worker is at its limit of open handshakes.
    pub async fn run<F: Future>(&self, begin: impl FnOnce() -> F) -> Option<F::Output> {
        // This fails only for a closed semaphore, and no code closes it.
        let _permit = self.permits.acquire().await.ok()?;
        tokio::select! {
            // If both the handshake and the timeout are ready, prefer the handshake. That happens when the node itself
            // was slow, which must not cost the client its connection.
            biased;
            // Without the box, this future would reserve memory for the handshake even while it waits for a permit.
            done = Box::pin(begin()) => Some(done),
            () = self.time_out() => None,
        }
    }

    async fn time_out(&self) {
        loop {
            tokio::time::sleep(self.answer_timeout).await;
            if self.permits.available_permits() == 0 {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn limited(open_max: usize) -> Handshakes {
        Handshakes { permits: Semaphore::new(open_max), answer_timeout: Duration::from_millis(1) }
    }

    #[tokio::test]
    async fn abandoned_handshake_makes_room_for_a_new_client() {
        let handshakes = limited(1);
        let both = async { tokio::join!(handshakes.run(pending::<()>), handshakes.run(|| ready("done"))) };
        assert_eq!(tokio::time::timeout(Duration::from_secs(30), both).await, Ok((None, Some("done"))));
    }

    #[tokio::test]
    async fn slow_handshake_continues_below_the_limit() {
        assert_eq!(limited(2).run(|| tokio::time::sleep(Duration::from_millis(50))).await, Some(()));
    }
}

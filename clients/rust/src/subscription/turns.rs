//! Limits how many subscriptions of a client resume at a time.
//!
//! A dead node can break 10,000 of them at once. Together, their resumes would stall the client and the nodes for longer
//! than a confirmation may take.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// With fewer turns, each request of a node for history serves fewer resumes.
const TURNS_MAX: usize = 1_024;
/// After this time, a resume continues without its turn. It may wait for a vbucket that the others do not need.
const TURN_TIME: Duration = Duration::from_secs(3);

/// The turns of one client, which go to the resumes in order.
pub(crate) struct Turns(Arc<Semaphore>);

/// Dropping this ends the turn.
pub(super) type Turn = Option<oneshot::Sender<()>>;

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(TURNS_MAX)))
    }
}

impl Turns {
    pub(super) fn take(&self) -> impl Future<Output = Turn> + use<> {
        let (grant, granted) = oneshot::channel();
        let permits = Arc::clone(&self.0);
        // A task holds the permit, because the application may never poll this subscription again.
        tokio::spawn(async move {
            let _permit = permits.acquire().await;
            let (turn, ended) = oneshot::channel();
            if grant.send(turn).is_ok() {
                let _ = tokio::time::timeout(TURN_TIME, ended).await;
            }
        });
        async { granted.await.ok() }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn resume_waits_until_a_turn_ends_or_expires() {
        let (turns, begun) = (Turns::default(), Instant::now());
        let mut taken = Vec::new();
        for _ in 0..TURNS_MAX {
            taken.push(turns.take().await);
        }
        taken.pop();
        taken.push(turns.take().await);
        assert_eq!(begun.elapsed(), Duration::ZERO);
        turns.take().await;
        assert_eq!(begun.elapsed(), TURN_TIME);
    }
}

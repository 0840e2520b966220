//! Limits how many subscriptions of a client resume at a time.
//!
//! A dead node can break 10,000 of them at once. Together, their resumes would stall the client and the nodes for longer
//! than a confirmation may take. Turns also begin no faster than the runtime runs its other tasks. Otherwise a client with little
//! CPU time would pile up resumes, and each of its tasks would wait for seconds.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};

/// With fewer turns, each request of a node for history serves fewer resumes.
const TURNS_MAX: usize = 1_024;
/// After this time, a resume continues without its turn. It may wait for a vbucket that the others do not need.
const TURN_TIME: Duration = Duration::from_secs(3);
/// So many turns begin before the runtime's other tasks run again.
const BEGINNINGS_MAX: usize = 16;
/// A task that yields waits for its own thread, which the application may block. After this time, another thread continues it.
const YIELD_TIME: Duration = Duration::from_millis(250);

/// The turns of one client, which go to the resumes in order.
pub(crate) struct Turns {
    running: Arc<Semaphore>,
    beginning: Arc<Semaphore>,
}

/// Dropping this ends the turn.
pub(super) type Turn = Option<oneshot::Sender<()>>;

impl Default for Turns {
    fn default() -> Self {
        Self { running: Arc::new(Semaphore::new(TURNS_MAX)), beginning: Arc::new(Semaphore::new(BEGINNINGS_MAX)) }
    }
}

impl Turns {
    pub(super) fn take(&self) -> impl Future<Output = Turn> + use<> {
        let (grant, granted) = oneshot::channel();
        let (running, beginning) = (Arc::clone(&self.running), Arc::clone(&self.beginning));
        // A task holds the permit, because the application may never poll this subscription again.
        tokio::spawn(async move {
            let _permit = running.acquire().await;
            if grant.is_closed() {
                return;
            }
            let place = beginning.acquire().await;
            let _ = tokio::time::timeout(YIELD_TIME, tokio::task::yield_now()).await;
            drop(place);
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
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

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

    #[tokio::test]
    async fn other_task_runs_after_a_few_turns_of_a_crowd() {
        const CROWD: usize = 10_000;
        let (turns, begun) = (Turns::default(), Arc::new(AtomicUsize::new(0)));
        for _ in 0..CROWD {
            let (turn, begun) = (turns.take(), Arc::clone(&begun));
            tokio::spawn(async move {
                let _turn = turn.await;
                begun.fetch_add(1, Ordering::Relaxed);
            });
        }
        let other = tokio::spawn(async move {
            let mut before = 0;
            while before < CROWD {
                tokio::task::yield_now().await;
                let now = begun.load(Ordering::Relaxed);
                assert!(now - before <= 4 * BEGINNINGS_MAX, "{} turns began at once", now - before);
                before = now;
            }
        });
        other.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn turns_begin_beside_a_blocked_thread() {
        let block = |until: mpsc::Receiver<()>| async move { until.recv_timeout(Duration::from_secs(20)) };
        let ((free_first, first), (free_second, second)) = (mpsc::channel(), mpsc::channel());
        // While the first thread is blocked, all turns yield on the second one.
        tokio::spawn(block(first));
        let on_second = tokio::spawn(async move {
            let turns = Turns::default();
            let taken: Vec<_> = (0..BEGINNINGS_MAX).map(|_| turns.take()).collect();
            let handler = tokio::spawn(async move {
                free_first.send(()).unwrap();
                block(second).await
            });
            // The latest task of a thread runs first, and that must not be the handler.
            tokio::spawn(async {});
            (taken, handler)
        });
        let (taken, handler) = on_second.await.unwrap();
        for turn in taken {
            assert!(turn.await.is_some());
        }
        free_second.send(()).unwrap();
        handler.await.unwrap().unwrap();
    }
}

//! The task that reads a connection.
//!
//! In a busy process, a timer can expire while the node's answer waits in the socket. So a time-out first lets this task read.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use broky_net::http2::Broken;
use tokio::sync::{mpsc, oneshot};

/// A handle of the task.
pub(super) struct Reader(mpsc::UnboundedSender<oneshot::Sender<()>>);

impl Reader {
    /// Runs a connection until it ends.
    pub(super) fn spawn(
        address: &Arc<str>,
        running: impl Future<Output = Result<(), Broken>> + Send + 'static,
    ) -> Self {
        let peer = Arc::clone(address);
        let (asks, mut asked) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut running = pin!(running);
            let ended = loop {
                tokio::select! {
                    biased;
                    ended = &mut running => break ended,
                    Some(ask) = asked.recv() => drop(ask),
                }
            };
            if let Err(error) = ended {
                tracing::debug!(peer = &*peer, %error, "connection ended");
            }
        });
        Self(asks)
    }

    /// Waits until the task has had a turn, or has ended.
    pub(super) async fn catch_up(&self) {
        let (ask, answer) = oneshot::channel();
        let _ = self.0.send(ask);
        let _ = answer.await;
    }

    /// The result of `call`, unless it has not arrived within `limit`.
    pub(super) async fn within<T>(&self, limit: Duration, call: impl Future<Output = T>) -> Option<T> {
        let expiry = async {
            tokio::time::sleep(limit).await;
            self.catch_up().await;
        };
        tokio::select! {
            biased;
            result = call => Some(result),
            () = expiry => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::task::Poll;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_an_answer_that_has_not_arrived_times_out() {
        let limit = Duration::from_secs(3);
        let arrives_at = Instant::now() + limit / 2;
        let (answer, answered) = oneshot::channel();
        let mut answer = Some(answer);
        // The arrival wakes no task, as if the task waited behind thousands of others.
        let running = poll_fn(move |_| {
            answer.take_if(|_| Instant::now() >= arrives_at).into_iter().for_each(|it| it.send(7).unwrap());
            Poll::Pending
        });
        let reader = Reader::spawn(&"a:1".into(), running);
        assert_eq!(reader.within(limit, answered).await, Some(Ok(7)));
        assert_eq!(reader.within(limit, pending::<()>()).await, None);
    }
}

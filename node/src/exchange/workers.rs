//! The control thread's way to the workers of its node.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::worker::{Inbox, ToWorker};

/// How long the control thread waits for a worker's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The inboxes of the workers.
#[derive(Clone, Default, Debug)]
pub(crate) struct Workers(Arc<OnceLock<Vec<Inbox>>>);

impl Workers {
    pub(crate) fn start(&self, inboxes: Vec<Inbox>) {
        assert!(self.0.set(inboxes).is_ok(), "the workers start once");
    }

    pub(crate) fn have_started(&self) -> bool {
        self.0.get().is_some()
    }

    /// Empty until the workers have started.
    pub(crate) fn inboxes(&self) -> &[Inbox] {
        self.0.get().map(Vec::as_slice).unwrap_or_default()
    }

    pub(crate) fn send_to_all(&self, message: impl Fn() -> ToWorker) {
        for inbox in self.inboxes() {
            // The send fails only when the node stops.
            let _ = inbox.send(message());
        }
    }

    /// Sends a request, such as `ToWorker::Logs`, to each worker in turn, and returns the answers. `None` when a worker
    /// does not answer.
    pub(crate) async fn ask_all<T>(&self, question: impl Fn(oneshot::Sender<T>) -> ToWorker) -> Option<Vec<T>> {
        let mut answers = Vec::new();
        for inbox in self.inboxes() {
            answers.push(ask(inbox, &question).await?);
        }
        Some(answers)
    }
}

/// Sends a request to a worker, and returns the answer. `question` builds the request from the reply channel. `None`
/// when the worker does not answer within [`ANSWER_WITHIN`].
pub(crate) async fn ask<T>(inbox: &Inbox, question: impl FnOnce(oneshot::Sender<T>) -> ToWorker) -> Option<T> {
    let (answer, answered) = oneshot::channel();
    inbox.send(question(answer)).ok()?;
    tokio::time::timeout(ANSWER_WITHIN, answered).await.ok()?.ok()
}

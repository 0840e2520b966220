//! Helpers for the tasks of a thread.

use futures_util::FutureExt as _;
use tokio::task::JoinHandle;

/// Starts a task that no message passes. In a box, all such tasks share one copy of tokio's large code for a task.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Aborts a task when this value is dropped.
#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

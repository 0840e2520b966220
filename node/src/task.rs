//! Helpers for the tasks of a thread.

use tokio::task::JoinHandle;

/// Aborts a task when this value is dropped.
#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

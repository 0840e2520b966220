//! The tasks of a worker thread.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Starts a task on this thread.
///
/// The future goes into a box, so that all tasks have one type. Otherwise the compiler would generate and optimize
/// tokio's code for tasks again for each type of future.
pub(crate) fn spawn(task: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
    tokio::task::spawn_local::<Pin<Box<dyn Future<Output = ()>>>>(Box::pin(task))
}

/// Aborts a task when this value is dropped.
#[derive(Debug)]
pub(crate) struct AbortOnDrop(pub JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

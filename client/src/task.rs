//! Starts the background tasks of a client.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Starts a task on the current runtime.
///
/// The future goes into a box, so that all tasks have one type. Otherwise the compiler would generate and optimize
/// tokio's code for tasks again for each type of future.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn::<Pin<Box<dyn Future<Output = ()> + Send>>>(Box::pin(task))
}

/// Lets hyper start its tasks with [`spawn`].
#[derive(Clone, Copy)]
pub(crate) struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        spawn(task);
    }
}

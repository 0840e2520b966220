//! Runs the asynchronous part of a command.

/// Runs `work` on this thread. Afterwards it does not wait for blocking tasks, such as a request to a dead node,
/// because they may never end.
pub(crate) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(work);
    runtime.shutdown_background();
    outcome
}

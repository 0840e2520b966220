//! Runs the asynchronous part of a command.

/// Runs `work` on this thread, and abandons the blocking tasks that still run afterwards. Such a task may never end,
/// for example a request to a dead node, or a child process of `broky reply`.
pub(crate) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(work);
    runtime.shutdown_background();
    outcome
}

//! Runs the asynchronous part of a command.

use std::pin::Pin;

use tokio::runtime::Builder;

/// Runs `work` to completion on this thread. Does not wait for blocking tasks that are still running then, because they
/// may never end. Such a task can be a DNS lookup, a request to a dead node, or a child process of `broky reply`.
pub fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    block_on_with(&mut Builder::new_current_thread(), work)
}

/// Does the same as [`block_on`], on a runtime from `builder`.
pub fn block_on_with<T>(builder: &mut Builder, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = builder.enable_all().build()?;
    // Behind `dyn`, the commands share the code of `block_on`, instead of compiling a copy each.
    let work: Pin<Box<dyn Future<Output = _>>> = Box::pin(work);
    let outcome = runtime.block_on(work);
    runtime.shutdown_background();
    outcome
}

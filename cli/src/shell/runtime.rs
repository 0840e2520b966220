//! Runs the asynchronous part of a command.

use std::io;
use std::pin::{Pin, pin};

use anyhow::Context as _;
use tokio::runtime::Builder;

/// Runs `work` to completion on this thread. Does not wait for blocking tasks that are still running then, because they
/// may never end. Such a task can be a DNS lookup, a request to a dead node, or a child process of `broky reply`.
pub(crate) fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    block_on_with(&mut Builder::new_current_thread(), work)
}

/// Does the same as [`block_on`], on a runtime from `builder`.
pub(crate) fn block_on_with<T>(
    builder: &mut Builder,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut outcome = None;
    run(builder, pin!(async { outcome = Some(work.await) }))?;
    outcome.context("the work has not ended")?
}

/// This function is not generic, so that the compiler generates tokio's `block_on` only once.
fn run(builder: &mut Builder, work: Pin<&mut dyn Future<Output = ()>>) -> io::Result<()> {
    let runtime = builder.enable_all().build()?;
    runtime.block_on(work);
    runtime.shutdown_background();
    Ok(())
}

//! `broky lock`: runs a command while this process holds a lock.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{Lock, LockError};
use broky_flags::push::parse_key;
use broky_shell::connect::NodeFlags;
use broky_shell::exit::{FAILED, INTERRUPTED, NOT_IN_TIME, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::process_tree::{ProcessTree, spawn};
use broky_shell::runtime::block_on;
use broky_shell::signals::{Ending, Signals};
use broky_shell::units::parse_time;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use rustix::process::Signal;

use crate::guard::{GRACE_MAX, exit_code, send, start_guard, stop};

#[derive(Debug, clap::Args)]
pub(crate) struct LockArgs {
    /// The key of the lock.
    #[arg(value_parser = OsStringValueParser::new().try_map(parse_key))]
    key: OsString,
    /// The command and its arguments. Its variable BROKY_FENCE has a number that is higher for each later holder.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// How long a holder that is dead, paused or cut off keeps the lock: 100ms to 1d.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    lease: Duration,
    /// Wait this long for a lock that is in use. Default: end at once, with code 75.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    wait: Option<Duration>,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

/// Ends with the exit code of the command.
pub(crate) fn run(args: &LockArgs) -> anyhow::Result<()> {
    if !(100..=86_400_000).contains(&args.lease.as_millis()) {
        return Err(fail(USAGE, "--lease must lie between 100ms and 1d"));
    }
    block_on(async {
        let mut signals = Signals::of_command()?;
        let lock = tokio::select! {
            lock = take(args) => lock?,
            _ = signals.next() => return Err(fail(INTERRUPTED, "interrupted")),
        };
        let outcome = supervise(args, &lock, &mut signals).await;
        tokio::select! {
            () = lock.release() => {}
            _ = signals.next() => {}
        }
        outcome
    })
}

async fn take(args: &LockArgs) -> anyhow::Result<Lock> {
    let client = args.nodes.reach().connect().await?;
    let taken = client.lock(args.key.as_bytes().to_vec()).lease(args.lease).wait(args.wait.unwrap_or_default()).await;
    taken.map_err(|error| fail(if error == LockError::InUse { NOT_IN_TIME } else { FAILED }, error))
}

/// Runs the command. None of its processes is left afterwards.
async fn supervise(args: &LockArgs, lock: &Lock, signals: &mut Signals<Ending>) -> anyhow::Result<()> {
    let (program, arguments) = args.command.split_first().context("no command")?;
    // A lock is lost a tenth of its lease before another process can take it.
    let grace = GRACE_MAX.min(args.lease / 20);
    // Each lock has a variable of its own, because the command can take another lock.
    let mark = format!("BROKY_LOCK_{}_{}", std::process::id(), lock.fence());
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env(&mark, "1")
        .env("BROKY_SERVER", args.nodes.server.join(","))
        .env("BROKY_FENCE", lock.fence().to_string());
    let mut guard = start_guard(&mark, grace)?;
    let (mut processes, ended) = ProcessTree::track(|| spawn(&mut command))?;
    let (first, mut ended) = ended.with_context(|| format!("cannot start {}", program.display())).or_exit(FAILED)?;
    // Without its guard, the command still runs.
    let _ = writeln!(guard, "{}", first.as_raw_nonzero());
    let status = loop {
        tokio::select! {
            biased;
            () = lock.lost() => break None,
            status = &mut ended => {
                let status = status??;
                break lock.is_held().then_some(status);
            }
            ending = signals.next() => match ending {
                // The terminal has sent Ctrl-C to the command too.
                Ending::Interrupt if io::stdin().is_terminal() || io::stderr().is_terminal() => {}
                Ending::Interrupt => send(&mut processes, Signal::INT),
                Ending::Terminate => send(&mut processes, Signal::TERM),
            },
        }
    };
    stop(processes, grace).await;
    let _ = writeln!(guard);
    let status = status
        .ok_or_else(|| fail(UNAVAILABLE, "the lock was lost while the command ran, so the command is stopped"))?;
    match exit_code(status) {
        0 => Ok(()),
        code => Err(fail(code, format!("the command failed: {status}"))),
    }
}

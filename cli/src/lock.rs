//! `broky lock`: runs a command while this process holds a lock.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, PipeWriter, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use broky_client::{Lock, LockError};
use broky_shell::connect::NodeFlags;
use broky_shell::exit::{FAILED, INTERRUPTED, NOT_IN_TIME, OrExit as _, UNAVAILABLE, USAGE, fail};
use broky_shell::process_tree::{ProcessTree, spawn};
use broky_shell::runtime::block_on;
use broky_shell::signals::{Ending, Signals};
use broky_shell::units::parse_time;
use rustix::process::{Pid, Signal};
use tokio::time::Instant;

/// How often to check whether the command's processes have ended.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// The longest time between SIGTERM and SIGKILL.
const GRACE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct LockArgs {
    /// The key of the lock.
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

/// The arguments that the guard passes after the death of `broky lock`.
#[derive(Debug, clap::Args)]
pub(crate) struct StopOrphansArgs {
    /// The variable that all processes of the command have inherited.
    mark: String,
    /// The time between SIGTERM and SIGKILL, in milliseconds.
    grace_ms: u64,
    /// The id of the command's first process.
    #[arg(value_parser = clap::value_parser!(i32).range(2..))]
    first: Option<i32>,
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

/// Stops the command of a killed `broky lock`.
pub(crate) fn stop_orphans(args: &StopOrphansArgs) -> anyhow::Result<()> {
    let processes = ProcessTree::left_behind(args.first.and_then(Pid::from_raw), &args.mark);
    block_on(async {
        stop(processes, GRACE_MAX.min(Duration::from_millis(args.grace_ms))).await;
        Ok(())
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
            status = &mut ended => break Some(status??).filter(|_| lock.is_held()),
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
    match status.code().or(status.signal().map(|signal| 128 + signal)).and_then(|code| u8::try_from(code).ok()) {
        Some(0) => Ok(()),
        code => Err(fail(code.unwrap_or(FAILED), format!("the command failed: {status}"))),
    }
}

/// Starts a process that stops the command when this one is killed. It reads the command's id, and then waits for another line.
///
/// The guard is a shell, so it is small, and survives a signal to all processes with the name `broky`.
fn start_guard(mark: &str, grace: Duration) -> io::Result<PipeWriter> {
    // When the program has been removed meanwhile, at least the first process gets SIGTERM.
    let script = r#"read -r id; read -r _ || "$0" stop-orphans "$@" $id || kill $id"#;
    let program = std::env::current_exe().unwrap_or_else(|_| "broky".into());
    let (reader, writer) = io::pipe()?;
    let mut guard = Command::new("sh");
    guard.args(["-c", script]).arg(program).args([mark, &grace.as_millis().to_string()]).process_group(0);
    guard.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(|_| writer)
}

/// Sends SIGTERM, and SIGKILL after `grace`.
async fn stop(mut processes: ProcessTree, grace: Duration) {
    let deadline = Instant::now() + grace;
    processes.forget_orphans();
    send(&mut processes, Signal::TERM);
    while !processes.is_empty() {
        tokio::time::sleep(CHECK_EVERY.min(grace)).await;
        send(&mut processes, if Instant::now() < deadline { Signal::CONT } else { Signal::KILL });
    }
}

fn send(processes: &mut ProcessTree, signal: Signal) {
    // After a failure, the known processes stay.
    let _ = processes.refresh();
    processes.signal(signal);
}

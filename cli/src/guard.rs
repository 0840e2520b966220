//! Stops all processes of the command that `broky lock` or `broky chaos` runs, even after `kill -9` of `broky` itself.

use std::io::{self, PipeWriter};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use broky_shell::exit::FAILED;
use broky_shell::process_tree::ProcessTree;
use broky_shell::runtime::block_on;
use rustix::process::{Pid, Signal};
use tokio::time::Instant;

/// How often to check whether the command's processes have ended.
pub(crate) const CHECK_EVERY: Duration = Duration::from_millis(10);
/// The longest time between SIGTERM and SIGKILL.
pub(crate) const GRACE_MAX: Duration = Duration::from_secs(5);

/// The arguments that the guard passes after the death of `broky lock` or `broky chaos`.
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

/// Stops the command of a killed `broky lock` or `broky chaos`.
pub(crate) fn stop_orphans(args: &StopOrphansArgs) -> anyhow::Result<()> {
    let processes = ProcessTree::left_behind(args.first.and_then(Pid::from_raw), &args.mark);
    block_on(async {
        stop(processes, GRACE_MAX.min(Duration::from_millis(args.grace_ms))).await;
        Ok(())
    })
}

/// Starts a process that stops the command when this one is killed. It reads the command's id, and then waits for another line.
///
/// The guard is a shell, so it is small, and survives a signal to all processes with the name `broky`.
pub(crate) fn start_guard(mark: &str, grace: Duration) -> io::Result<PipeWriter> {
    // When the program has been removed meanwhile, at least the first process gets SIGTERM.
    let script = r#"read -r id; read -r _ || "$0" stop-orphans "$@" $id || kill $id"#;
    let program = std::env::current_exe().unwrap_or_else(|_| "broky".into());
    let (reader, writer) = io::pipe()?;
    let mut guard = Command::new("sh");
    guard.args(["-c", script]).arg(program).args([mark, &grace.as_millis().to_string()]).process_group(0);
    guard.stdin(reader).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(|_| writer)
}

/// Sends SIGTERM, and SIGKILL after `grace`.
pub(crate) async fn stop(mut processes: ProcessTree, grace: Duration) {
    let deadline = Instant::now() + grace;
    processes.forget_orphans();
    send(&mut processes, Signal::TERM);
    while !processes.is_empty() {
        tokio::time::sleep(CHECK_EVERY.min(grace)).await;
        send(&mut processes, if Instant::now() < deadline { Signal::CONT } else { Signal::KILL });
    }
}

pub(crate) fn send(processes: &mut ProcessTree, signal: Signal) {
    // After a failure, the known processes stay.
    let _ = processes.refresh();
    processes.signal(signal);
}

/// The code that a shell reports for a command with this status.
pub(crate) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED)
}

//! `--then COMMAND`: a shell command that starts once the subscription is active.
//!
//! A script that starts `broky sub` in the background and then pushes would miss the first messages, because the
//! subscription needs a moment to start. With `--then`, the command that pushes cannot start too early.

use std::io;
use std::os::fd::AsFd as _;

use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use broky_shell::exit::{FAILED, OrExit as _, fail};
use broky_shell::process_tree::{ProcessTree, spawn};
use broky_shell::say;
use broky_shell::signals::{Ending, Signals};
use rustix::process::Signal;
use tokio::sync::oneshot;

/// How often [`Then::stop`] checks whether the command's processes have ended.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The command of `--then`, if there is one.
#[derive(Default)]
pub(super) struct Then {
    /// Receives the exit status of the command. `None` without a command, and after the status was taken.
    ended: Option<oneshot::Receiver<io::Result<ExitStatus>>>,
    /// The command's processes, for [`Then::stop`]. They are tracked only with `--exclusive`, and only until the
    /// command has succeeded.
    processes: Option<ProcessTree>,
}

impl Then {
    /// Starts a shell command, with `BROKY_SERVER` set to `servers`. The command's stdout is the stderr of `sub`,
    /// because the stdout of `sub` carries only messages.
    pub(super) fn start(command: &str, servers: &[String], stdin: Stdio) -> anyhow::Result<Self> {
        let start = || {
            let stdout = io::stderr().as_fd().try_clone_to_owned()?;
            let mut shell = Command::new("sh");
            shell.args(["-c", command]).env("BROKY_SERVER", servers.join(",")).stdin(stdin).stdout(stdout);
            Ok::<_, io::Error>(Self { ended: Some(spawn(&mut shell)?.1), processes: None })
        };
        start().context("cannot start the command of --then").or_exit(FAILED)
    }

    /// Does the same as [`Then::start`], and tracks the command's processes for [`Then::stop`].
    pub(super) fn start_locked(command: &str, servers: &[String], stdin: Stdio) -> anyhow::Result<Self> {
        let tracked = ProcessTree::track(|| Self::start(command, servers, stdin));
        let (processes, then) = tracked.context("cannot track the processes of --then").or_exit(FAILED)?;
        Ok(Self { processes: Some(processes), ..then? })
    }

    pub(super) fn is_running(&self) -> bool {
        self.ended.is_some()
    }

    /// Forwards the signal `ending` to all processes of the command, and waits until they have ended. When `sub`
    /// receives a second signal, the processes get SIGTERM. After a third signal, they get SIGKILL.
    pub(super) async fn stop(&mut self, ending: Ending, signals: &mut Signals<Ending>) {
        let Some(mut processes) = self.processes.take() else { return };
        let first = match ending {
            Ending::Interrupt => Signal::INT,
            Ending::Terminate => Signal::TERM,
        };
        // Escalate to SIGKILL only when `sub` gets a third signal. Programs such as `timeout` send two signals for one
        // stop request. SIGKILL on the second would leave the command no time to exit cleanly.
        for (signal, next) in [(first, "SIGTERM"), (Signal::TERM, "SIGKILL")] {
            if self.is_gone(&mut processes) {
                return;
            }
            processes.signal(signal);
            say!("broky: waiting for the command of --then to end; another signal sends {next} to the command");
            while tokio::time::timeout(CHECK_EVERY, signals.next()).await.is_err() {
                if self.is_gone(&mut processes) {
                    return;
                }
            }
        }
        processes.forget_orphans();
        // Repeat SIGKILL until no process is left. One round can miss a child that was started after `processes` was
        // last refreshed.
        while !self.is_gone(&mut processes) {
            processes.signal(Signal::KILL);
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    /// Refreshes `processes`, and returns whether the shell and all tracked processes have ended.
    fn is_gone(&self, processes: &mut ProcessTree) -> bool {
        // After a failure, the known processes stay, and the next call tries again.
        let _ = processes.refresh();
        processes.is_empty() && !self.ended.as_ref().is_some_and(oneshot::Receiver::is_empty)
    }

    /// Waits until the command has ended. Cancelling this call does not lose the result.
    ///
    /// # Errors
    /// When the command failed.
    pub(super) async fn ended(&mut self) -> anyhow::Result<()> {
        let Some(ended) = &mut self.ended else { return Ok(()) };
        let status = ended.await;
        self.ended = None;
        let status = status.map_err(io::Error::other).flatten().context("cannot wait for --then").or_exit(FAILED)?;
        if !status.success() {
            return Err(fail(FAILED, format!("the command of --then failed: {status}")));
        }
        self.processes = None;
        Ok(())
    }
}

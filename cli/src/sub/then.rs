//! `--then COMMAND`: a shell command that starts once the subscription is active.
//!
//! A script that starts `broky sub` in the background and then pushes would miss the first messages, because the
//! subscription needs a moment to start. With `--then`, the command that pushes cannot start too early.

use std::io;
use std::os::fd::AsFd as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal};
use tokio::sync::oneshot;

use super::process_tree::ProcessTree;
use crate::exit::{FAILED, OrExit as _, fail};
use crate::signals::{Ending, Signals};

/// How often [`Then::stop`] checks whether the command's processes have ended.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The command of `--then`, if there is one.
#[derive(Default)]
pub(super) struct Then {
    /// The result of the command, once it has ended. `None` when there is no running command.
    ended: Option<oneshot::Receiver<io::Result<ExitStatus>>>,
    shell: Option<Pid>,
}

impl Then {
    /// Starts a command. `broky` commands in it use the same servers. The command's stdout is the stderr of `sub`,
    /// because the stdout of `sub` carries only messages.
    pub(super) fn start(command: &str, servers: &[String], stdin: Stdio) -> anyhow::Result<Self> {
        let start = || {
            let stdout = io::stderr().as_fd().try_clone_to_owned()?;
            let mut shell = Command::new("sh");
            shell.args(["-c", command]).env("BROKY_SERVER", servers.join(",")).stdin(stdin).stdout(stdout);
            let mut child = shell.spawn()?;
            let shell = Some(Pid::from_child(&child));
            let (tell, ended) = oneshot::channel();
            let wait = move || {
                // An error means that `sub` has already ended.
                let _ = tell.send(child.wait());
            };
            std::thread::Builder::new().name("broky-then".to_owned()).spawn(wait)?;
            Ok::<_, io::Error>(Self { ended: Some(ended), shell })
        };
        start().context("cannot start the command of --then").or_exit(FAILED)
    }

    pub(super) fn is_running(&self) -> bool {
        self.ended.is_some()
    }

    /// Sends a signal to all processes of the command, and waits until they have ended. Also forwards later signals.
    pub(super) async fn stop(&mut self, ending: Ending, signals: &mut Signals<Ending>) {
        // Send no signal after the shell has ended: another process may have its process id by then.
        let is_alive = self.ended.as_ref().is_some_and(oneshot::Receiver::is_empty);
        let Some(shell) = self.shell.filter(|_| is_alive) else { return };
        let signal = |ending| match ending {
            Ending::Interrupt => Signal::INT,
            Ending::Terminate => Signal::TERM,
        };
        let mut processes = ProcessTree::new(shell);
        processes.signal(signal(ending));
        while self.is_running() || !processes.is_empty() {
            tokio::select! {
                ending = signals.next() => processes.signal(signal(ending)),
                _ = self.ended(), if self.is_running() => {}
                () = tokio::time::sleep(CHECK_EVERY) => {}
            }
            processes.refresh();
        }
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
        if status.success() { Ok(()) } else { Err(fail(FAILED, format!("the command of --then failed: {status}"))) }
    }
}

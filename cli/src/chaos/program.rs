//! The user's command: its variables, its start, and the end of all its processes.

use std::ffi::OsString;
use std::io::{self, PipeWriter, Write as _};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::Context as _;
use broky_shell::exit::{FAILED, Failure, fail};
use broky_shell::process_tree::{ProcessTree, spawn};
use rustix::process::Signal;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::guard::{CHECK_EVERY, send, start_guard, stop};
use crate::local::Nodes;

/// The time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);
/// The exit code of shells for a command that cannot run.
const CANNOT_RUN: u8 = 126;
/// The exit code of shells for a command that does not exist.
const NOT_FOUND: u8 = 127;
/// These variables belong to the user's own cluster. The local one has neither TLS nor users.
const CREDENTIALS: [&str; 6] =
    ["BROKY_TLS", "BROKY_TLS_CA", "BROKY_TLS_CERT", "BROKY_TLS_KEY", "BROKY_TOKEN", "BROKY_TOKEN_FILE"];

/// The exit status of the command's first process.
type Status = io::Result<ExitStatus>;

/// The command did not start again after a crash, for example because its file is gone. That ends the run.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub(super) struct RestartError(anyhow::Error);

impl RestartError {
    /// The exit code that the same failure of the first start has.
    pub(super) fn code(&self) -> u8 {
        self.0.downcast_ref::<Failure>().map_or(FAILED, |failure| failure.code)
    }
}

pub(super) struct Program {
    pub processes: ProcessTree,
    launch: Launch,
    guard: PipeWriter,
    /// Passes the exit status on.
    watcher: JoinHandle<()>,
}

/// All that a start of the command needs.
#[derive(Clone)]
struct Launch {
    words: Vec<OsString>,
    mark: String,
    ended: mpsc::UnboundedSender<Status>,
}

impl Program {
    /// Starts the command. When this process is killed, a guard stops all processes that have the variable `mark`.
    pub(super) fn start(
        words: &[OsString],
        nodes: &Nodes,
        mark: &str,
    ) -> anyhow::Result<(Self, mpsc::UnboundedReceiver<Status>)> {
        let (ended, status) = mpsc::unbounded_channel();
        let launch = Launch { words: words.to_vec(), mark: mark.to_owned(), ended };
        Ok((launch.start(nodes)?, status))
    }

    /// Kills all processes of the command, and starts it again. That end has no exit status.
    pub(super) async fn crash(&mut self, nodes: &Nodes) -> Result<(), RestartError> {
        self.watcher.abort();
        self.processes.forget_orphans();
        send(&mut self.processes, Signal::KILL);
        while !self.processes.is_empty() {
            tokio::time::sleep(CHECK_EVERY).await;
            send(&mut self.processes, Signal::KILL);
        }
        let next = self.launch.clone().start(nodes).map_err(RestartError)?;
        let _ = writeln!(self.guard);
        *self = next;
        Ok(())
    }

    /// Stops the remaining processes of the command, and then the guard.
    pub(super) async fn stop(mut self) {
        stop(self.processes, GRACE).await;
        let _ = writeln!(self.guard);
    }
}

impl Launch {
    fn start(self, nodes: &Nodes) -> anyhow::Result<Program> {
        let (program, arguments) = self.words.split_first().context("no command")?;
        let mut command = Command::new(program);
        command.args(arguments).env(&self.mark, "1").env("BROKY_SERVER", nodes.servers().join(","));
        command.envs(nodes.iter().next().map(|node| ("BROKY_ADMIN", &node.admin)));
        for name in CREDENTIALS {
            command.env_remove(name);
        }
        let mut guard = start_guard(&self.mark, GRACE).context("cannot start sh")?;
        let (processes, started) = ProcessTree::track(|| spawn(&mut command))?;
        let (first, status) = started.map_err(|error| {
            let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { CANNOT_RUN };
            fail(code, format!("cannot start {}: {error}", program.display()))
        })?;
        // Without its guard, the command still runs.
        let _ = writeln!(guard, "{}", first.as_raw_nonzero());
        let watcher = tokio::spawn(pass_on(status, self.ended.clone()));
        Ok(Program { processes, launch: self, guard, watcher })
    }
}

async fn pass_on(status: oneshot::Receiver<Status>, ended: mpsc::UnboundedSender<Status>) {
    // The send fails when the run has ended for another reason.
    let _ = ended.send(status.await.unwrap_or_else(|error| Err(io::Error::other(error))));
}

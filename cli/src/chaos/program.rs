//! The user's command: its variables, its start, and the end of all its processes.

use std::ffi::OsString;
use std::io::{self, PipeWriter, Write as _};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::Context as _;
use broky_shell::exit::fail;
use broky_shell::process_tree::{ProcessTree, spawn};
use tokio::sync::oneshot;

use crate::guard::{start_guard, stop};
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

pub(super) struct Program {
    pub processes: ProcessTree,
    /// The exit status of the first process.
    pub ended: oneshot::Receiver<io::Result<ExitStatus>>,
    guard: PipeWriter,
}

impl Program {
    /// Starts the command. When this process is killed, a guard stops all processes that have the variable `mark`.
    pub(super) fn start(words: &[OsString], nodes: &Nodes, mark: &str) -> anyhow::Result<Self> {
        let (program, arguments) = words.split_first().context("no command")?;
        let mut command = Command::new(program);
        command.args(arguments).env(mark, "1").env("BROKY_SERVER", nodes.servers().join(","));
        command.envs(nodes.iter().next().map(|node| ("BROKY_ADMIN", &node.admin)));
        for name in CREDENTIALS {
            command.env_remove(name);
        }
        let mut guard = start_guard(mark, GRACE).context("cannot start sh")?;
        let (processes, started) = ProcessTree::track(|| spawn(&mut command))?;
        let (first, ended) = started.map_err(|error| {
            let code = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { CANNOT_RUN };
            fail(code, format!("cannot start {}: {error}", program.display()))
        })?;
        // Without its guard, the command still runs.
        let _ = writeln!(guard, "{}", first.as_raw_nonzero());
        Ok(Self { processes, ended, guard })
    }

    /// Stops the remaining processes of the command, and then the guard.
    pub(super) async fn stop(mut self) {
        stop(self.processes, GRACE).await;
        let _ = writeln!(self.guard);
    }
}

//! One process of a node, as a child of the harness. The process is killed when its [`Process`] value is dropped, and
//! when the harness dies.
//!
//! A killed harness must leave no nodes behind. The kernel can signal a process when its parent dies, but only the
//! process itself can request this signal. So the harness starts a second copy of itself ([`leash`]). The copy requests
//! the signal and then executes the node's binary, under the same pid.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, getppid, kill_process};

use super::runner::{Life, Order};
use crate::error::HarnessError;
use crate::linux;

/// With this first argument, a copy of the harness replaces itself with a node (see [`leash`]).
const LEASH: &str = "--leash";

/// A running process.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
}

impl Process {
    /// Starts `binary` with these arguments. The output of the process goes to `log`.
    ///
    /// # Errors
    /// When the process cannot be created. A missing `binary` causes no error here, but the process ends early.
    pub(super) fn start(binary: &Path, arguments: &[String], log: File) -> io::Result<Self> {
        // Start a copy of the harness, which becomes the node (see `leash`). `/proc/self/exe` always refers to the
        // running executable, even if a new build has replaced the file at its original path.
        let mut command = Command::new("/proc/self/exe");
        command.arg(LEASH).arg(std::process::id().to_string()).arg(binary).args(arguments);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(Self { child: command.spawn()? })
    }
}

impl Life for Process {
    fn pid(&self) -> u32 {
        self.child.id()
    }

    fn order(&mut self, order: Order) -> Result<(), HarnessError> {
        let signal = match order {
            Order::Kill => Signal::KILL,
            Order::Terminate => Signal::TERM,
            Order::Pause => Signal::STOP,
            Order::Resume => Signal::CONT,
        };
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid {
            // Even if the child has already exited, the signal cannot hit another process. The kernel keeps a child's
            // pid reserved until the parent has collected its exit status.
            let _ = kill_process(pid, signal);
        }
        Ok(())
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    fn wait(&mut self) -> Result<(), HarnessError> {
        self.child.wait().map(|_| ()).map_err(HarnessError::io("wait for the end of a process"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may already have ended, so ignore errors.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// If the first argument of this process is `--leash`, executes the node's binary in place of this program. The kernel
/// kills that node when the harness dies. Without `--leash`, the function does nothing. Every program that uses a
/// [`super::Supervisor`] must call this function first in `main`.
///
/// # Errors
/// When the node's binary cannot be executed, or when the harness has already ended.
pub fn leash() -> io::Result<()> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_none_or(|first| first != LEASH) {
        return Ok(());
    }
    let parent = arguments.next().and_then(|parent| parent.to_str()?.parse().ok()).and_then(Pid::from_raw);
    let binary = arguments.next().unwrap_or_default();
    linux::die_with_parent()?;
    if getppid() != parent {
        return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the harness is gone already"));
    }
    Err(Command::new(binary).args(arguments.collect::<Vec<OsString>>()).exec())
}

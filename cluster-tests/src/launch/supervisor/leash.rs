//! Starts the process of a node so that it ends when the harness dies.
//!
//! A killed harness must leave no nodes behind. The kernel can signal a process when its parent dies, but only the
//! process itself can request this signal. So the harness starts a second copy of itself ([`leash`]). The copy requests
//! the signal and then executes the node's binary, under the same pid.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, getppid};

use crate::launch::Child;
use crate::linux;

/// With this first argument, a copy of the harness replaces itself with a node (see [`leash`]).
const LEASH: &str = "--leash";

/// Starts `binary` with these arguments. The output of the process goes to `log`.
///
/// # Errors
/// When the process cannot be created. A missing `binary` causes no error here, but the process ends early.
pub(super) fn spawn(binary: &Path, arguments: &[String], log: File) -> io::Result<Child> {
    // `/proc/self/exe` always refers to the running executable, even if a new build has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg(LEASH).arg(std::process::id().to_string()).arg(binary).args(arguments);
    command.env("BROKY_ADMIN_TOKEN", crate::program::admin::ADMIN_TOKEN);
    Child::spawn(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log))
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

//! A child process that does not outlive its owner.

use std::io;
use std::process::{Command, ExitStatus};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// A running process. Dropping this value kills it.
#[derive(Debug)]
pub struct Child(pub std::process::Child);

impl Child {
    /// Starts a command.
    ///
    /// # Errors
    /// When the process cannot be created.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(Self)
    }

    /// Sends a signal. The kernel reserves the id of an ended process until [`Child::ended`] has reported the end.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Whether all threads have stopped since the last call. They continue for a moment after SIGSTOP.
    pub(crate) fn has_stopped(&self) -> bool {
        let this = WaitId::Pid(Pid::from_child(&self.0));
        waitid(this, WaitIdOptions::STOPPED | WaitIdOptions::NOHANG).unwrap().is_some()
    }

    /// The exit status. `None` while the process runs.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().unwrap()
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // An error means that the process has already ended.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

//! Controls one process of a container, from its start to its end.
//!
//! Docker commands start, pause, resume and kill the process. The harness is not the parent of the process, so it
//! cannot detect the exit with the system call `wait`. It polls a pidfd (a file descriptor for a process) instead. The
//! pidfd reports the exit at once, whereas Docker can notice it much later.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal};

use super::super::runner::Life;
use super::engine::Engine;
use crate::error::HarnessError;
use crate::linux;

/// Time limit for a process to end after SIGKILL. The limit is long, because the machine and the Docker engine may be
/// busy.
const KILL_LIMIT: Duration = Duration::from_secs(30);
/// Time limit for Docker to notice the end of a process.
const NOTICED_LIMIT: Duration = Duration::from_secs(30);
/// Interval between two queries to Docker.
const PERIOD: Duration = Duration::from_millis(20);
/// When a signal ended a process, the exit code that Docker reports is the number of the signal plus this value.
const SIGNAL_BASE: i32 = 128;

/// A running process of a container.
#[derive(Debug)]
pub(super) struct Container {
    engine: Engine,
    id: String,
    name: String,
    pid: u32,
    handle: OwnedFd,
}

impl Container {
    /// Starts a stopped container. The output of the container goes to the file `log`.
    ///
    /// # Errors
    /// When the container does not start, has already ended, or runs on another machine.
    pub(super) fn start(engine: &Engine, id: &str, name: &str, log: &Path) -> Result<Self, HarnessError> {
        // Docker does not start a container that it still considers running. So wait until Docker has noticed the end
        // of the previous process.
        exit_code(engine, id)?;
        engine.docker(&["start", id])?;
        let state = engine.inspect(id)?.state;
        let what = format!("find the process of {name} on this machine");
        let raw = i32::try_from(state.pid).ok().and_then(Pid::from_raw);
        let pid = raw.ok_or_else(|| HarnessError::answer(&*what, format!("it ended with {}", state.exit_code)))?;
        let handle = linux::process_handle(pid).map_err(HarnessError::io(what))?;
        follow(id, &state.started_at, log).map_err(HarnessError::io(format!("read the log of {name}")))?;
        Ok(Self { engine: engine.clone(), id: id.to_owned(), name: name.to_owned(), pid: state.pid, handle })
    }

    /// Whether the process has ended, or ends within `limit`.
    fn is_gone(&self, limit: Duration) -> bool {
        let limit = Timespec::try_from(limit).ok();
        let mut handles = [PollFd::new(&self.handle, PollFlags::IN)];
        // When a signal interrupts `poll`, the function treats the process as running.
        poll(&mut handles, limit.as_ref()).is_ok_and(|count| count > 0)
    }
}

impl Life for Container {
    fn pid(&self) -> u32 {
        self.pid
    }

    fn signal(&mut self, signal: Signal) -> Result<(), HarnessError> {
        if self.is_gone(Duration::ZERO) {
            return Ok(());
        }
        match signal {
            Signal::KILL => {
                let (engine, id) = (self.engine.clone(), self.id.clone());
                // `docker kill` waits until the process has ended. Use a thread, because the caller may have to kill
                // other nodes at the same time.
                std::thread::spawn(move || engine.docker(&["kill", &id]));
                Ok(())
            }
            Signal::STOP => self.engine.docker(&["pause", &self.id]).map(|_| ()),
            Signal::CONT => self.engine.docker(&["unpause", &self.id]).map(|_| ()),
            _ => self.engine.docker(&["kill", "--signal", &signal.as_raw().to_string(), &self.id]).map(|_| ()),
        }
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        if !self.is_gone(Duration::ZERO) {
            return None;
        }
        let code = exit_code(&self.engine, &self.id).unwrap_or_default();
        Some(status_of(code))
    }

    fn wait(&mut self) -> Result<(), HarnessError> {
        let (begun, what) = (Instant::now(), format!("{} ends after docker kill", self.name));
        while begun.elapsed() < KILL_LIMIT {
            if self.is_gone(KILL_LIMIT.saturating_sub(begun.elapsed())) {
                return Ok(());
            }
        }
        Err(HarnessError::Late { what, limit: KILL_LIMIT, seen: format!("process {} lives", self.pid) })
    }
}

/// The exit code of a container's latest process. Waits until Docker has noticed the end of the process. Returns 0 when
/// the container has never run.
fn exit_code(engine: &Engine, id: &str) -> Result<i32, HarnessError> {
    let begun = Instant::now();
    loop {
        let state = engine.inspect(id)?.state;
        if !state.running {
            return Ok(state.exit_code);
        }
        if begun.elapsed() > NOTICED_LIMIT {
            let (what, seen) = (format!("Docker knows of the end of {id}"), "it runs".to_owned());
            return Err(HarnessError::Late { what, limit: NOTICED_LIMIT, seen });
        }
        std::thread::sleep(PERIOD);
    }
}

/// Converts an exit code from Docker to the exit status of the process.
fn status_of(code: i32) -> ExitStatus {
    ExitStatus::from_raw(if code > SIGNAL_BASE { code - SIGNAL_BASE } else { code << 8 })
}

/// Copies the output of a container's process to a file until the process ends.
fn follow(id: &str, since: &str, log: &Path) -> std::io::Result<()> {
    let file = File::create(log)?;
    let mut command = Command::new("docker");
    command.args(["logs", "--follow", "--since", since, id]).stdin(Stdio::null());
    let mut child = command.stdout(file.try_clone()?).stderr(file).spawn()?;
    std::thread::spawn(move || child.wait());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_above_128_is_a_signal() {
        assert_eq!((status_of(137).signal(), status_of(137).code()), (Some(9), None));
        assert_eq!((status_of(78).signal(), status_of(78).code()), (None, Some(78)));
        assert!(status_of(0).success());
    }
}

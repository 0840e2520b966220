//! The system calls of the harness that only Linux has. On other systems they fail, and [`require`] says so in advance.

use std::io;

pub(crate) use self::calls::{die_with_parent, process_handle};

/// Checks that this system can run the supervisor and the fault proxy.
///
/// # Errors
/// When this system is not Linux.
pub fn require() -> io::Result<()> {
    if cfg!(target_os = "linux") { Ok(()) } else { Err(unsupported()) }
}

fn unsupported() -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "this program needs Linux; run it in a Linux container or virtual machine",
    )
}

#[cfg(target_os = "linux")]
mod calls {
    use std::io;
    use std::os::fd::OwnedFd;

    use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, set_parent_process_death_signal};

    /// Makes the kernel kill this process when the thread that started it ends.
    pub(crate) fn die_with_parent() -> io::Result<()> {
        Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
    }

    /// Opens a file descriptor that becomes readable when the process ends.
    pub(crate) fn process_handle(pid: Pid) -> io::Result<OwnedFd> {
        Ok(pidfd_open(pid, PidfdFlags::empty())?)
    }
}

#[cfg(not(target_os = "linux"))]
mod calls {
    use std::io;
    use std::os::fd::OwnedFd;

    pub(crate) fn die_with_parent() -> io::Result<()> {
        Err(super::unsupported())
    }

    pub(crate) fn process_handle(_: rustix::process::Pid) -> io::Result<OwnedFd> {
        Err(super::unsupported())
    }
}

//! Finds all processes of a shell command that `broky sub` runs, in order to signal each of them.
//!
//! A shell does not forward signals to its children. Signalling a separate process group would reach them, but such a
//! group cannot read from the terminal. So this module finds the descendants in the list of all processes.
//!
//! On Linux, this process adopts the command's orphans, so they stay descendants. Elsewhere, an orphan cannot be found
//! or signalled. But it inherits the end of a pipe, which shows that it still runs.

use std::io::{self, PipeReader};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, getpid, kill_process};

use crate::shell::platform::platform;

/// The descendants of this process, except those that already ran before [`ProcessTree::track`].
pub(super) struct ProcessTree {
    /// The known processes, parents first.
    known: Vec<Pid>,
    /// Descendants that already ran before the shell command started, for example `tee` in `broky sub > >(tee log)`.
    inherited: Vec<Pid>,
    /// Without adoption: a pipe whose other end all processes of the command hold.
    orphans: Option<PipeReader>,
}

impl ProcessTree {
    /// Tracks the processes that `start` starts, and returns its result.
    pub(super) fn track<T>(start: impl FnOnce() -> T) -> io::Result<(Self, T)> {
        let adopts = platform().adopt_orphans()?;
        let mut before = Self { known: Vec::new(), inherited: Vec::new(), orphans: None };
        before.refresh()?;
        let pipe = (!adopts).then(io::pipe).transpose()?;
        if let Some((_, writer)) = &pipe {
            fcntl_setfd(writer, FdFlags::empty())?;
        }
        let started = start();
        let orphans = pipe.map(|(reader, _)| reader);
        Ok((Self { known: Vec::new(), inherited: before.known, orphans }, started))
    }

    /// Stops waiting for orphans that no signal can reach.
    pub(super) fn forget_orphans(&mut self) {
        self.orphans = None;
    }

    pub(super) fn signal(&self, signal: Signal) {
        for process in &self.known {
            // Ignore a failure, and signal the remaining processes. This one has just ended, or belongs to another
            // user.
            let _ = kill_process(*process, signal);
        }
    }

    /// Removes the processes that have ended, and adds new descendants.
    pub(super) fn refresh(&mut self) -> io::Result<()> {
        let living = platform().living_processes()?;
        for list in [&mut self.known, &mut self.inherited] {
            list.retain(|listed| living.iter().any(|(process, _)| process == listed));
        }
        let this = getpid();
        while let Some((child, _)) = living.iter().find(|(child, parent)| {
            let is_descendant = *parent == this || self.known.contains(parent);
            is_descendant && !self.known.contains(child) && !self.inherited.contains(child)
        }) {
            self.known.push(*child);
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        let is_open = |pipe| poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&Timespec::default())) != Ok(1);
        self.known.is_empty() && !self.orphans.as_ref().is_some_and(is_open)
    }
}

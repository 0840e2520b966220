//! Finds all processes of a command that `sub` or `lock` runs, in order to signal each of them.
//!
//! A shell does not forward signals to its children. Signalling a separate process group would reach them, but such a
//! group cannot read from the terminal. So this module finds the descendants in the list of all processes.
//!
//! On Linux, this process adopts the command's orphans, so they stay descendants. Elsewhere, an orphan cannot be found
//! or signalled. But it inherits the end of a pipe, which shows that it still runs.
//!
//! When the process that ran the command is dead, all its orphans belong to init. Another process then finds them by a
//! *mark*: a variable that they have inherited.

use std::io::{self, PipeReader};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};
use std::sync::{Mutex, PoisonError};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::sync::oneshot;

use crate::platform::platform;

/// The descendants of this process, except those that already ran before [`ProcessTree::track`].
pub struct ProcessTree {
    /// The known processes, parents first.
    known: Vec<Pid>,
    /// Descendants that already ran before the shell command started, for example `tee` in `broky sub > >(tee log)`.
    inherited: Vec<Pid>,
    /// Without adoption: a pipe whose other end all processes of the command hold.
    orphans: Option<PipeReader>,
    /// An assignment in the environment of the command's processes, if they are no descendants of this one.
    mark: Option<String>,
}

impl ProcessTree {
    /// Tracks the processes that `start` starts, and returns its result.
    pub fn track<T>(start: impl FnOnce() -> T) -> io::Result<(Self, T)> {
        let adopts = platform().adopt_orphans()?;
        let mut before = Self { known: Vec::new(), inherited: Vec::new(), orphans: None, mark: None };
        before.refresh()?;
        let pipe = (!adopts).then(io::pipe).transpose()?;
        if let Some((_, writer)) = &pipe {
            fcntl_setfd(writer, FdFlags::empty())?;
        }
        let started = start();
        let orphans = pipe.map(|(reader, _)| reader);
        Ok((Self { known: Vec::new(), inherited: before.known, orphans, mark: None }, started))
    }

    /// Tracks the command of a dead process: `first`, the processes whose variable `mark` is 1, and their descendants.
    pub fn left_behind(first: Option<Pid>, mark: &str) -> Self {
        Self { known: Vec::from_iter(first), inherited: Vec::new(), orphans: None, mark: Some(format!("{mark}=1")) }
    }

    /// Leaves out a child that this process has started for another purpose. Call this before the next refresh.
    pub fn exclude(&mut self, child: Pid) {
        self.inherited.push(child);
    }

    /// Stops waiting for orphans that no signal can reach.
    pub fn forget_orphans(&mut self) {
        self.orphans = None;
    }

    /// Sends a signal to each known process.
    pub fn signal(&self, signal: Signal) {
        for process in &self.known {
            // Ignore a failure, and signal the remaining processes. This one has just ended, or belongs to another
            // user.
            let _ = kill_process(*process, signal);
        }
    }

    /// Removes the processes that have ended, and adds new descendants.
    pub fn refresh(&mut self) -> io::Result<()> {
        if let Some(mark) = &self.mark {
            let mut marked = platform().processes_with(mark)?;
            marked.retain(|process| !self.known.contains(process));
            self.known.extend(marked);
        }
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

    /// Whether no process is known, and no orphan holds the pipe.
    pub fn is_empty(&self) -> bool {
        let is_open = |pipe| poll(&mut [PollFd::new(pipe, PollFlags::IN)], Some(&Timespec::default())) != Ok(1);
        self.known.is_empty() && !self.orphans.as_ref().is_some_and(is_open)
    }
}

/// The thread that reaps all children, because adopted orphans would remain as zombies. It ends with the last child.
struct Reaper {
    is_running: bool,
    /// The first processes of the commands that run.
    awaited: Vec<(Pid, oneshot::Sender<io::Result<ExitStatus>>)>,
}

static REAPER: Mutex<Reaper> = Mutex::new(Reaper { is_running: false, awaited: Vec::new() });

/// Starts a command, and the thread that reaps all children unless it runs already.
pub fn spawn(command: &mut Command) -> io::Result<(Pid, oneshot::Receiver<io::Result<ExitStatus>>)> {
    let mut reaper = REAPER.lock().unwrap_or_else(PoisonError::into_inner);
    let first = Pid::from_child(&command.spawn()?);
    let (tell, ended) = oneshot::channel();
    reaper.awaited.push((first, tell));
    if !reaper.is_running {
        std::thread::Builder::new().name("broky-reap".to_owned()).spawn(reap)?;
        reaper.is_running = true;
    }
    Ok((first, ended))
}

fn reap() {
    loop {
        let waited = retry_on_intr(|| wait(WaitOptions::empty()));
        let mut reaper = REAPER.lock().unwrap_or_else(PoisonError::into_inner);
        // A command may have started between a failure and the lock. A send fails when the exit status is no longer needed.
        match waited.or_else(|_| wait(WaitOptions::NOHANG)) {
            Ok(Some((child, status))) => {
                for (_, tell) in reaper.awaited.extract_if(.., |(first, _)| *first == child) {
                    let _ = tell.send(Ok(ExitStatus::from_raw(status.as_raw())));
                }
            }
            Ok(None) => {}
            Err(error) => {
                for (_, tell) in reaper.awaited.drain(..) {
                    let _ = tell.send(Err(error.into()));
                }
                reaper.is_running = false;
                return;
            }
        }
    }
}

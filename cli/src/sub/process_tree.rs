//! Finds all processes of a shell command that `broky sub` runs, in order to signal each of them.
//!
//! A shell does not forward signals to its children. Signalling a separate process group would reach them, but such a
//! group cannot read from the terminal. So this module finds the descendants in `/proc`.

use std::{fs, io};

use rustix::process::{Pid, Signal, getpid, kill_process, set_child_subreaper};

/// The descendants of this process, except those that already ran before [`ProcessTree::new`].
pub(super) struct ProcessTree {
    /// The known processes, parents first.
    known: Vec<Pid>,
    /// Descendants that already ran before the shell command started, for example `tee` in `broky sub > >(tee log)`.
    inherited: Vec<Pid>,
}

impl ProcessTree {
    /// Call this before the shell command starts. This process then adopts the command's orphaned processes, so they
    /// stay in the tree.
    pub(super) fn new() -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        let mut before = Self { known: Vec::new(), inherited: Vec::new() };
        before.refresh();
        Ok(Self { known: Vec::new(), inherited: before.known })
    }

    pub(super) fn signal(&self, signal: Signal) {
        for process in &self.known {
            // Ignore a failure, and signal the remaining processes. This one has just ended, or belongs to another
            // user.
            let _ = kill_process(*process, signal);
        }
    }

    /// Removes the processes that have ended, and adds new descendants.
    pub(super) fn refresh(&mut self) {
        let living = living();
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
    }

    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }
}

/// Each process that has not ended, with its parent.
fn living() -> Vec<(Pid, Pid)> {
    let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
    let read = |entry: fs::DirEntry| {
        let process = parse(entry.file_name().to_str()?)?;
        // The file begins with `PID (NAME) STATE PARENT`. The name can contain any bytes, even spaces and `)`, so split
        // at the last `)`.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let (state, parent) = (fields.next()?, parse(fields.next()?)?);
        (state != "Z").then_some((process, parent))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

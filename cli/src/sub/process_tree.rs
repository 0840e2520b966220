//! A process and its descendants.
//!
//! A shell does not forward signals to its commands. A separate process group would receive them, but could not read
//! from the terminal. So this module finds the descendants in `/proc`.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

/// The known processes of a tree, parents first. A process stays in the tree when its parent ends.
pub(super) struct ProcessTree(Vec<Pid>);

impl ProcessTree {
    pub(super) fn new(root: Pid) -> Self {
        let mut tree = Self(vec![root]);
        tree.add_descendants(&living());
        tree
    }

    pub(super) fn signal(&self, signal: Signal) {
        for process in &self.0 {
            // The call fails when the process has just ended, or belongs to another user.
            let _ = kill_process(*process, signal);
        }
    }

    /// Removes the processes that have ended, and adds new descendants.
    pub(super) fn refresh(&mut self) {
        let living = living();
        self.0.retain(|known| living.iter().any(|(process, _)| process == known));
        self.add_descendants(&living);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add_descendants(&mut self, living: &[(Pid, Pid)]) {
        while let Some((child, _)) =
            living.iter().find(|(child, parent)| self.0.contains(parent) && !self.0.contains(child))
        {
            self.0.push(*child);
        }
    }
}

/// Each process that has not ended, with its parent.
fn living() -> Vec<(Pid, Pid)> {
    let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
    let read = |entry: fs::DirEntry| {
        let process = parse(entry.file_name().to_str()?)?;
        // The file begins with `PID (NAME) STATE PARENT`. The name can contain any bytes.
        let stat = fs::read(entry.path().join("stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let (state, parent) = (fields.next()?, parse(fields.next()?)?);
        (state != "Z").then_some((process, parent))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

//! The differences between Linux and other Unix systems, such as macOS.
//!
//! | need | `linux` | `posix` |
//! |---|---|---|
//! | no huge pages | `prctl` | nothing to turn off |
//! | orphans of a command stay descendants | `prctl` | not possible: init adopts them |
//! | the list of processes | `/proc` | the program `ps` |
//! | the variables of other processes | `/proc` | the program `ps` |
//! | ignored signals | `/proc` | a shell tries to trap the signal |
//! | changes of a folder | inotify | none: the caller looks periodically |
//!
//! Linux compiles both. In a build with debug assertions, the variable `BROKY_TEST_POSIX` selects `posix`, so that the
//! tests of the commands run it on Linux too.

#[cfg(target_os = "linux")]
mod linux;
mod posix;

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::process::{Pid, Signal};

/// The abilities that systems offer in different ways.
pub trait Platform {
    /// Turns off transparent huge pages for this process and its children.
    fn disable_huge_pages(&self);

    /// Makes this process the parent of its orphaned descendants, and returns whether the system can do that.
    fn adopt_orphans(&self) -> io::Result<bool>;

    /// Each process that has not ended, with its parent.
    fn living_processes(&self) -> io::Result<Vec<(Pid, Pid)>>;

    /// The processes that were started with `assignment`, `NAME=VALUE` without spaces, in their environment.
    fn processes_with(&self, assignment: &str) -> io::Result<Vec<Pid>>;

    /// Whether this process ignores the signal. A process inherits this setting from its parent.
    fn is_ignored(&self, signal: Signal) -> bool;

    /// Starts to collect this kind of change in a folder. `None` when the system reports no changes.
    fn watch(&self, folder: &Path, change: Change) -> io::Result<Option<Box<dyn FolderEvents>>>;
}

/// A change of a file in a folder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// The file was removed or renamed.
    Removed,
    /// Another file was renamed to this name.
    Published,
}

/// The changes of a folder. The descriptor is readable while events wait.
pub trait FolderEvents: AsFd {
    /// Reads all waiting events. Returns whether the file with this name may have changed.
    fn has_changed(&self, name: &OsStr) -> bool;
}

/// The platform of this process.
pub fn platform() -> &'static dyn Platform {
    #[cfg(target_os = "linux")]
    if !cfg!(debug_assertions) || std::env::var_os("BROKY_TEST_POSIX").is_none() {
        return &linux::Linux;
    }
    &posix::Posix
}

//! The platform Linux: `prctl`, `/proc` and inotify.

use std::ffi::OsStr;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::{fs, io};

use rustix::fs::inotify::{self, CreateFlags, Reader, WatchFlags};
use rustix::process::{Pid, Signal, getpid, set_child_subreaper};

use super::{Change, FolderEvents, Platform};

/// Size of the buffer for inotify's events. One event takes at most 272 bytes.
const EVENT_BYTES: usize = 4096;

pub(super) struct Linux;

impl Platform for Linux {
    fn disable_huge_pages(&self) {
        // Ignore an error: a kernel that has no huge pages refuses this call, and then there is nothing to turn off.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }

    fn adopt_orphans(&self) -> io::Result<bool> {
        set_child_subreaper(Some(getpid()))?;
        Ok(true)
    }

    fn living_processes(&self) -> io::Result<Vec<(Pid, Pid)>> {
        let parse = |text: &str| Pid::from_raw(text.parse().ok()?);
        let read = |entry: fs::DirEntry| {
            let process = parse(entry.file_name().to_str()?)?;
            // The file begins with `PID (NAME) STATE PARENT`. The name can contain any bytes, even spaces and `)`, so
            // split at the last `)`.
            let stat = fs::read(entry.path().join("stat")).ok()?;
            let stat = String::from_utf8_lossy(&stat);
            let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
            let (state, parent) = (fields.next()?, parse(fields.next()?)?);
            (state != "Z").then_some((process, parent))
        };
        Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
    }

    fn processes_with(&self, assignment: &str) -> io::Result<Vec<Pid>> {
        let read = |entry: fs::DirEntry| {
            let process = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
            let variables = fs::read(entry.path().join("environ")).ok()?;
            variables.split(|byte| *byte == 0).any(|variable| variable == assignment.as_bytes()).then_some(process)
        };
        Ok(fs::read_dir("/proc")?.flatten().filter_map(read).collect())
    }

    fn is_ignored(&self, signal: Signal) -> bool {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
        (mask >> (signal.as_raw() - 1)) & 1 == 1
    }

    fn watch(&self, folder: &Path, change: Change) -> io::Result<Option<Box<dyn FolderEvents>>> {
        let flags = match change {
            Change::Removed => WatchFlags::DELETE | WatchFlags::MOVED_FROM,
            Change::Published => WatchFlags::MOVED_TO,
        };
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        inotify::add_watch(&events, folder, flags)?;
        Ok(Some(Box::new(events)))
    }
}

/// A descriptor of inotify.
impl FolderEvents for OwnedFd {
    fn has_changed(&self, name: &OsStr) -> bool {
        let mut buffer = [MaybeUninit::uninit(); EVENT_BYTES];
        let mut reader = Reader::new(self, &mut buffer);
        let mut has_changed = false;
        while let Ok(event) = reader.next() {
            // An event without a name concerns the folder itself, or reports dropped events. In both cases, the file
            // may have changed.
            has_changed |= event.file_name().is_none_or(|changed| changed.to_bytes() == name.as_bytes());
        }
        has_changed
    }
}

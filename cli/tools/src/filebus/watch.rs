//! Waits until the system reports a change of FILE, or until `--sleep-interval` has passed.
//!
//! The watch covers the folder of FILE, because it must also notice a FILE that does not exist yet.
//!
//! Callers first check FILE and then wait. A change between these two steps is not missed: the kernel queues the event,
//! and the wait ends at once.

use std::ffi::OsString;
use std::io;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use broky_flags::filebus::FilebusArgs;
use broky_shell::exit::{IO_ERROR, OrExit as _};
use broky_shell::platform::{Change, FolderEvents, platform};
use broky_shell::stdio::ReaderGone;
use broky_shell::stdout::CLOSED_EVENTS;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::files::Files;
use super::report;

pub(crate) struct Watch {
    /// `None` when file events are off or unavailable. The process then checks FILE every `--sleep-interval`.
    events: Option<Box<dyn FolderEvents>>,
    /// Whether a wait fails when stdout has no reader.
    needs_reader: bool,
    /// The name of FILE in its folder.
    name: OsString,
    interval: Duration,
}

impl Watch {
    /// Watches FILE. When the system refuses that, reports the error and polls every `--sleep-interval`.
    pub(crate) fn new(files: &Files, args: &FilebusArgs, change: Change) -> Self {
        let start = || platform().watch(&files.folder, change);
        let failed = |error: &io::Error| {
            report(args, format_args!("no file events for {}: {error}", files.folder.display()));
        };
        let events = if args.no_file_monitoring { None } else { start().inspect_err(failed).ok().flatten() };
        let name = files.data.file_name().unwrap_or_default().to_owned();
        let needs_reader = change == Change::Published && !args.back_pressure;
        Self { events, needs_reader, name, interval: args.sleep_interval }
    }

    /// Waits until FILE changes or `--sleep-interval` has passed.
    ///
    /// In a lossy consumer, the wait fails when stdout is a closed pipe, so that `consumer | head -1` ends at once. A
    /// lossless consumer must keep waiting. The next FILE may be the end marker, which would otherwise stay behind and
    /// end the next stream.
    pub(crate) fn wait(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.interval;
        let stdout = io::stdout();
        let mut watched = Vec::with_capacity(2);
        if self.needs_reader {
            // Watch stdout only to notice a closed pipe. `poll` reports that even with empty flags.
            watched.push(PollFd::new(&stdout, PollFlags::empty()));
        }
        watched.extend(self.events.as_ref().map(|events| PollFd::new(events, PollFlags::IN)));
        loop {
            let rest = deadline.saturating_duration_since(Instant::now());
            let timeout = Timespec::try_from(rest).context("the interval is too long")?;
            match poll(&mut watched, Some(&timeout)) {
                Ok(0) => return Ok(()),
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error).context("cannot wait for file events").or_exit(IO_ERROR),
            }
            if watched.iter().any(|fd| fd.revents().intersects(CLOSED_EVENTS)) {
                return Err(io::Error::from(ReaderGone)).context("cannot write to stdout").or_exit(IO_ERROR);
            }
            if self.events.as_ref().is_some_and(|events| events.has_changed(&self.name)) {
                return Ok(());
            }
        }
    }
}

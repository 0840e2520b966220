//! Writes the history of a run: one file per client, reader and supervisor, all with the same clock.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::error::HarnessError;
use crate::history::{Event, FileHead, HistoryError, HistoryWriter, Nanos, Record, Run, encode};

/// The current time of the monotonic clock, which all processes of this machine share.
#[must_use]
pub fn now() -> Nanos {
    let now = clock_gettime(ClockId::Monotonic);
    let (seconds, nanos) = (u64::try_from(now.tv_sec), u64::try_from(now.tv_nsec));
    Nanos(seconds.unwrap_or_default() * 1_000_000_000 + nanos.unwrap_or_default())
}

/// The folder of a run's history.
#[derive(Clone, Debug)]
pub struct Folder {
    path: PathBuf,
    run: String,
}

impl Folder {
    /// Creates the folder and the supervisor's journal, which starts with the description of the run.
    ///
    /// # Errors
    /// When the folder or the file cannot be written, or when the file exists.
    pub fn create(path: &Path, run: Run) -> Result<(Self, Journal), HarnessError> {
        std::fs::create_dir_all(path).map_err(HarnessError::io("make the folder of the history"))?;
        let folder = Self { path: path.to_owned(), run: run.run.clone() };
        let journal = Journal::create(folder.path.join("supervisor.jsonl"), Event::Run(run))?;
        Ok((folder, journal))
    }

    /// Creates another file of the run's history. The file gets the records of the client, reader or node `name`.
    ///
    /// # Errors
    /// When the file cannot be written, or when it exists.
    pub fn journal(&self, name: &str) -> Result<Journal, HarnessError> {
        let head = FileHead { run: self.run.clone(), process: name.to_owned() };
        Journal::create(self.path.join(format!("{name}.jsonl")), Event::File(head))
    }

    /// The path of the folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Writes one file of the history. Clones write to the same file.
///
/// A separate thread writes to the disk. The harness also forwards the cluster's network traffic, and a slow disk must
/// not delay that traffic.
///
/// When the file cannot be written, the process exits. A history with missing records must not pass as a clean one.
#[derive(Clone, Debug)]
pub struct Journal {
    lines: Sender<Line>,
}

#[derive(Debug)]
enum Line {
    Record(Vec<u8>),
    /// Flush all earlier records to the operating system, then reply.
    Flush(Sender<()>),
}

impl Journal {
    fn create(path: PathBuf, head: Event<'_>) -> Result<Self, HarnessError> {
        let failed = |error: HistoryError| HarnessError::answer("write the history", error);
        let writer = HistoryWriter::create(path, now(), head).map_err(failed)?;
        let (lines, received) = channel();
        let thread = std::thread::Builder::new().name("journal".to_owned());
        thread.spawn(move || write(writer, &received)).map_err(HarnessError::io("start a thread"))?;
        Ok(Self { lines })
    }

    /// Writes an event with the current time.
    pub fn note(&self, event: Event<'_>) {
        self.note_at(now(), event);
    }

    /// Writes an event that happened at the time `t_ns`.
    pub fn note_at(&self, t_ns: Nanos, event: Event<'_>) {
        let mut line = Vec::with_capacity(LINE_BYTES);
        if let Err(error) = encode(&Record { t_ns, event }, &mut line) {
            give_up(&error);
        }
        // `send` cannot fail: the writing thread runs as long as a sender exists.
        let _ = self.lines.send(Line::Record(line));
    }

    /// Waits until all records have reached the operating system.
    pub fn flush(&self) {
        let (done, is_done) = channel();
        let _ = self.lines.send(Line::Flush(done));
        let _ = is_done.recv();
    }
}

/// When a line wakes the writing thread, the thread waits this long to collect more lines. That saves wake-ups.
const REST: Duration = Duration::from_millis(2);
/// Initial capacity for a line. Most lines are shorter.
const LINE_BYTES: usize = 256;

fn write(mut writer: HistoryWriter, lines: &Receiver<Line>) {
    while let Ok(line) = lines.recv() {
        write_one(&mut writer, line);
        // Let more lines arrive before the next `recv`. Otherwise nearly every sender would have to wake this thread,
        // which costs more than the write itself.
        std::thread::sleep(REST);
        lines.try_iter().for_each(|line| write_one(&mut writer, line));
    }
    if let Err(error) = writer.flush() {
        give_up(&error);
    }
}

fn write_one(writer: &mut HistoryWriter, line: Line) {
    let written = match &line {
        Line::Record(line) => writer.write_line(line),
        Line::Flush(_) => writer.flush(),
    };
    match (written, line) {
        (Err(error), _) => give_up(&error),
        (Ok(()), Line::Flush(done)) => drop(done.send(())),
        (Ok(()), Line::Record(_)) => {}
    }
}

fn give_up(error: &dyn std::fmt::Display) -> ! {
    eprintln!("the history cannot be written: {error}");
    std::process::exit(2);
}

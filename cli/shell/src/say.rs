//! Writes to stderr: messages for the user, log lines and panic messages.
//!
//! A separate thread writes the lines. So a node or a command never waits for the reader of stderr. A failed write does
//! not end the process either, unlike with `eprintln!`, which panics. The lines wait in a bounded queue. A line is
//! dropped and counted when the queue is full or stderr rejects it. Before the next line that can be written, a notice
//! gives the number of missing lines.
//!
//! Lines of all three kinds are written in the order in which they were queued. Before the process ends, it must call
//! [`finish`] to write the lines that are still in the queue.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::event::PollFlags;

use super::printable::printable;
use super::stdio::when_ready;

/// Maximum number of bytes in the queue. An empty queue accepts one line of any length.
const WAITING_BYTES_MAX: usize = 1 << 20;
/// How long an exiting process waits for the queued lines to be written.
const FINISH_WITHIN: Duration = Duration::from_secs(2);

static LINES: Lines = Lines::new();
/// The callback that counts lines that did not reach stderr ([`set_drop_counter`]).
static DROP_COUNTER: OnceLock<fn(u64)> = OnceLock::new();

/// Sets a callback that counts lines that did not reach stderr. Its argument is the number of newly dropped lines. Only
/// the first call of this function has an effect.
pub fn set_drop_counter(counter: fn(u64)) {
    // An error means that an earlier call has set the function.
    let _ = DROP_COUNTER.set(counter);
}

fn count_dropped_log_lines(lines: u64) {
    if let Some(counter) = DROP_COUNTER.get() {
        counter(lines);
    }
}

/// Writes one line to stderr, formatted like `println!`. Control characters and line breaks become escapes.
#[macro_export]
macro_rules! say {
    ($($words:tt)*) => { $crate::say::line(format_args!($($words)*)) };
}

/// Queues a line for stderr.
pub fn line(words: fmt::Arguments<'_>) {
    lines([words.to_string()]);
}

/// Queues several lines for stderr, which stay together.
pub fn lines(lines: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    submit(lines.into_iter().map(|line| printable(line) + "\n").collect::<String>().into_bytes());
}

/// Waits until all lines are written to stderr, at most [`FINISH_WITHIN`]. Call it at the end of the process.
pub fn finish() {
    LINES.wait_until_written(FINISH_WITHIN);
}

/// Installs a panic hook that queues panic messages like all other lines. The default hook blocks while stderr is a
/// full pipe, which could keep the process from exiting.
pub fn take_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = thread::current();
        let backtrace = Backtrace::capture();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("unnamed"));
        if backtrace.status() == BacktraceStatus::Captured {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{backtrace}");
        }
        lines(text.lines());
        // A release build aborts the process right after this hook, so the lines must be written now.
        finish();
    }));
}

/// Receives the log lines of `tracing`. Each call of `write` has one whole line.
pub struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        submit(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Queues a line for the thread that writes to stderr. If that thread could not be started, writes the line directly.
fn submit(line: Vec<u8>) {
    static HAS_THREAD: OnceLock<bool> = OnceLock::new();
    let start = || thread::Builder::new().name("broky-log".to_owned()).spawn(|| LINES.keep_writing(Stderr)).is_ok();
    let has_thread = *HAS_THREAD.get_or_init(start);
    if !LINES.add(line) {
        count_dropped_log_lines(1);
    }
    if !has_thread {
        LINES.write_waiting(&mut Writer::new(Stderr));
    }
}

/// The lines that wait to be written to stderr.
struct Lines {
    queue: Mutex<Queue>,
    /// Notified when a line was added or written.
    changed: Condvar,
}

struct Queue {
    waiting: VecDeque<Waiting>,
    /// Bytes of the waiting lines, and of the line that is being written.
    bytes: usize,
    /// Number of lines that were dropped since a line was last queued.
    missing: u64,
}

struct Waiting {
    line: Vec<u8>,
    /// Number of lines that were dropped between the previous line in the queue and this one.
    missing: u64,
}

impl Lines {
    const fn new() -> Self {
        let queue = Queue { waiting: VecDeque::new(), bytes: 0, missing: 0 };
        Self { queue: Mutex::new(queue), changed: Condvar::new() }
    }

    /// Locks the queue. Do not panic while holding the lock: the panic hook also locks the queue, and would deadlock.
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a line. When the queue is full, drops and counts the line, and returns false.
    fn add(&self, line: Vec<u8>) -> bool {
        let mut queue = self.lock();
        let bytes = queue.bytes.saturating_add(line.len());
        if queue.bytes > 0 && bytes > WAITING_BYTES_MAX {
            queue.missing += 1;
            return false;
        }
        queue.bytes = bytes;
        let missing = std::mem::take(&mut queue.missing);
        queue.waiting.push_back(Waiting { line, missing });
        self.changed.notify_all();
        true
    }

    /// Writes lines for as long as the process lives.
    fn keep_writing(&self, out: impl Write) {
        let mut writer = Writer::new(out);
        loop {
            self.write_waiting(&mut writer);
            let is_idle = |queue: &mut Queue| queue.waiting.is_empty();
            drop(self.changed.wait_while(self.lock(), is_idle));
        }
    }

    /// Writes all lines in the queue.
    fn write_waiting(&self, writer: &mut Writer<impl Write>) {
        loop {
            let Some(next) = self.lock().waiting.pop_front() else { return };
            if !writer.write(&next) {
                count_dropped_log_lines(1);
            }
            self.lock().bytes -= next.line.len();
            self.changed.notify_all();
        }
    }

    fn wait_until_written(&self, timeout: Duration) {
        let is_busy = |queue: &mut Queue| queue.bytes > 0;
        drop(self.changed.wait_timeout_while(self.lock(), timeout, is_busy));
    }
}

/// Writes lines to `out`. After lines were lost, it writes a notice with their number before the next line.
struct Writer<W> {
    out: W,
    /// Number of lines that were dropped since a line was last written.
    missing: u64,
    /// Whether the last write stopped in the middle of a line, for example because the disk was full.
    is_torn: bool,
}

impl<W: Write> Writer<W> {
    fn new(out: W) -> Self {
        Self { out, missing: 0, is_torn: false }
    }

    /// Writes a line. If the write fails, adds one to `missing` and returns false.
    fn write(&mut self, next: &Waiting) -> bool {
        self.missing += next.missing;
        let is_written = self.mend() && self.put(&next.line);
        if !is_written {
            self.missing += 1;
        }
        is_written
    }

    /// Ends a partly written line, and reports on stderr how many lines were dropped. Returns false if the write fails.
    fn mend(&mut self) -> bool {
        let mut text = String::new();
        if self.is_torn {
            text.push('\n');
        }
        if self.missing > 0 {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "broky: {} line(s) missing here: stderr did not take them", self.missing);
        }
        if !self.put(text.as_bytes()) {
            return false;
        }
        (self.missing, self.is_torn) = (0, false);
        true
    }

    /// Writes all of these bytes. Returns false when stderr rejects a part of them.
    fn put(&mut self, bytes: &[u8]) -> bool {
        let mut rest = bytes;
        while !rest.is_empty() {
            match self.out.write(rest) {
                Ok(written @ 1..) => rest = rest.get(written..).unwrap_or_default(),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) => {
                    self.is_torn |= rest.len() < bytes.len();
                    return false;
                }
            }
        }
        true
    }
}

/// Stderr without the standard library's lock. A write can block for a long time, and must not hold a lock that other
/// threads need.
struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let stderr = io::stderr();
        when_ready(&stderr, PollFlags::OUT, || Ok(rustix::io::write(&stderr, bytes)?))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fake stderr that accepts `room` bytes and then fails, like a full disk.
    #[derive(Default)]
    struct Disk {
        taken: Vec<u8>,
        room: usize,
    }

    impl Write for &mut Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let taken = bytes.len().min(self.room);
            if taken == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.room -= taken;
            self.taken.extend(&bytes[..taken]);
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn waiting(line: &str) -> Waiting {
        Waiting { line: line.as_bytes().to_vec(), missing: 0 }
    }

    #[test]
    fn line_after_a_full_disk_follows_a_notice_of_the_missing_ones() {
        let mut disk = Disk { room: 6, ..Disk::default() };
        let mut writer = Writer::new(&mut disk);
        let written = ["one\n", "two\n", "three\n"].map(|line| writer.write(&waiting(line)));
        assert_eq!(written, [true, false, false]);
        writer.out.room = 1000;
        assert!(writer.write(&waiting("four\n")) && writer.write(&waiting("five\n")));
        let expected = "one\ntw\nbroky: 2 line(s) missing here: stderr did not take them\nfour\nfive\n";
        assert_eq!(String::from_utf8(disk.taken).unwrap(), expected);
    }

    #[test]
    fn full_queue_drops_new_lines_and_marks_their_place() {
        let lines = Lines::new();
        let half = format!("{}\n", "x".repeat(WAITING_BYTES_MAX / 2));
        assert!(lines.add(half.clone().into_bytes()));
        assert!(!lines.add(half.clone().into_bytes()));
        assert!(lines.add(b"short\n".to_vec()));
        let mut disk = Disk { room: usize::MAX, ..Disk::default() };
        lines.write_waiting(&mut Writer::new(&mut disk));
        let rest = String::from_utf8(disk.taken.split_off(half.len())).unwrap();
        assert_eq!(rest, "broky: 1 line(s) missing here: stderr did not take them\nshort\n");
        assert_eq!(lines.lock().bytes, 0);
    }

    #[test]
    fn line_longer_than_the_queue_is_written_when_nothing_waits() {
        let lines = Lines::new();
        assert!(lines.add(vec![b'x'; 2 * WAITING_BYTES_MAX]));
        assert!(!lines.add(b"short\n".to_vec()));
    }
}

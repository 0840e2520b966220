//! Reads and writes stdin, stdout and stderr, even if they are in non-blocking mode.
//!
//! The mode belongs to the open file, which processes share. Any program on the same terminal or pipe can set it at any
//! time. In non-blocking mode, a read or write fails with `WouldBlock` instead of waiting. The functions here wait and
//! retry.

use std::fs::File;
use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd;

use rustix::event::{PollFd, PollFlags, poll};

use super::printable::printable_lines;

/// Runs `operation`, a read or write on `file`. After each `WouldBlock` error, waits for the `readiness` events and
/// retries.
pub fn when_ready<T>(
    file: impl AsFd,
    readiness: PollFlags,
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        match operation() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match poll(&mut [PollFd::new(&file, readiness)], None) {
                    Ok(_) | Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            outcome => return outcome,
        }
    }
}

/// The reader of stdout has closed the pipe. This type tells that case from a broken connection to a server, which has
/// the same [`io::ErrorKind`].
#[derive(Debug, thiserror::Error)]
#[error("the reader of stdout has ended")]
pub struct ReaderGone;

impl From<ReaderGone> for io::Error {
    fn from(gone: ReaderGone) -> Self {
        Self::new(io::ErrorKind::BrokenPipe, gone)
    }
}

/// Stdout without the standard library's buffer. That buffer would search all data for line ends, and hold bytes back.
///
/// A terminal gets control characters as escapes, so that no message can control it. Files and pipes get the bytes.
pub struct Stdout {
    file: File,
    escapes: bool,
}

impl Stdout {
    /// Opens stdout for unbuffered writes.
    ///
    /// # Errors
    /// When there is no stdout.
    pub fn open() -> io::Result<Self> {
        Ok(Self { file: io::stdout().as_fd().try_clone_to_owned()?.into(), escapes: io::stdout().is_terminal() })
    }

    /// Lets a command send its own control codes to a terminal. The command must make all foreign text printable.
    #[must_use]
    pub fn raw(self) -> Self {
        Self { escapes: false, ..self }
    }
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.escapes {
            let mut raw = Self { file: self.file.try_clone()?, escapes: false };
            return raw.write_all(printable_lines(bytes).as_bytes()).map(|()| bytes.len());
        }
        let mut file = &self.file;
        let written = when_ready(&self.file, PollFlags::OUT, || file.write(bytes));
        written.map_err(|error| if error.kind() == io::ErrorKind::BrokenPipe { ReaderGone.into() } else { error })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a text to stdout.
///
/// # Errors
/// When stdout does not accept the whole text.
pub fn print(text: &str) -> io::Result<()> {
    Stdout::open()?.write_all(text.as_bytes())
}

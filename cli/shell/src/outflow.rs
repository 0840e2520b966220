//! Counts the bytes that have left stdout.
//!
//! A pipe accepts 64 KiB before its reader takes any, and they are gone when that reader ends. So a write into a pipe proves
//! nothing. The bytes that have left it are the written ones, less those that the pipe still holds (`FIONREAD`).
//! For a file, a terminal or a socket, and for a pipe whose system does not tell, all written bytes count.
//!
//! The count is never too high. A write in progress, or another writer of the same pipe, only lowers it for a while.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileTypeExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::stdio::Stdout;
use super::stdout::CLOSED_EVENTS;

/// A pipe takes a write of this size whole or not at all, so a blocked write has no uncounted bytes in the pipe.
const PIPE_WRITE_BYTES_MAX: usize = 4_096;
/// A flush waits for the reader in these pauses. The timers of the runtime are too coarse for a fast reader.
const FLUSH_PAUSES: [Duration; 4] = [Duration::from_micros(50); 4];

/// The count of the bytes that have left stdout.
#[derive(Clone)]
pub struct Outflow {
    written_bytes: Arc<AtomicU64>,
    is_pipe: bool,
}

/// Stdout, whose writes an [`Outflow`] counts.
pub struct CountedStdout {
    stdout: Stdout,
    outflow: Outflow,
}

impl Outflow {
    /// Opens stdout, and begins to count.
    ///
    /// # Errors
    /// When there is no stdout.
    pub fn open() -> io::Result<(Self, CountedStdout)> {
        let is_pipe = File::from(io::stdout().as_fd().try_clone_to_owned()?).metadata()?.file_type().is_fifo();
        let outflow = Self { written_bytes: Arc::default(), is_pipe };
        Ok((outflow.clone(), CountedStdout { stdout: Stdout::open()?, outflow }))
    }

    /// The bytes that have left stdout so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        // In this order, a concurrent write lowers the result.
        let written_bytes = self.written_bytes.load(Ordering::Acquire);
        written_bytes.saturating_sub(self.unread_bytes())
    }

    /// Whether stdout has no reader any more. Then [`Outflow::bytes`] is final, unless a write is in progress.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        let stdout = io::stdout();
        let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
        poll(&mut watched, Some(&Timespec::default())).is_ok() && watched[0].revents().intersects(CLOSED_EVENTS)
    }

    fn unread_bytes(&self) -> u64 {
        if self.is_pipe { rustix::io::ioctl_fionread(io::stdout()).unwrap_or(0) } else { 0 }
    }
}

impl Write for CountedStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = bytes.get(..PIPE_WRITE_BYTES_MAX).filter(|_| self.outflow.is_pipe).unwrap_or(bytes);
        let written = self.stdout.write(piece)?;
        self.outflow.written_bytes.fetch_add(written as u64, Ordering::Release);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        FLUSH_PAUSES.into_iter().take_while(|_| self.outflow.unread_bytes() > 0).for_each(std::thread::sleep);
        Ok(())
    }
}

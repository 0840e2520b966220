//! Reads stdin on a separate thread, because a read from a terminal or a pipe can block for a long time.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _};
use std::os::fd::AsFd as _;

use rustix::event::{PollFd, PollFlags, poll};
use tokio::sync::mpsc;

/// Calls `read` on a new thread until it returns `None` or an error. The returned channel gets the items and the error,
/// and holds at most `read_ahead` of them.
///
/// # Errors
/// When the thread cannot be started.
pub fn read_on_thread<T: Send + 'static>(
    read_ahead: usize,
    mut read: impl FnMut() -> io::Result<Option<T>> + Send + 'static,
) -> io::Result<mpsc::Receiver<io::Result<T>>> {
    let (send, items) = mpsc::channel(read_ahead);
    let read_all = move || {
        while let Some(item) = read().transpose() {
            let is_last = item.is_err();
            if send.blocking_send(item).is_err() || is_last {
                return;
            }
        }
    };
    std::thread::Builder::new().name("broky-stdin".to_owned()).spawn(read_all)?;
    Ok(items)
}

/// Stdin without a buffer. Another thread can end the input, even while a read waits.
pub struct Stdin {
    file: File,
    /// A pipe that only signals the stop. When its write end is dropped, `read` reports the end of the input.
    stopped: PipeReader,
    is_stopped: bool,
    /// Whether reads after the stop still return the bytes that have already arrived.
    is_draining: bool,
}

impl Stdin {
    /// Opens stdin. Also returns a stop handle: after it is dropped, reads return 0 as at the end of the input.
    ///
    /// # Errors
    /// When stdin cannot be read.
    pub fn open() -> io::Result<(Self, PipeWriter)> {
        // Read the file descriptor directly. If stdin is not open for reading, `io::Stdin` would hide the error and
        // report an empty input.
        let mut file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        // An empty read shows whether reads are possible. It fails when stdin is a folder, or a file that is open for
        // writing only.
        let _ = file.read(&mut [])?;
        let (stopped, running) = io::pipe()?;
        Ok((Self { file, stopped, is_stopped: false, is_draining: false }, running))
    }

    /// Makes the stop end the input only after the bytes that have already arrived.
    pub fn draining(self) -> Self {
        Self { is_draining: true, ..self }
    }

    /// The size of stdin, if stdin is a regular file.
    pub fn file_bytes(&self) -> io::Result<Option<u64>> {
        let metadata = self.file.metadata()?;
        Ok(metadata.is_file().then_some(metadata.len()))
    }

    /// Whether a read has returned no bytes because another thread ended the input early.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Waits for bytes, and returns all available ones up to `bytes_max`. So a typed line is returned at once. Returns
    /// `None` at the end of the input.
    pub fn read_available(&mut self, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        let mut buffer = vec![0; bytes_max];
        let count = self.read(&mut buffer)?;
        buffer.truncate(count);
        Ok((count > 0).then_some(buffer))
    }

    /// Waits for bytes, and returns their number. Returns 0 at the end of the input.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let mut files = [PollFd::new(&self.stopped, PollFlags::IN), PollFd::new(&self.file, PollFlags::IN)];
            match poll(&mut files, None) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let [stopped, file] = files.map(|file| !file.revents().is_empty());
            if stopped && !(self.is_draining && file) {
                self.is_stopped = true;
                return Ok(0);
            }
            if file {
                // Retry after `Interrupted` and `WouldBlock`. Despite the `poll`, a non-blocking stdin returns
                // `WouldBlock` if another process has read the bytes first.
                match self.file.read(buffer) {
                    Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => {}
                    outcome => return outcome,
                }
            }
        }
    }
}

impl io::Read for Stdin {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Self::read(self, buffer)
    }
}

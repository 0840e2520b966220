//! Reads stdin and divides it into chunks.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use anyhow::Context as _;
use broky_shell::exit::{IO_ERROR, OrExit as _};
use broky_shell::stdio::when_ready;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

use super::chunker::{Chunker, Unit};

/// Maximum number of bytes in one read. A pipe holds no more by default.
const READ_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Input {
    stdin: OwnedFd,
    chunker: Chunker,
    buffer: Vec<u8>,
    /// After this time without input, the collected bytes become a chunk, even if they are fewer than `--block-size`.
    idle_after: Timespec,
    has_ended: bool,
}

impl Input {
    pub(crate) fn new(unit: Unit, block_size: usize, idle_after: Duration) -> anyhow::Result<Self> {
        // Read the descriptor directly: `io::Stdin` buffers input, and `poll` cannot see buffered bytes.
        let stdin = io::stdin().as_fd().try_clone_to_owned().context("cannot open stdin").or_exit(IO_ERROR)?;
        Ok(Self {
            stdin,
            chunker: Chunker::new(unit, block_size),
            buffer: vec![0; block_size.min(READ_BYTES_MAX)],
            idle_after: Timespec::try_from(idle_after).context("the interval is too long")?,
            has_ended: false,
        })
    }

    /// Waits for the next chunk. Returns `None` at the end of the input.
    pub(crate) fn next(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        loop {
            if let Some(chunk) = self.chunker.next_full() {
                return Ok(Some(chunk));
            }
            if self.has_ended {
                return Ok(self.chunker.next_last());
            }
            if !self.chunker.is_empty()
                && self.is_idle()?
                && let Some(chunk) = self.chunker.next_idle()
            {
                return Ok(Some(chunk));
            }
            self.read()?;
        }
    }

    /// Waits for input, and returns true when none arrives within `idle_after`.
    fn is_idle(&self) -> anyhow::Result<bool> {
        let ready = retry_on_intr(|| poll(&mut [PollFd::new(&self.stdin, PollFlags::IN)], Some(&self.idle_after)));
        Ok(ready.context("cannot wait for stdin").or_exit(IO_ERROR)? == 0)
    }

    fn read(&mut self) -> anyhow::Result<()> {
        let missing = self.chunker.missing().min(self.buffer.len());
        let (buffer, _) = self.buffer.split_at_mut(missing);
        let read = || Ok(retry_on_intr(|| rustix::io::read(&self.stdin, &mut *buffer))?);
        let count = when_ready(&self.stdin, PollFlags::IN, read).context("cannot read stdin").or_exit(IO_ERROR)?;
        self.chunker.add(buffer.get(..count).unwrap_or_default());
        self.has_ended = count == 0;
        Ok(())
    }
}

//! `FILE.__stream__`: the processes of a lossless stream find each other through this file.
//!
//! Each lossless producer and consumer has the file open. Each producer also holds a shared lock on it, which the
//! kernel releases when the producer dies. So a producer at the end of its input learns whether other producers still
//! write. The last one ends the stream:
//!
//! 1. It truncates the file. All consumers that have the file open see that their stream has ended.
//! 2. It renames the file to FILE, because an empty FILE is the end marker in the original filebus.
//!
//! The next stream gets a new file, so late consumers of the old stream take nothing from the new one. The original
//! filebus ignores `FILE.__stream__` and writes an end marker of its own. While one of our producers writes, our
//! consumers skip such a marker. When none of our producers writes, the first consumer that reads the marker ends the
//! stream for the others.
//!
//! When a process is killed between the two steps, the consumers end all the same, and the next stream replaces the
//! truncated file. When another program removes the file, the next process that needs it makes a new one.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;

use broky_command::exit::{IO_ERROR, fail};

use super::files::{Files, OrFail as _, is_at, open_existing};
use super::lock::Guard;

/// Size of `FILE.__stream__` until its stream ends. The file is sparse and needs no disk block. So a consumer can
/// create it, and join the stream, even when the disk is full.
const LIVE_BYTES: u64 = 1;

/// This process's membership in a stream: its open handle of `FILE.__stream__`.
pub(crate) struct Stream {
    path: PathBuf,
    file: File,
}

impl Stream {
    /// Joins the stream as a consumer. Begins a stream if there is none.
    pub(crate) fn join(files: &Files, _: &Guard) -> anyhow::Result<Self> {
        let path = files.stream.clone();
        let existing = open_existing(&path).or_fail("open", &path)?;
        if let Some(file) = existing {
            match file.metadata().or_fail("read", &path)?.len() {
                LIVE_BYTES => return Ok(Self { path, file }),
                0 => fs::remove_file(&path).or_fail("remove", &path)?,
                _ => return Err(fail(IO_ERROR, format!("{} belongs to another program", path.display()))),
            }
        }
        let create = || File::create_new(&path).and_then(|file| file.set_len(LIVE_BYTES).map(|()| file));
        let file = create().or_fail("create", &path)?;
        Ok(Self { path, file })
    }

    /// Joins the stream as a producer.
    pub(crate) fn join_as_producer(files: &Files, guard: &Guard) -> anyhow::Result<Self> {
        let stream = Self::join(files, guard)?;
        stream.file.lock_shared().or_fail("lock", &stream.path)?;
        Ok(stream)
    }

    /// Whether the stream has ended for all its processes.
    pub(crate) fn has_ended(&self) -> anyhow::Result<bool> {
        Ok(self.file.metadata().or_fail("read", &self.path)?.len() == 0)
    }

    /// Whether a process that starts now would join this stream. False once the stream has ended, or another program
    /// has removed `FILE.__stream__`.
    pub(crate) fn is_current(&self) -> anyhow::Result<bool> {
        let is_current = || Ok(is_at(&self.file, &self.path)? && self.file.metadata()?.len() == LIVE_BYTES);
        is_current().or_fail("read", &self.path)
    }

    /// Whether FILE is the empty file that marks the end of this stream.
    pub(crate) fn is_marker(&self, files: &Files) -> anyhow::Result<bool> {
        is_at(&self.file, &files.data).or_fail("read", &files.data)
    }

    /// Whether a producer takes part in the stream. The caller must not hold a producer's shared lock, because this
    /// check would release it.
    pub(crate) fn has_producer(&self, _: &Guard) -> anyhow::Result<bool> {
        let is_free = match self.file.try_lock() {
            Ok(()) => self.file.unlock().map(|()| true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        };
        Ok(!is_free.or_fail("lock", &self.path)?)
    }

    /// Removes this producer from the stream, unless it is the last producer. Returns whether it was removed.
    pub(crate) fn leave(&self, guard: &Guard) -> anyhow::Result<bool> {
        self.file.unlock().or_fail("unlock", &self.path)?;
        let has_left = self.has_producer(guard)?;
        if !has_left {
            self.file.lock_shared().or_fail("lock", &self.path)?;
        }
        Ok(has_left)
    }

    /// Ends the stream, and publishes the end marker: an empty FILE.
    pub(crate) fn end_with_marker(&self, files: &Files, _: &Guard) -> anyhow::Result<()> {
        self.end().and_then(|()| fs::rename(&self.path, &files.data)).or_fail("write the end to", &files.data)
    }

    /// Ends the stream without a new end marker, because a producer of the original filebus has published one.
    pub(crate) fn end_after_marker(&self, _: &Guard) -> anyhow::Result<()> {
        self.end().and_then(|()| fs::remove_file(&self.path)).or_fail("remove", &self.path)
    }

    fn end(&self) -> io::Result<()> {
        self.file.set_len(0)
    }
}

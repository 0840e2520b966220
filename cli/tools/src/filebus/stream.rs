//! Ends a lossless stream for all consumers when its last producer finishes. The processes coordinate through the
//! *stream file*, `FILE.__stream__`.
//!
//! Each lossless producer and consumer keeps the stream file open. Each producer also holds a shared lock on it, which
//! the kernel releases when the producer dies. At the end of its input, a producer tests this lock to learn whether
//! other producers remain. The last producer ends the stream:
//!
//! 1. It truncates the stream file. All consumers see the size 0, and end.
//! 2. It renames the stream file to FILE, because an empty FILE is the end marker in the original filebus.
//!
//! The next stream gets a new stream file, so late consumers of the old stream take nothing from the new one.
//!
//! A producer of the original filebus ignores the stream file, and writes its own end marker. While a broky producer is
//! active, broky consumers skip that marker. Otherwise the first broky consumer that reads the marker ends the stream
//! for the others.
//!
//! When a producer is killed between the two steps, the consumers still end, and the next stream replaces the truncated
//! file. When another program removes the stream file, the next process that needs it creates a new one.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;

use broky_shell::exit::{IO_ERROR, fail};

use super::files::{Files, OrFail as _, is_at, open_existing};
use super::lock::Guard;

/// The size of `FILE.__stream__` while its stream is active. Size 0 means that the stream has ended. The file is sparse
/// and needs no disk block, so a consumer can create it even on a full disk.
const LIVE_BYTES: u64 = 1;

/// This process's membership in a stream: its open handle of `FILE.__stream__`.
pub(crate) struct Stream {
    path: PathBuf,
    file: File,
}

impl Stream {
    /// Joins the current stream as a consumer, by opening `FILE.__stream__`. If the file is missing or its stream has
    /// ended, starts a new stream with a new file.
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

    /// Whether some process has ended this stream, by truncating `FILE.__stream__` to zero bytes.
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

    /// Whether the stream has an active producer. Each producer holds a shared lock on `FILE.__stream__`, so this tests
    /// whether an exclusive lock is possible. A producer must unlock the file before this call, because the test would
    /// release its shared lock.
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

    /// Ends the stream, and leaves FILE untouched. A consumer calls this when FILE is already empty, which is how a
    /// producer of the original filebus signals the end.
    pub(crate) fn end_after_marker(&self, _: &Guard) -> anyhow::Result<()> {
        self.end().and_then(|()| fs::remove_file(&self.path)).or_fail("remove", &self.path)
    }

    fn end(&self) -> io::Result<()> {
        self.file.set_len(0)
    }
}

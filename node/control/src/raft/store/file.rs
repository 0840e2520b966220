//! The file of a database, which survives a full disk.
//!
//! redb refuses all further use after an I/O error, and openraft stops at a storage error. So neither may see a full
//! disk. Two measures ensure that:
//!
//! - **The reserve.** The file owns more disk blocks than it needs, also beyond its end. Other programs cannot take
//!   these blocks. The file never shrinks, because truncating would free them.
//! - **The queue.** redb's writes and syncs only enter a queue, and reads see the queued writes. [`DiskFile::flush`]
//!   carries them out in order. After a failure the queue keeps them, so that the caller can retry.
//!
//! **Invariant:** a transaction is stored only when a later `flush` has succeeded. redb's commit alone proves nothing.
//!
//! **Invariant:** no write reaches the file before the preceding sync has succeeded. So the file is always in a state
//! that a crash of plain redb can leave too.
//!
//! A failed sync can discard the written pages, and a second sync would then succeed without them. So a retry repeats
//! all writes since the last successful sync.

use std::collections::VecDeque;
use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::{Arc, Mutex};

use redb::StorageBackend;
use tokio::sync::watch;

use super::StoreError;
use super::directory::ROOM_BYTES;
use crate::platform::allocate;
use crate::sync::lock;

/// A database reserves this much of the disk, or twice its length if that is more.
pub(super) const RESERVE_BYTES: u64 = 16 << 20;

/// An open and locked database file. Dropping it makes a last attempt to flush.
#[derive(Debug)]
pub(super) struct DiskFile {
    file: File,
    /// Never locked during a write or a sync, so that a slow disk delays no read.
    queue: Mutex<Queue>,
    /// Locked during a flush.
    flushing: Mutex<()>,
    /// Whether the latest flush has found the disk full.
    pub(super) is_stalled: watch::Sender<bool>,
    /// Lets each sync fail as on a full disk.
    #[cfg(test)]
    pub(super) is_full: std::sync::atomic::AtomicBool,
}

/// The changes that are not on the disk yet. Raft waits for each flush, which limits them to a few transactions.
#[derive(Debug)]
struct Queue {
    /// The length of the file as redb knows it. The real file can be longer.
    len: u64,
    /// The batches that redb has ended with a sync, oldest first.
    closed: VecDeque<Arc<Batch>>,
    open: Batch,
}

/// The changes between two syncs.
#[derive(Debug, Default)]
struct Batch {
    /// The file must have at least this length.
    len: u64,
    /// Each write, with its offset in the file.
    writes: Vec<(u64, Box<[u8]>)>,
}

/// redb's handle to a [`DiskFile`].
#[derive(Debug)]
pub(super) struct Backend(pub(super) Arc<DiskFile>);

impl DiskFile {
    /// Creates the file, which must not exist.
    pub(super) fn create(path: &Path) -> Result<Arc<Self>, StoreError> {
        Self::of(path, File::create_new(path))
    }

    pub(super) fn open(path: &Path) -> Result<Arc<Self>, StoreError> {
        Self::of(path, File::options().read(true).write(true).open(path))
    }

    fn of(path: &Path, file: io::Result<File>) -> Result<Arc<Self>, StoreError> {
        let io = |source| StoreError::Io { path: path.to_owned(), source };
        let file = file.map_err(io)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => StoreError::InUse { path: path.to_owned() },
            TryLockError::Error(source) => io(source),
        })?;
        let len = file.metadata().map_err(io)?.len();
        Ok(Arc::new(Self {
            file,
            queue: Mutex::new(Queue { len, closed: VecDeque::new(), open: Batch::default() }),
            flushing: Mutex::default(),
            is_stalled: watch::Sender::default(),
            #[cfg(test)]
            is_full: false.into(),
        }))
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.queue).len == 0
    }

    /// Stores all changes up to redb's latest sync. After an error, a retry is safe.
    pub(super) fn flush(&self) -> io::Result<()> {
        let _flushing = lock(&self.flushing);
        let oldest = || lock(&self.queue).closed.front().cloned();
        let flushed = std::iter::from_fn(oldest).try_for_each(|batch| {
            self.store(&batch)?;
            lock(&self.queue).closed.pop_front();
            Ok(())
        });
        self.is_stalled.send_replace(flushed.as_ref().is_err_and(is_full));
        flushed
    }

    fn store(&self, batch: &Batch) -> io::Result<()> {
        if batch.len > 0 && batch.len > self.file.metadata()?.len() {
            self.file.set_len(batch.len)?;
        }
        for (offset, bytes) in &batch.writes {
            self.file.write_all_at(bytes, *offset)?;
        }
        #[cfg(test)]
        if self.is_full.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.sync_data()
    }

    /// Completes the reserve, if the disk has room for it. Returns the number of bytes that the file owns on the disk.
    pub(super) fn reserve(&self) -> io::Result<u64> {
        let metadata = self.file.metadata()?;
        let wanted = RESERVE_BYTES.max(metadata.len().saturating_mul(2));
        let missing = wanted.saturating_sub(owned_bytes(&metadata));
        let disk = rustix::fs::fstatvfs(&self.file)?;
        // A failed allocation can keep its blocks, and so fill the disk. Therefore check the room first.
        if missing > 0
            && disk.f_bavail.saturating_mul(disk.f_frsize) >= missing + ROOM_BYTES
            && let Err(error) = allocate(&self.file, wanted)
        {
            tracing::debug!(%error, "the control log cannot reserve room on the disk");
        }
        Ok(owned_bytes(&self.file.metadata()?))
    }
}

impl Drop for DiskFile {
    fn drop(&mut self) {
        // No acknowledged change is left in the queue. After a failure, the next start repairs the file as after a crash.
        let _ = self.flush();
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.0.queue).len)
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        // Keep the lock, so that no batch leaves the queue between the read of the file and the copies from the queue.
        let queue = lock(&self.0.queue);
        if offset.saturating_add(len as u64) > queue.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut bytes = vec![0; len];
        // When the growth of the file is still queued, the missing part reads as zeros.
        let stored = usize::try_from(self.0.file.metadata()?.len().saturating_sub(offset)).unwrap_or(len).min(len);
        self.0.file.read_exact_at(bytes.split_at_mut(stored).0, offset)?;
        let batches = queue.closed.iter().map(Arc::as_ref).chain([&queue.open]);
        for (at, written) in batches.flat_map(|batch| &batch.writes) {
            let skip = |from: u64, to: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
            if let (Some(target), Some(source)) = (bytes.get_mut(skip(offset, *at)..), written.get(skip(*at, offset)..))
            {
                target.iter_mut().zip(source).for_each(|(target, source)| *target = *source);
            }
        }
        Ok(bytes)
    }

    /// A part that redb cuts off and adds again keeps its old bytes. redb treats it as free pages, and overwrites a
    /// free page before it reads that page. redb also opens a file that is too long, because a crash can leave one.
    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut queue = lock(&self.0.queue);
        queue.len = len;
        queue.open.len = queue.open.len.max(len);
        Ok(())
    }

    fn sync_data(&self, _eventual: bool) -> io::Result<()> {
        let mut queue = lock(&self.0.queue);
        let batch = std::mem::take(&mut queue.open);
        queue.closed.push_back(Arc::new(batch));
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        lock(&self.0.queue).open.writes.push((offset, data.into()));
        Ok(())
    }
}

/// Whether an operation has failed for lack of room.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The size of the disk blocks that belong to a file.
pub(super) fn owned_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks().saturating_mul(512)
}

#[cfg(test)]
mod tests {
    use super::super::Scratch;
    use super::*;

    #[test]
    fn reads_see_queued_writes_in_their_order() {
        let folder = Scratch::new();
        let backend = Backend(DiskFile::create(&folder.0.join("file")).unwrap());
        backend.set_len(4).unwrap();
        backend.write(0, b"aaaa").unwrap();
        backend.sync_data(false).unwrap();
        backend.0.flush().unwrap();
        backend.set_len(8).unwrap();
        backend.write(2, b"bbbb").unwrap();
        backend.sync_data(false).unwrap();
        backend.write(3, b"c").unwrap();
        let expected = b"aabcbb\0\0";
        for (start, end) in (0..8).flat_map(|start| (start..=8).map(move |end| (start, end))) {
            assert_eq!(backend.read(start as u64, end - start).unwrap(), expected[start..end]);
        }
        backend.read(1, 8).unwrap_err();
    }

    #[test]
    fn retry_repeats_the_writes_of_a_failed_sync_before_any_later_write() {
        let folder = Scratch::new();
        let path = folder.0.join("file");
        let backend = Backend(DiskFile::create(&path).unwrap());
        backend.set_len(2).unwrap();
        for (offset, byte) in [(0, b"a"), (1, b"b")] {
            backend.write(offset, byte).unwrap();
            backend.sync_data(false).unwrap();
        }
        backend.0.is_full.store(true, std::sync::atomic::Ordering::Relaxed);
        backend.0.flush().unwrap_err();
        assert_eq!(std::fs::read(&path).unwrap(), b"a\0");
        // The failed sync discards the written page.
        std::fs::write(&path, b"\0\0").unwrap();
        backend.0.is_full.store(false, std::sync::atomic::Ordering::Relaxed);
        backend.0.flush().unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"ab");
    }
}

//! A node's data directory, apart from the databases in it.
//!
//! This module gives three guarantees:
//!
//! - Only one process uses a directory at a time. The lock file ensures that.
//! - Every database file is complete. An unfinished file has another name, and the next start deletes it.
//! - A process does not rejoin after a newer process has taken its node name, or after `broky forget` has removed its
//!   node. It leaves a marker file in the directory, and the next start fails.
//!
//! Some supervisors ignore exit codes and restart every process. Without the marker file, the restarted process would
//! take its node name back, and so evict the newer process from the cluster.
//!
//! A start also needs some free space, or a database with its reserve. Otherwise a node on a full disk would join the
//! cluster, and could not store its own registration.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::file::{RESERVE_BYTES, owned_bytes};
use super::{StoreError, files, seal, unseal};

/// A process locks this file while it uses the data directory.
const LOCK: &str = "control.lock";
/// The marker file that prevents a restart. A process writes it when a newer process has taken its node name, or when
/// its node was removed from the cluster.
const MARK: &str = "control.ended";
/// The error text to show at startup if the file [`MARK`] is empty. A full disk can leave the file empty.
const UNKNOWN: &str = "the last process of this node was replaced or forgotten";
/// The extension of unfinished files.
const DRAFT: &str = "unfinished";
/// A file that each start writes and deletes, to check for free space.
const ROOM: &str = "room";
/// With less free space than this, the disk counts as full. A node then starts only if its database has a reserve.
pub(crate) const ROOM_BYTES: u64 = 1 << 20;

/// A data directory that this process uses. Dropping it unlocks the directory.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    path: PathBuf,
    _lock: File,
}

impl DataDirectory {
    /// Prepares the directory for the node of this name, in this order:
    ///
    /// 1. Create the directory if it does not exist, and lock it.
    /// 2. Delete unfinished files.
    /// 3. Look for the file [`MARK`], which a replaced or forgotten process leaves. If that process had the same node
    ///    name, fail. Otherwise delete this file and all databases, because no process can use them any more.
    /// 4. Check that there is enough free space, unless a database has its reserve.
    pub(crate) fn take(path: &Path, name: &str) -> Result<Self, StoreError> {
        let directory = Self { path: path.to_owned(), _lock: lock(path)? };
        directory.delete_drafts()?;
        directory.check_mark(name)?;
        directory.check_room()?;
        Ok(directory)
    }

    /// Marks the directory, so that the node of this name does not start here again.
    pub(crate) fn mark(&self, name: &str, reason: &str) {
        let path = self.path.join(MARK);
        let marked = File::create(&path).and_then(|mut file| {
            // On a full disk this write fails. The empty file still marks the directory.
            let _ = write!(file, "{reason}\n{name}");
            file.sync_all()?;
            sync(&self.path)
        });
        if let Err(error) = marked {
            tracing::warn!(path = %path.display(), %error, "cannot mark the data directory as one of a replaced node");
        }
    }

    fn check_mark(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path.join(MARK);
        let text = match std::fs::read(&path) {
            Ok(text) => String::from_utf8_lossy(&text).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(source) => return Err(StoreError::Io { path, source }),
        };
        let (reason, marked) = text.split_once('\n').unwrap_or((UNKNOWN, name));
        if marked == name {
            return Err(StoreError::Retired { path: self.path.clone(), reason: reason.to_owned() });
        }
        tracing::info!(path = %self.path.display(), reason, "deleting the control databases of a node that has ended");
        for file in files(&self.path)?.into_iter().chain([path]) {
            std::fs::remove_file(&file).map_err(|source| StoreError::Io { path: file, source })?;
        }
        Ok(())
    }

    fn delete_drafts(&self) -> Result<(), StoreError> {
        let io = |source| StoreError::Io { path: self.path.clone(), source };
        for entry in std::fs::read_dir(&self.path).map_err(io)? {
            let path = entry.map_err(io)?.path();
            if path.extension().is_some_and(|extension| extension == DRAFT) {
                std::fs::remove_file(&path).map_err(|source| StoreError::Io { path, source })?;
            }
        }
        Ok(())
    }

    fn check_room(&self) -> Result<(), StoreError> {
        let has_reserve = |file: &PathBuf| {
            file.metadata().is_ok_and(|it| owned_bytes(&it) >= RESERVE_BYTES.max(it.len() + ROOM_BYTES))
        };
        if files(&self.path)?.iter().any(has_reserve) {
            return Ok(());
        }
        let draft = Draft::new(&self.path.join(ROOM));
        let written = File::create(&draft.path).and_then(|mut room| {
            io::copy(&mut io::repeat(0).take(ROOM_BYTES), &mut room)?;
            room.sync_data()
        });
        written.map_err(|source| StoreError::Io { path: self.path.clone(), source })
    }
}

/// Replaces a small file that holds one value.
pub(crate) fn write_value(path: &Path, value: &impl Serialize) -> Result<(), StoreError> {
    let draft = Draft::new(path);
    let written = File::create(&draft.path).and_then(|mut file| {
        file.write_all(&seal(value))?;
        file.sync_all()
    });
    written.map_err(|source| StoreError::Io { path: path.to_owned(), source })?;
    draft.finish()
}

/// The value from [`write_value`]. `None` when the file is missing or damaged.
pub(crate) fn read_value<T: DeserializeOwned>(path: &Path) -> Option<T> {
    unseal("a file", &std::fs::read(path).ok()?).ok()
}

/// A file that is written under a temporary name. Dropping this value deletes the temporary file.
#[derive(Debug)]
pub(super) struct Draft {
    pub(super) path: PathBuf,
    complete: PathBuf,
}

impl Draft {
    /// A draft of the file that will have the path `complete`.
    pub(super) fn new(complete: &Path) -> Self {
        let mut path = complete.as_os_str().to_owned();
        path.push(".");
        path.push(DRAFT);
        Self { path: path.into(), complete: complete.to_owned() }
    }

    /// Gives the file its final name. The caller must sync the content before. On failure no file is left.
    pub(super) fn finish(self) -> Result<(), StoreError> {
        let renamed = std::fs::rename(&self.path, &self.complete);
        let synced = renamed.and_then(|()| self.complete.parent().map_or(Ok(()), sync));
        synced.map_err(|source| {
            let _ = std::fs::remove_file(&self.complete);
            StoreError::Io { path: self.complete.clone(), source }
        })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // After `finish` has renamed the file, the removal fails, which does no harm.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Syncs a directory, so that its file names survive a crash.
fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

fn lock(directory: &Path) -> Result<File, StoreError> {
    let path = directory.join(LOCK);
    let io = |source| StoreError::Io { path: path.clone(), source };
    DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io)?;
    let file = File::options().create(true).truncate(false).write(true).open(&path).map_err(io)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(StoreError::InUse { path: directory.to_owned() }),
        Err(TryLockError::Error(source)) => return Err(io(source)),
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::super::Scratch;
    use super::*;

    #[test]
    fn drafts_of_a_dead_process_are_deleted() {
        let folder = Scratch::new();
        let left = folder.0.join("control-x.redb.unfinished");
        std::fs::write(&left, "half a database").unwrap();
        let _taken = DataDirectory::take(&folder.0, "a").unwrap();
        assert!(!left.exists());
        assert_eq!(std::fs::read_dir(&folder.0).unwrap().count(), 1, "only the lock is left");
    }

    #[test]
    fn marked_directory_is_refused_for_the_name_that_was_replaced() {
        let folder = Scratch::new();
        DataDirectory::take(&folder.0, "a\nb").unwrap().mark("a\nb", "it was replaced");
        let error = DataDirectory::take(&folder.0, "a\nb").unwrap_err().to_string();
        assert!(error.contains("it was replaced") && error.contains(folder.0.to_str().unwrap()), "{error}");
    }

    #[test]
    fn mark_without_text_counts() {
        let folder = Scratch::new();
        std::fs::write(folder.0.join(MARK), "").unwrap();
        assert!(matches!(DataDirectory::take(&folder.0, "a"), Err(StoreError::Retired { .. })));
    }

    #[test]
    fn node_of_another_name_may_use_a_marked_directory() {
        let folder = Scratch::new();
        DataDirectory::take(&folder.0, "a").unwrap().mark("a", "it was replaced");
        std::fs::write(folder.0.join("control-x.redb"), "of the replaced process").unwrap();
        drop(DataDirectory::take(&folder.0, "b").unwrap());
        assert!(files(&folder.0).unwrap().is_empty());
        DataDirectory::take(&folder.0, "a").unwrap();
    }
}

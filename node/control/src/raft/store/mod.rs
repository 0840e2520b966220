//! The log, vote and snapshot of a raft group: a redb database, in a file or in memory.
//!
//! A process has one database for each raft group that it takes part in. To leave a group, it deletes that file. The
//! database also holds the process's raft id in the group. When the file is lost, no process uses this id again. Log
//! entries, votes and snapshots are synced to the disk before raft learns that they are stored. Every value has a
//! checksum, and each read verifies it.
//!
//! [`log`] is raft's log and vote, [`machine`] the state machine and its snapshots. [`directory`] is the rest of the
//! data directory, and [`guard`] handles damaged files that make the database panic. [`mod@file`] reserves room on the
//! disk. When a write still finds the disk full, it waits for room, and raft waits for the write.

mod directory;
mod file;
mod guard;
mod log;
mod machine;
mod memory;
#[cfg(test)]
mod suite;

use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broky_proto::id::ClusterId;
use broky_ring::generation::Ancestry;
use redb::{Builder, Database, Durability, TableDefinition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::watch;

use super::types::{GroupId, RaftId};
use directory::Draft;
use file::{Backend, DiskFile};

pub(crate) use directory::{DataDirectory, ROOM_BYTES, read_value, write_value};
pub(crate) use log::LogStore;
pub(crate) use machine::{MachineStore, Replicated};
#[cfg(test)]
pub(crate) use suite::Scratch;

const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const HEADER: &str = "header";
const ANCESTRY: &str = "ancestry";

/// The version of the stored format. Databases of another version are rejected.
const VERSION: u16 = 1;
const MAGIC: [u8; 8] = *b"brokyctl";
/// The size of redb's page cache. A small cache is enough: the raft log is small, and few of its entries are read
/// again.
const CACHE_BYTES: usize = 1 << 20;
const CHECKSUM_BYTES: usize = 4;
/// The pause before a write tries a full disk again.
const FULL_PAUSE: Duration = Duration::from_millis(250);

/// The first value of a database. It identifies the format, and the process to which the database belongs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    magic: [u8; 8],
    version: u16,
    pub(crate) cluster: ClusterId,
    pub(crate) group: GroupId,
    pub(crate) raft: RaftId,
    /// The node's name.
    pub(crate) name: String,
}

impl Header {
    pub(crate) fn new(cluster: ClusterId, group: GroupId, raft: RaftId, name: String) -> Self {
        Self { magic: MAGIC, version: VERSION, cluster, group, raft, name }
    }
}

/// Why a data directory or a database in it cannot be used. [`is_disk`](Self::is_disk) distinguishes a full or failing
/// disk from errors that need a change of settings or files.
#[derive(Debug, Error)]
pub(crate) enum StoreError {
    /// The directory or a file in it is not accessible, or the disk is full. Correct the cause, and start the node
    /// again.
    #[error("cannot use {path}")]
    Io { path: PathBuf, source: io::Error },
    /// Another process uses the directory. Give every node a directory of its own.
    #[error("{path} is in use by another process")]
    InUse { path: PathBuf },
    /// The file is not a database of this program, or is damaged. Move it away: the node then joins as a new process.
    #[error("{path} is no control database of broky, or damaged: {what}")]
    Damaged { path: PathBuf, what: String },
    /// The database belongs to a node with another name. Give every node its own directory.
    #[error("{path} belongs to node {theirs:?}, this is {ours:?} (--name)")]
    OtherNode { path: PathBuf, ours: String, theirs: String },
    /// The process that used this directory must not rejoin: a newer process took its node name, or `broky forget`
    /// removed its node. Remove the directory, or choose another node name.
    #[error("{reason}; to start a node here, remove {path} or choose another --name")]
    Retired { path: PathBuf, reason: String },
    /// The database has rejected an operation.
    #[error("database: {0}")]
    Database(#[from] Box<redb::Error>),
    /// A stored value is damaged or missing.
    #[error("{0} is damaged")]
    Value(&'static str),
}

macro_rules! from_redb {
    ($($error:ident),*) => {
        $(impl From<redb::$error> for StoreError {
            fn from(error: redb::$error) -> Self {
                Self::Database(Box::new(error.into()))
            }
        })*
    };
}
from_redb!(DatabaseError, TransactionError, TableError, StorageError, CommitError);

impl StoreError {
    /// Whether this error comes from a full or failing disk. Once the disk works again, a restart succeeds without
    /// other changes.
    pub(crate) fn is_disk(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_disk(source.kind()),
            Self::Database(error) => match &**error {
                redb::Error::Io(source) => is_disk(source.kind()),
                // The disk has failed in an earlier operation.
                redb::Error::PreviousIo => true,
                _ => false,
            },
            Self::InUse { .. }
            | Self::Damaged { .. }
            | Self::OtherNode { .. }
            | Self::Retired { .. }
            | Self::Value(_) => false,
        }
    }

    /// Attaches the file's path to this error. A disk failure becomes `Io`, and any other error becomes `Damaged`.
    fn of_file(self, path: &Path) -> Self {
        let path = path.to_owned();
        if self.is_disk() {
            Self::Io { path, source: io::Error::other(self.to_string()) }
        } else {
            Self::Damaged { path, what: self.to_string() }
        }
    }
}

/// Whether an error means that the disk is full or fails. The other errors come from a wrong path, a missing
/// permission, or the content of a file. They occur again until an operator corrects the cause.
fn is_disk(kind: io::ErrorKind) -> bool {
    !matches!(
        kind,
        io::ErrorKind::PermissionDenied
            | io::ErrorKind::ReadOnlyFilesystem
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::IsADirectory
            | io::ErrorKind::AlreadyExists
            | io::ErrorKind::NotFound
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::InvalidFilename
            | io::ErrorKind::InvalidData
            | io::ErrorKind::UnexpectedEof
    )
}

/// A database. Clones are handles to the same database.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    database: Arc<Database>,
    /// The file of the database. `None` when the database is in memory.
    disk: Option<Arc<OnDisk>>,
    /// Whether this process is receiving a snapshot from the raft leader. True from the first part of the snapshot
    /// until the snapshot is stored or has failed.
    is_receiving: Arc<watch::Sender<bool>>,
}

#[derive(Debug)]
struct OnDisk {
    path: PathBuf,
    file: Arc<DiskFile>,
    /// Set when raft stops for good. A write then fails on a full disk, instead of waiting.
    is_closing: AtomicBool,
}

impl OnDisk {
    fn new(path: &Path, file: Arc<DiskFile>) -> Self {
        Self { path: path.to_owned(), file, is_closing: AtomicBool::new(false) }
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.file.flush().map_err(|source| StoreError::Io { path: self.path.clone(), source })
    }
}

impl Store {
    /// Creates an empty database in this directory, or in memory. On failure no file is left.
    pub(crate) fn create(directory: Option<&Path>, header: &Header) -> Result<Self, StoreError> {
        let Some(directory) = directory else {
            let database = builder().create_with_backend(memory::MemoryBackend::default())?;
            return Self::begin(database, None, header);
        };
        let path = directory.join(file_name(header.group));
        let draft = Draft::new(&path);
        let file = DiskFile::create(&draft.path)?;
        let database = builder().create_with_backend(Backend(file.clone())).map_err(|error| opening(&path, error))?;
        let disk = OnDisk::new(&path, file);
        let store = Self::begin(database, Some(disk), header).map_err(|error| error.of_file(&path))?;
        store.reserve();
        store.flush()?;
        draft.finish()?;
        Ok(store)
    }

    fn of(database: Database, disk: Option<OnDisk>) -> Self {
        Self { database: Arc::new(database), disk: disk.map(Arc::new), is_receiving: Arc::default() }
    }

    /// Writes the tables and the header of a new database.
    fn begin(database: Database, disk: Option<OnDisk>, header: &Header) -> Result<Self, StoreError> {
        let store = Self::of(database, disk);
        let header = seal(header);
        store.commit(Durability::Immediate, |write| {
            write.open_table(LOG)?;
            write.open_table(META)?.insert(HEADER, header.as_slice())?;
            Ok(())
        })?;
        Ok(store)
    }

    /// Opens an existing database. Reads all of it once, so that damage is found at the start and not by a later read.
    pub(crate) fn open(path: &Path) -> Result<(Self, Header), StoreError> {
        let damaged = |what: &str| StoreError::Damaged { path: path.to_owned(), what: what.to_owned() };
        guard::guarded(path, || {
            let (store, header) = Self::open_unchecked(path)?;
            let machine = MachineStore::load(store.clone(), None).map_err(|error| error.of_file(path))?;
            let (_, applied) = machine.replicated().snapshot();
            LogStore::new(store.clone()).check(applied).map_err(|error| error.of_file(path))?;
            store.reserve();
            store.flush()?;
            Ok((store, header))
        })
        .unwrap_or_else(|| Err(damaged("its structure is broken")))
    }

    fn open_unchecked(path: &Path) -> Result<(Self, Header), StoreError> {
        let damaged = |what: &str| StoreError::Damaged { path: path.to_owned(), what: what.to_owned() };
        let file = DiskFile::open(path)?;
        // redb would create a new database in an empty file.
        if file.is_empty() {
            return Err(damaged("it is empty"));
        }
        // Opening takes longer if the previous process was killed, because redb then rebuilds its index of free pages.
        let database = builder().create_with_backend(Backend(file.clone())).map_err(|error| opening(path, error))?;
        let store = Self::of(database, Some(OnDisk::new(path, file)));
        let header: Header = match store.meta(HEADER) {
            Ok(Some(header)) => header,
            Ok(None) => return Err(damaged("it has no header")),
            Err(error) => return Err(error.of_file(path)),
        };
        if header.magic != MAGIC {
            return Err(damaged("its header is another program's"));
        }
        if header.version != VERSION {
            return Err(damaged(&format!("format {}, this program writes {VERSION}", header.version)));
        }
        Ok((store, header))
    }

    /// The generation of the raft group. A database from before 0.6.0 has only its id.
    pub(crate) fn ancestry(&self) -> Result<Ancestry, StoreError> {
        let header: Header = self.meta(HEADER)?.ok_or(StoreError::Value(HEADER))?;
        Ok(self.meta(ANCESTRY)?.unwrap_or_else(|| Ancestry::of(header.group)))
    }

    /// Call this before raft starts on a new database.
    pub(crate) fn set_ancestry(&self, ancestry: &Ancestry) -> Result<(), StoreError> {
        // The sync of raft's first write also stores this value.
        self.commit(Durability::None, |write| {
            Ok(write.open_table(META)?.insert(ANCESTRY, seal(ancestry).as_slice()).map(drop)?)
        })
    }

    /// The file of the database. `None` when the database is in memory.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.disk.as_deref().map(|disk| disk.path.as_path())
    }

    /// Deletes the file of the database. A database in memory has no file. Other handles keep working until they are
    /// dropped.
    pub(crate) fn delete(&self) {
        self.path().into_iter().for_each(delete);
    }

    /// Reserves room on the disk for the database, if possible. Returns the number of bytes that the database owns there.
    pub(crate) fn reserve(&self) -> u64 {
        self.disk.as_ref().and_then(|disk| disk.file.reserve().ok()).unwrap_or(0)
    }

    /// Whether a write waits for room on the disk.
    pub(crate) fn is_stalled(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| *disk.file.is_stalled.borrow())
    }

    /// Returns when a write waits for room on the disk.
    pub(crate) async fn until_stalled(&self) {
        let Some(disk) = &self.disk else { return std::future::pending().await };
        // This cannot fail, because `self` keeps the sender alive.
        let _ = disk.file.is_stalled.subscribe().wait_for(|is_stalled| *is_stalled).await;
    }

    /// Lets current and later writes fail on a full disk, so that raft can stop.
    pub(crate) fn stop_waiting(&self) {
        self.disk.iter().for_each(|disk| disk.is_closing.store(true, Ordering::Relaxed));
    }

    /// Runs `change` in one transaction, and commits the transaction. With `Durability::Immediate`, the next successful
    /// [`flush`](Self::flush) stores the change.
    fn commit<T>(
        &self,
        durability: Durability,
        change: impl FnOnce(&redb::WriteTransaction) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let mut write = self.database.begin_write()?;
        write.set_durability(durability);
        let result = change(&write)?;
        write.commit()?;
        Ok(result)
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.disk.as_ref().map_or(Ok(()), |disk| disk.flush())
    }

    /// Commits `change` and flushes it. While the disk is full, waits for room. Disk writes run on another thread, so
    /// that a node with a slow disk still answers its peers.
    async fn write_aside<T: Send + 'static>(
        &self,
        durability: Durability,
        change: impl FnOnce(&redb::WriteTransaction) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let Some(disk) = &self.disk else { return self.commit(durability, change) };
        let store = self.clone();
        let (result, mut flushed) = aside(move || Ok((store.commit(durability, change)?, store.flush()))).await?;
        while matches!(&flushed, Err(StoreError::Io { source, .. }) if file::is_full(source))
            && !disk.is_closing.load(Ordering::Relaxed)
        {
            tokio::time::sleep(FULL_PAUSE).await;
            let disk = disk.clone();
            flushed = aside(move || disk.flush()).await;
        }
        flushed.map(|()| result)
    }

    async fn put_meta<T: Serialize>(
        &self,
        key: &'static str,
        value: &T,
        durability: Durability,
    ) -> Result<(), StoreError> {
        let value = seal(value);
        self.write_aside(durability, move |write| {
            write.open_table(META)?.insert(key, value.as_slice())?;
            Ok(())
        })
        .await
    }

    fn meta<T: DeserializeOwned>(&self, key: &'static str) -> Result<Option<T>, StoreError> {
        let table = self.database.begin_read()?.open_table(META)?;
        table.get(key)?.map(|value| unseal(key, value.value())).transpose()
    }

    /// The log entries in a range, in order, up to `bytes_max` bytes in total. The first entry is returned even if it
    /// is longer.
    fn entries<T: DeserializeOwned>(
        &self,
        range: impl RangeBounds<u64>,
        bytes_max: usize,
    ) -> Result<Vec<T>, StoreError> {
        let table = self.database.begin_read()?.open_table(LOG)?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in table.range::<u64>(range)? {
            let value = entry?.1;
            bytes += value.value().len();
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(unseal("a log entry", value.value())?);
        }
        Ok(entries)
    }
}

/// Runs `work` on a thread that may block.
async fn aside<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    crate::host::aside(work).await.map_err(|source| StoreError::Io { path: PathBuf::new(), source })?
}

/// Deletes the file of a database that no process needs any more.
pub(crate) fn delete(path: &Path) {
    if let Err(error) = std::fs::remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "an obsolete control database cannot be deleted");
    }
}

/// The databases in a directory.
pub(crate) fn files(directory: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let io = |source| StoreError::Io { path: directory.to_owned(), source };
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(io)? {
        let path = entry.map_err(io)?.path();
        if path.extension().is_some_and(|extension| extension == EXTENSION) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

const EXTENSION: &str = "redb";

fn file_name(group: GroupId) -> String {
    format!("control-{group}.{EXTENSION}")
}

fn builder() -> Builder {
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).create_with_file_format_v3(true);
    builder
}

fn opening(path: &Path, error: redb::DatabaseError) -> StoreError {
    let path = path.to_owned();
    match error {
        redb::DatabaseError::Storage(redb::StorageError::Io(source))
            if !matches!(source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) =>
        {
            StoreError::Io { path, source }
        }
        error => StoreError::Damaged { path, what: error.to_string() },
    }
}

/// Encodes a value for storage: its checksum, then its bytes.
fn seal<T: Serialize>(value: &T) -> Vec<u8> {
    // This cannot fail: postcard rejects only sequences of unknown length and errors of custom encoders, and the stored
    // types have neither.
    let bytes = postcard::to_vec(value).unwrap_or_default();
    [&crc32fast::hash(&bytes).to_be_bytes(), bytes.as_slice()].concat()
}

fn unseal<T: DeserializeOwned>(what: &'static str, sealed: &[u8]) -> Result<T, StoreError> {
    let (sum, bytes) = sealed.split_first_chunk::<CHECKSUM_BYTES>().ok_or(StoreError::Value(what))?;
    if crc32fast::hash(bytes).to_be_bytes() != *sum {
        return Err(StoreError::Value(what));
    }
    postcard::from_bytes(bytes).map_err(|_| StoreError::Value(what))
}

//! openraft's own storage tests, on disk and in memory, and tests for the behaviour of this module that openraft's
//! tests do not cover.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::storage::RaftLogStorage as _;
use openraft::testing::{StoreBuilder, Suite};

use super::*;
use crate::raft::types::{StorageError, TypeConfig, Vote};

static NEXT: AtomicU64 = AtomicU64::new(0);

/// A temporary directory. Dropping this value deletes the directory.
pub(crate) struct Scratch(pub(crate) PathBuf);

impl Scratch {
    pub(crate) fn new() -> Self {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("broky-store-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn header(raft: u64) -> Header {
    Header::new(ClusterId([1; 16]), GroupId([2; 16]), RaftId(raft), "n".to_owned())
}

struct InMemory;

impl StoreBuilder<TypeConfig, LogStore, MachineStore, ()> for InMemory {
    async fn build(&self) -> Result<((), LogStore, MachineStore), StorageError> {
        let store = Store::create(None, &header(0)).unwrap();
        Ok(((), LogStore::new(store.clone()), MachineStore::load(store, None).unwrap()))
    }
}

struct OnDisk;

impl StoreBuilder<TypeConfig, LogStore, MachineStore, Scratch> for OnDisk {
    async fn build(&self) -> Result<(Scratch, LogStore, MachineStore), StorageError> {
        let scratch = Scratch::new();
        let store = Store::create(Some(&scratch.0), &header(0)).unwrap();
        Ok((scratch, LogStore::new(store.clone()), MachineStore::load(store, None).unwrap()))
    }
}

#[test]
fn storage_in_memory_passes_the_suite_of_openraft() {
    Suite::test_all(InMemory).unwrap();
}

#[test]
fn storage_on_disk_passes_the_suite_of_openraft() {
    Suite::test_all(OnDisk).unwrap();
}

fn create(directory: &Path) -> PathBuf {
    drop(Store::create(Some(directory), &header(7)).unwrap());
    files(directory).unwrap().remove(0)
}

#[test]
fn reopened_database_keeps_its_header() {
    let scratch = Scratch::new();
    let path = create(&scratch.0);
    assert_eq!(Store::open(&path).unwrap().1, header(7));
}

#[test]
fn database_in_use_is_refused() {
    let scratch = Scratch::new();
    let _held = Store::create(Some(&scratch.0), &header(7)).unwrap();
    let path = files(&scratch.0).unwrap().remove(0);
    assert!(matches!(Store::open(&path), Err(StoreError::InUse { .. })));
}

#[test]
fn database_that_cannot_be_completed_leaves_no_file() {
    let scratch = Scratch::new();
    let taken = scratch.0.join(file_name(header(7).group));
    std::fs::create_dir_all(taken.join("something")).unwrap();
    Store::create(Some(&scratch.0), &header(7)).unwrap_err();
    assert_eq!(std::fs::read_dir(&scratch.0).unwrap().count(), 1);
}

fn set_full(store: &Store, is_full: bool) {
    store.disk.as_ref().unwrap().file.is_full.store(is_full, Ordering::Relaxed);
}

/// Opens a copy of the database in `directory`, as a start after a kill does.
fn open_copy(directory: &Path) -> Store {
    let scratch = Scratch::new();
    let copy = scratch.0.join("copy");
    std::fs::copy(files(directory).unwrap().remove(0), &copy).unwrap();
    Store::open(&copy).unwrap().0
}

#[tokio::test]
async fn vote_on_a_full_disk_is_acknowledged_only_when_it_is_stored() {
    let scratch = Scratch::new();
    let store = Store::create(Some(&scratch.0), &header(7)).unwrap();
    let vote = Vote::new(3, RaftId(7));
    let mut log = LogStore::new(store.clone());
    set_full(&store, true);
    let saving = tokio::spawn(async move { log.save_vote(&vote).await });
    store.until_stalled().await;
    tokio::time::sleep(FULL_PAUSE * 2).await;
    assert!(!saving.is_finished());
    assert!(!LogStore::new(store.clone()).has_entries(), "reads do not wait");
    set_full(&store, false);
    saving.await.unwrap().unwrap();
    assert!(!store.is_stalled());
    assert_eq!(LogStore::new(open_copy(&scratch.0)).read_vote().await.unwrap(), Some(vote));
}

#[tokio::test]
async fn write_on_a_full_disk_fails_when_raft_stops() {
    let scratch = Scratch::new();
    let store = Store::create(Some(&scratch.0), &header(7)).unwrap();
    set_full(&store, true);
    let stop = async {
        store.until_stalled().await;
        store.stop_waiting();
    };
    let (saved, ()) = tokio::join!(store.put_meta("x", &1, Durability::Immediate), stop);
    assert!(saved.unwrap_err().is_disk());
}

#[tokio::test]
async fn database_that_grows_and_shrinks_keeps_its_blocks_and_opens() {
    let scratch = Scratch::new();
    let path = create(&scratch.0);
    let mut owned = 0;
    for round in 0..3 {
        let (store, _) = Store::open(&path).unwrap();
        for len in [3 << 20, 0, 0, 0, 0, 1 << 20, 0, 0, 0] {
            let value = char::from(b'a' + round).to_string().repeat(len);
            store.put_meta("x", &value, Durability::Immediate).await.unwrap();
            assert!(open_copy(&scratch.0).meta("x").unwrap() == Some(value));
            let before = std::mem::replace(&mut owned, file::owned_bytes(&path.metadata().unwrap()));
            // The file system's own index of the blocks can shrink.
            assert!(owned + (64 << 10) >= before, "{owned} bytes after {before}");
        }
    }
    assert!(Database::open(&path).unwrap().check_integrity().unwrap(), "earlier releases use redb's own backend");
}

#[test]
fn foreign_file_is_refused() {
    let scratch = Scratch::new();
    let path = scratch.0.join("control-x.redb");
    for content in [&b"not a database"[..], &[], &[0; 8192]] {
        std::fs::write(&path, content).unwrap();
        let error = Store::open(&path).unwrap_err();
        assert!(error.to_string().contains("control-x.redb"), "{error}");
    }
}

#[test]
fn flipped_bit_in_a_value_is_noticed() {
    let sealed = seal(&header(7));
    assert_eq!(unseal::<Header>("x", &sealed).unwrap(), header(7));
    for bit in 0..sealed.len() * 8 {
        let mut damaged = sealed.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(unseal::<Header>("x", &damaged).is_err(), "bit {bit}");
    }
    for len in 0..sealed.len() {
        assert!(unseal::<Header>("x", &sealed[..len]).is_err(), "{len} bytes");
    }
}

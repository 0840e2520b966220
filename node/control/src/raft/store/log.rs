//! Raft's log, vote and commit position.

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{Entry, LogIdOptionExt as _, LogState, RaftLogReader};
use redb::{Durability, ReadableTable as _};

use super::machine::has_snapshot_of;
use super::{LOG, META, Store, StoreError, seal};
use crate::raft::types::{LogId, RaftId, StorageError, StorageIoError, TypeConfig, Vote};

const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";

/// How long a purge of log entries waits for the leader's snapshot, which replaces them, to be stored. After this time,
/// the purge fails with a storage error.
const INSTALL_MAX: Duration = Duration::from_secs(30);
/// How many bytes of log entries raft reads at once, to send them to a member of the raft group that is behind.
const READ_BYTES_MAX: usize = 4 << 20;

/// The log of one raft group. Clones are handles to the same log.
#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    store: Store,
    truncations: Arc<AtomicU64>,
}

impl LogStore {
    pub(crate) fn new(store: Store) -> Self {
        Self { store, truncations: Arc::default() }
    }

    /// Whether any entry was ever appended to the log.
    pub(crate) fn has_entries(&self) -> bool {
        self.state().is_ok_and(|state| state.last_log_id.is_some())
    }

    /// The id of the newest entry. openraft orders ids by term, then by leader, then by index. Of two logs, the one
    /// with the greater id is newer.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.state().ok()?.last_log_id
    }

    /// The number of times that this log has deleted uncommitted entries, because a new leader had replaced them.
    pub(crate) fn truncations(&self) -> u64 {
        self.truncations.load(Ordering::Relaxed)
    }

    /// The entries after `applied`, committed or not.
    #[cfg(test)]
    pub(crate) fn behind(&self, applied: Option<LogId>) -> Result<Vec<Entry<TypeConfig>>, StoreError> {
        self.store.entries(applied.map_or(0, |id| id.index + 1).., usize::MAX)
    }

    /// Takes back the leadership in the stored vote of the member `me`. openraft would resume it without an election. But the
    /// directory may be an old copy, and the member would then write other entries under the ids of its lost ones.
    pub(crate) fn give_up_lead(&self, me: RaftId) -> Result<(), StoreError> {
        let vote = self.store.meta::<Vote>(VOTE)?;
        let Some(vote) = vote.filter(|vote| vote.is_committed() && vote.leader_id.voted_for() == Some(me)) else {
            return Ok(());
        };
        // No sync, because a full disk must not delay the start. The next start repeats this step.
        let vote = seal(&Vote::new(vote.leader_id.term, me));
        self.store
            .commit(Durability::None, |write| Ok(write.open_table(META)?.insert(VOTE, vote.as_slice()).map(drop)?))
    }

    /// Reads the whole log once, to find damage. `snapshot` is the id of the last entry that the stored snapshot
    /// contains.
    pub(super) fn check(&self, snapshot: Option<LogId>) -> Result<(), StoreError> {
        if self.store.meta::<LogId>(PURGED)?.index() > snapshot.index() {
            return Err(StoreError::Value("the log between the snapshot and its first entry"));
        }
        self.store.meta::<Vote>(VOTE)?;
        self.store.meta::<Option<LogId>>(COMMITTED)?;
        let mut next = 0;
        loop {
            let entries: Vec<Entry<TypeConfig>> = self.store.entries(next.., READ_BYTES_MAX)?;
            let Some(last) = entries.last() else { return Ok(()) };
            next = last.log_id.index + 1;
        }
    }

    fn state(&self) -> Result<LogState<TypeConfig>, StoreError> {
        let last_purged_log_id = self.store.meta::<LogId>(PURGED)?;
        let table = self.store.database.begin_read()?.open_table(LOG)?;
        let last = table.last()?.map(|(_, value)| super::unseal::<Entry<TypeConfig>>("a log entry", value.value()));
        let last_log_id = last.transpose()?.map(|entry| entry.log_id).or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }
}

fn reading(error: &StoreError) -> StorageError {
    StorageIoError::read_logs(error).into()
}

fn writing(error: &StoreError) -> StorageError {
    StorageIoError::write_logs(error).into()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<TypeConfig>>, StorageError> {
        self.store.entries(range, usize::MAX).map_err(|error| reading(&error))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry<TypeConfig>>, StorageError> {
        self.store.entries(start..end, READ_BYTES_MAX).map_err(|error| reading(&error))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        self.state().map_err(|error| reading(&error))
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let saved = self.store.put_meta(VOTE, vote, Durability::Immediate).await;
        saved.map_err(|error| StorageIoError::write_vote(&error).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.store.meta(VOTE).map_err(|error| StorageIoError::read_vote(&error).into())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        // Do not sync this write. If a crash loses it, the process restarts with an older commit position, and learns
        // the current one from the raft leader.
        self.store.put_meta(COMMITTED, &committed, Durability::None).await.map_err(|error| writing(&error))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let committed: Option<Option<LogId>> = self.store.meta(COMMITTED).map_err(|error| reading(&error))?;
        Ok(committed.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + Send,
        I::IntoIter: Send,
    {
        let sealed: Vec<_> = entries.into_iter().map(|entry| (entry.log_id.index, seal(&entry))).collect();
        // Wait for the write before returning, so that consecutive appends reach the disk in order.
        let stored = self.store.write_aside(Durability::Immediate, move |write| {
            let mut table = write.open_table(LOG)?;
            for (index, entry) in &sealed {
                table.insert(index, entry.as_slice())?;
            }
            Ok(())
        });
        let stored = stored.await;
        callback.log_io_completed(stored.as_ref().copied().map_err(|error| std::io::Error::other(error.to_string())));
        stored.map_err(|error| writing(&error))
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        // Count the truncation before deleting the entries. openraft will report their proposals as failed, but another
        // voter may have the entries and still commit them. A proposer that sees the counter change therefore reports
        // "outcome unknown" instead of a failure.
        self.truncations.fetch_add(1, Ordering::Relaxed);
        let truncated = self.store.write_aside(Durability::Immediate, move |write| {
            Ok(write.open_table(LOG)?.retain_in(since.index.., |_, _| false)?)
        });
        truncated.await.map_err(|error| writing(&error))
    }

    /// openraft purges the entries that an incoming snapshot replaces, but does not wait until that snapshot is stored.
    /// After a crash in between, the process would have neither the entries nor the snapshot. So the purge waits for
    /// the snapshot here.
    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        let has_snapshot = || has_snapshot_of(&self.store, upto);
        if *self.store.is_receiving.borrow() && !has_snapshot().map_err(|error| reading(&error))? {
            let mut is_receiving = self.store.is_receiving.subscribe();
            let _ = tokio::time::timeout(INSTALL_MAX, is_receiving.wait_for(|is_receiving| !is_receiving)).await;
            if !has_snapshot().map_err(|error| reading(&error))? {
                return Err(writing(&StoreError::Value("the snapshot that replaces log entries")));
            }
        }
        let purged = seal(&upto);
        let purging = self.store.write_aside(Durability::Immediate, move |write| {
            write.open_table(META)?.insert(PURGED, purged.as_slice())?;
            Ok(write.open_table(LOG)?.retain_in(..=upto.index, |_, _| false)?)
        });
        purging.await.map_err(|error| writing(&error))
    }
}

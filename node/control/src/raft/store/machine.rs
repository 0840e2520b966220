//! The state machine and its snapshots.
//!
//! The state is in memory, and only snapshots of it are stored. At a start, the newest snapshot and the log after it
//! restore the state.

use std::io::Cursor;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broky_proto::id::{MapVersion, Member};
use broky_ring::command::Command;
use broky_ring::generation::Ancestry;
use broky_ring::level::Level;
use broky_ring::loss::Losses;
use broky_ring::map::ClusterMap;
use openraft::storage::RaftStateMachine;
use openraft::{Entry, EntryPayload, LogIdOptionExt as _, RaftSnapshotBuilder};
use redb::{Durability, ReadableTable as _};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{META, Store, StoreError, seal, unseal};
use crate::audit::Audit;
use crate::raft::types::{
    Answer, LogId, Machine, Request, Snapshot, SnapshotMeta, StorageError, StorageIoError, StoredMembership, TypeConfig,
};

const SNAPSHOT: &str = "snapshot";

/// A snapshot as it is stored.
#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    meta: SnapshotMeta,
    /// The encoded [`Machine`], its feature level, the process that is set aside and the losses, with their checksum.
    data: Vec<u8>,
}

/// Decodes the data of a snapshot. Releases before 0.7.0 have stored fewer of the facts that follow the state.
fn decode(data: &[u8], ancestry: &Ancestry) -> Result<Machine, StoreError> {
    let (mut machine, level, aside, losses): (Machine, Level, Option<Member>, Losses) = unseal(SNAPSHOT, data)
        .or_else(|_| unseal(SNAPSHOT, data).map(|(machine, level, aside)| (machine, level, aside, Losses::default())))
        .or_else(|_| unseal(SNAPSHOT, data).map(|(machine, level)| (machine, level, None, Losses::default())))
        .or_else(|_| unseal(SNAPSHOT, data).map(|machine| (machine, Level::default(), None, Losses::default())))?;
    machine.complete(ancestry, level, aside);
    Ok(machine.with_losses(losses))
}

/// Whether the stored snapshot contains this entry.
pub(super) fn has_snapshot_of(store: &Store, entry: LogId) -> Result<bool, StoreError> {
    let stored = store.meta::<Stored>(SNAPSHOT)?;
    Ok(stored.and_then(|stored| stored.meta.last_log_id).index() >= Some(entry.index))
}

/// The state after the newest applied entry. The other parts of the control plane read the cluster state from this
/// value.
#[derive(Debug)]
pub(crate) struct Replicated {
    inner: Mutex<Inner>,
    map: watch::Sender<Arc<ClusterMap>>,
}

#[derive(Clone, Default, Debug)]
struct Inner {
    machine: Machine,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl Inner {
    fn map_version(&self) -> MapVersion {
        self.machine.state().map().version()
    }
}

impl Replicated {
    fn new(inner: Inner) -> Self {
        let map = watch::Sender::new(Arc::new(inner.machine.state().map().clone()));
        Self { inner: Mutex::new(inner), map }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Ignoring the poison is safe: a panic in `apply`, which could leave the state inconsistent, aborts the
        // process.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `look` with the state locked. `look` must return quickly, because raft cannot apply entries meanwhile.
    pub(crate) fn with<T>(&self, look: impl FnOnce(&Machine) -> T) -> T {
        look(&self.lock().machine)
    }

    /// A copy of the state, and the id of the last raft entry that was applied to it.
    pub(crate) fn snapshot(&self) -> (Machine, Option<LogId>) {
        let inner = self.lock();
        (inner.machine.clone(), inner.applied)
    }

    /// Subscribes to the cluster map. The receiver always sees the whole newest map, whether a log entry or a snapshot
    /// has changed it.
    pub(crate) fn map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    fn publish(&self, inner: &Inner) {
        let map = inner.machine.state().map();
        if map.version() != self.map.borrow().version() {
            self.map.send_replace(Arc::new(map.clone()));
        }
    }
}

/// The state machine of one raft group.
#[derive(Clone, Debug)]
pub(crate) struct MachineStore {
    store: Store,
    replicated: Arc<Replicated>,
    ancestry: Ancestry,
    audit: Option<Audit>,
}

impl MachineStore {
    /// Loads the state from the stored snapshot. With `audit`, writes that state and all later changes to the audit
    /// file.
    pub(crate) fn load(store: Store, audit: Option<Audit>) -> Result<Self, StoreError> {
        let ancestry = store.ancestry()?;
        let inner = match store.meta::<Stored>(SNAPSHOT)? {
            Some(stored) => Inner {
                machine: decode(&stored.data, &ancestry)?,
                applied: stored.meta.last_log_id,
                membership: stored.meta.last_membership,
            },
            None => Inner::default(),
        };
        audit.iter().for_each(|audit| audit.map(inner.machine.state().map(), MapVersion(0)));
        Ok(Self { store, replicated: Arc::new(Replicated::new(inner)), ancestry, audit })
    }

    pub(crate) fn replicated(&self) -> Arc<Replicated> {
        self.replicated.clone()
    }

    fn carry_out(&self, inner: &mut Inner, at: LogId, request: Request) -> Answer {
        let audited = self.audit.as_ref().and_then(|audit| match &request {
            Request::Command(Command::AlterIsr { changes, .. }) => Some((audit, changes.clone())),
            Request::Seed(_) | Request::SeedWithLosses(..) | Request::Command(_) | Request::Register { .. } => None,
        });
        let answer = inner.machine.apply(at.index, request);
        if answer == Answer::Seeded {
            // A repeated seed must change nothing.
            let aside = inner.machine.state().map().aside();
            inner.machine.complete(&self.ancestry, Level::default(), aside);
        }
        if let (Some((audit, changes)), Answer::Outcome(outcome)) = (audited, &answer) {
            audit.isr_changes(changes, outcome);
        }
        answer
    }

    fn note(&self, inner: &Inner, since: MapVersion) {
        self.audit.iter().for_each(|audit| audit.map(inner.machine.state().map(), since));
    }
}

/// Aborts the process when a panic unwinds through this guard. A half-applied entry leaves a state that differs from
/// that of the other raft members. Without the guard, only raft would stop, and the node would keep using that state.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!("the replicated state machine panicked; the process ends");
            std::process::abort();
        }
    }
}

impl RaftStateMachine<TypeConfig> for MachineStore {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let inner = self.replicated.lock();
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Answer>, StorageError>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + Send,
        I::IntoIter: Send,
    {
        let _abort = AbortOnPanic;
        let mut inner = self.replicated.lock();
        let mut answers = Vec::new();
        for entry in entries {
            inner.applied = Some(entry.log_id);
            let before = inner.map_version();
            answers.push(match entry.payload {
                EntryPayload::Blank => Answer::None,
                EntryPayload::Normal(request) => self.carry_out(&mut inner, entry.log_id, request),
                EntryPayload::Membership(membership) => {
                    inner.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Answer::None
                }
            });
            self.note(&inner, before);
        }
        self.replicated.publish(&inner);
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        self.store.is_receiving.send_replace(true);
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let _received = Received(&self.store.is_receiving);
        let failed = |error: &StoreError| -> StorageError {
            StorageIoError::write_snapshot(Some(meta.signature()), error).into()
        };
        let data = snapshot.into_inner();
        let machine = decode(&data, &self.ancestry).map_err(|error| failed(&error))?;
        self.keep(&Stored { meta: meta.clone(), data }).await.map_err(|error| failed(&error))?;
        let mut inner = self.replicated.lock();
        let before = inner.map_version();
        *inner = Inner { machine, applied: meta.last_log_id, membership: meta.last_membership.clone() };
        self.note(&inner, before);
        self.replicated.publish(&inner);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let stored: Option<Stored> =
            self.store.meta(SNAPSHOT).map_err(|error| StorageIoError::read_snapshot(None, &error))?;
        Ok(stored.map(|Stored { meta, data }| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

/// Signals on drop that an incoming snapshot is stored or has failed.
struct Received<'a>(&'a watch::Sender<bool>);

impl Drop for Received<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

impl MachineStore {
    /// A snapshot of the current state.
    fn capture(&self) -> Stored {
        let Inner { machine, applied, membership } = self.replicated.lock().clone();
        let snapshot_id = applied.map_or_else(|| "0".to_owned(), |id| format!("{}-{}", id.leader_id, id.index));
        let meta = SnapshotMeta { last_log_id: applied, last_membership: membership, snapshot_id };
        let map = machine.state().map();
        Stored { meta, data: seal(&(&machine, map.level(), map.aside(), map.losses())) }
    }

    /// Stores a snapshot, unless a newer one is stored. While openraft builds a snapshot in the background, a newer one
    /// can arrive from the leader. The log is then purged up to the newer snapshot, so a restart could not recover from
    /// the older one.
    async fn keep(&self, snapshot: &Stored) -> Result<(), StoreError> {
        let (last, sealed) = (snapshot.meta.last_log_id, seal(snapshot));
        let kept = self.store.write_aside(Durability::Immediate, move |write| {
            let mut table = write.open_table(META)?;
            let stored: Option<Stored> =
                table.get(SNAPSHOT)?.map(|value| unseal(SNAPSHOT, value.value())).transpose()?;
            if stored.is_none_or(|stored| stored.meta.last_log_id <= last) {
                table.insert(SNAPSHOT, sealed.as_slice())?;
            }
            Ok(())
        });
        kept.await
    }
}

impl RaftSnapshotBuilder<TypeConfig> for MachineStore {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let built = self.capture();
        let kept = self.keep(&built).await;
        kept.map_err(|error| StorageIoError::write_snapshot(Some(built.meta.signature()), &error))?;
        Ok(Snapshot { meta: built.meta, snapshot: Box::new(Cursor::new(built.data)) })
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;
    use openraft::storage::RaftLogStorage as _;

    use super::super::{Header, LogStore};
    use super::*;
    use crate::raft::types::{GroupId, RaftId};

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1, RaftId(1)), index)
    }

    fn store() -> Store {
        let header = Header::new(Default::default(), GroupId::default(), RaftId(1), "a".to_owned());
        Store::create(None, &header).unwrap()
    }

    /// A state machine that has applied the entry at `index`.
    async fn machine_at(store: Store, index: u64) -> MachineStore {
        let mut machine = MachineStore::load(store, None).unwrap();
        machine.apply([Entry { log_id: id(index), payload: EntryPayload::Blank }]).await.unwrap();
        machine
    }

    #[tokio::test]
    async fn snapshot_that_is_built_slowly_does_not_replace_a_newer_one() {
        let mut machine = machine_at(store(), 5).await;
        let built = machine.capture();
        let newer = machine_at(store(), 9).await.build_snapshot().await.unwrap();
        machine.install_snapshot(&newer.meta, newer.snapshot).await.unwrap();
        machine.keep(&built).await.unwrap();
        let stored = machine.get_current_snapshot().await.unwrap().unwrap();
        assert_eq!(stored.meta.last_log_id, Some(id(9)));
    }

    #[tokio::test]
    async fn losses_pass_through_a_seed_and_a_snapshot() {
        let found = Command::Found {
            cluster: Default::default(),
            vbuckets: broky_proto::id::VBucketCount::new(2).unwrap(),
            shards: std::num::NonZeroU16::MIN,
            copies: broky_ring::member::Copies::DEFAULT,
            expect: 1,
        };
        let first = Machine::founded(found).unwrap();
        let seed = first.refounded(&broky_ring::state::Bequest {
            map: first.state().map(),
            survivors: &[],
            consents: &[],
            gone: &[],
            level: Level::LOSSES,
            id: GroupId([2; 16]),
            unix_time: std::time::Duration::ZERO,
        });
        let losses = seed.state().map().losses().clone();
        assert_eq!(losses.vbuckets().len(), 2);
        let request = postcard::from_bytes(&postcard::to_vec(&Request::seed(seed)).unwrap()).unwrap();
        let store = store();
        let mut machine = MachineStore::load(store.clone(), None).unwrap();
        machine.apply([Entry { log_id: id(1), payload: EntryPayload::Normal(request) }]).await.unwrap();
        machine.build_snapshot().await.unwrap();
        assert_eq!(*MachineStore::load(store, None).unwrap().replicated.map().borrow().losses(), losses);
    }

    #[tokio::test]
    async fn log_is_purged_after_the_snapshot_that_replaces_it_is_stored() {
        let store = store();
        let (mut log, mut machine) = (LogStore::new(store.clone()), machine_at(store, 5).await);
        let leader = machine_at(self::store(), 9).await.build_snapshot().await.unwrap();
        machine.begin_receiving_snapshot().await.unwrap();
        let mut purging = log.clone();
        let mut purge = std::pin::pin!(purging.purge(id(9)));
        let is_pending = std::future::poll_fn(|cx| std::task::Poll::Ready(purge.as_mut().poll(cx).is_pending())).await;
        assert!(is_pending, "a process that ends now has neither log nor snapshot");
        machine.install_snapshot(&leader.meta, leader.snapshot).await.unwrap();
        purge.await.unwrap();
        assert_eq!(log.get_log_state().await.unwrap().last_purged_log_id, Some(id(9)));
    }
}

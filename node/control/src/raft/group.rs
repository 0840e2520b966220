//! One raft group that this process takes part in.
//!
//! While a write waits for room on a full disk, raft is *stalled*: it handles no request, and its metrics stay as they
//! were. The process then does not act as the raft leader, and passes no request to raft, whose queue has no limit. It
//! still sends heartbeats and pulls maps, so its node stays alive and keeps its replicas.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::id::{ClusterId, Member};
use broky_ring::generation::Ancestry;
use openraft::{Config, ServerState, SnapshotPolicy};
use thiserror::Error;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::groups::Groups;
use super::network::Network;
use super::store::{Header, LogStore, MachineStore, Replicated, Store, StoreError};
use super::types::{GroupId, Machine, Metrics, Peer, Raft, RaftId, Vote};
use crate::peer::patience::Patience;
use crate::sync::lock;
use crate::timing;

/// Raft stores a snapshot after this many new log entries. Then it deletes the log before the snapshot, except the last
/// [`KEPT_ENTRIES`].
const SNAPSHOT_ENTRIES: u64 = 256;
/// Raft keeps this many log entries from before the latest snapshot. So a member of the raft group that lacks only a
/// few entries needs no snapshot.
const KEPT_ENTRIES: u64 = 64;
const BEHIND_ENTRIES: u64 = 2 * SNAPSHOT_ENTRIES;
const PAYLOAD_ENTRIES: u64 = 64;

/// Why this process cannot take part in a raft group.
#[derive(Debug, Error)]
pub(crate) enum GroupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("raft: {0}")]
    Raft(String),
    #[error(transparent)]
    System(#[from] std::io::Error),
}

pub(crate) struct RaftGroup {
    pub(crate) id: GroupId,
    pub(crate) cluster: ClusterId,
    pub(crate) raft_id: RaftId,
    pub(crate) raft: Raft,
    pub(crate) replicated: Arc<Replicated>,
    pub(crate) log: LogStore,
    store: Store,
    pub(crate) patience: Patience,
    /// The initial state of the cluster, for the group's first log entry. `None` unless this process took part in the
    /// founding.
    pub(crate) seed: Option<Machine>,
    /// Set when a voter has rejected this process's latest candidacy with a newer log.
    pub(crate) is_outrun: AtomicBool,
    /// Set when a candidate with an older log has rejected this process's candidacy for its lower term.
    pub(crate) lacks_only_term: AtomicBool,
    /// When this process last heard from a raft leader that was in contact with a quorum.
    led: Mutex<Option<Instant>>,
    /// The leader that has last contacted this process while raft was stalled, and raft's vote at that time.
    unrecorded_leader: Mutex<Option<(RaftId, Vote)>>,
    /// When this process, as the raft leader, has sent the latest pulse that all members have answered.
    followed: Mutex<Option<Instant>>,
    /// The tasks that end with raft. `None` once it has stopped.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
    /// Wakes the [`crate::steward`] task, which adds and removes raft members to match the registered nodes.
    pub(crate) steward_due: Notify,
    /// Held from the planning of new targets until they are applied. So the steward cannot undo the preparation for a loss.
    pub(crate) planning: tokio::sync::Mutex<()>,
}

impl RaftGroup {
    /// Creates an empty raft database, and starts raft on it as the member `raft_id` of a generation.
    pub(crate) async fn create(
        groups: &Arc<Groups>,
        cluster: ClusterId,
        ancestry: &Ancestry,
        raft_id: RaftId,
        seed: Option<Machine>,
    ) -> Result<Arc<Self>, GroupError> {
        let header = Header::new(cluster, ancestry.id(), raft_id, groups.config.name.clone());
        let store = Store::create(groups.config.data_dir.as_deref(), &header)?;
        store.set_ancestry(ancestry)?;
        Self::start(groups, store, header, seed).await
    }

    /// Opens the raft database that this node wrote before its restart, and continues under the stored raft id.
    pub(crate) async fn reopen(groups: &Arc<Groups>, path: &Path) -> Result<Arc<Self>, GroupError> {
        let (store, header) = Store::open(path)?;
        let (ours, theirs) = (groups.config.name.clone(), header.name.clone());
        if ours != theirs {
            return Err(StoreError::OtherNode { path: path.to_owned(), ours, theirs }.into());
        }
        LogStore::new(store.clone()).give_up_lead(header.raft)?;
        let group = Self::start(groups, store, header, None).await?;
        if group.voters() == BTreeSet::from([group.raft_id]) {
            // This fails only when raft has ended.
            let _ = group.raft.trigger().elect().await;
        }
        Ok(group)
    }

    async fn start(
        groups: &Arc<Groups>,
        store: Store,
        header: Header,
        seed: Option<Machine>,
    ) -> Result<Arc<Self>, GroupError> {
        let log = LogStore::new(store.clone());
        let machine = MachineStore::load(store.clone(), groups.config.audit.clone())?;
        let replicated = machine.replicated();
        let network = Network { groups: groups.clone(), group: header.group, me: header.raft };
        let raft = Raft::new(header.raft, Arc::new(raft_config()), network, log.clone(), machine).await;
        let raft = raft.map_err(|error| GroupError::Raft(error.to_string()))?;
        let group = Arc::new(Self {
            id: header.group,
            cluster: header.cluster,
            raft_id: header.raft,
            raft,
            replicated,
            log,
            store,
            patience: groups.peers.patience().clone(),
            seed,
            is_outrun: AtomicBool::new(false),
            lacks_only_term: AtomicBool::new(false),
            led: Mutex::default(),
            unrecorded_leader: Mutex::default(),
            followed: Mutex::default(),
            tasks: Mutex::new(Some(Vec::new())),
            steward_due: Notify::new(),
            planning: tokio::sync::Mutex::default(),
        });
        group.spawn(follow(groups.clone(), group.clone()));
        // The send fails only when the node stops.
        let _ = groups.started.send(group.clone());
        Ok(group)
    }

    /// Runs a task until raft stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = lock(&self.tasks).as_mut() {
            tasks.push(tokio::spawn(task).abort_handle());
        }
    }

    /// Stops raft for this group permanently, and deletes the group's database.
    pub(crate) async fn retire(&self) {
        self.close().await;
        self.store.delete();
    }

    /// Stops raft for the rest of this process, also on a full disk. The database stays.
    pub(crate) async fn close(&self) {
        self.store.stop_waiting();
        self.halt().await;
    }

    /// Stops raft for this group. The database stays, so that [`resume`](Self::resume) can continue. While raft is
    /// stalled, this waits for room.
    pub(crate) async fn halt(&self) {
        for task in lock(&self.tasks).take().into_iter().flatten() {
            task.abort();
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, group = %self.id, "raft did not end in order");
        }
    }

    /// Starts raft again from the database, after [`halt`](Self::halt).
    pub(crate) async fn resume(&self, groups: &Arc<Groups>) -> Result<Arc<Self>, GroupError> {
        let header = Header::new(self.cluster, self.id, self.raft_id, groups.config.name.clone());
        Self::start(groups, self.store.clone(), header, self.seed.clone()).await
    }

    /// A copy of raft's metrics. It is a copy because raft blocks while a caller borrows the metrics.
    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow().clone()
    }

    pub(crate) fn is_seeded(&self) -> bool {
        self.replicated.with(Machine::is_seeded)
    }

    /// Whether the process `me` is registered under this raft id. A process that has just joined may have no cluster state yet.
    /// Then its member id alone is enough.
    pub(crate) fn has_registered(&self, me: Option<Member>) -> bool {
        me.is_some_and(|me| self.replicated.with(|it| !it.is_seeded() || it.raft_id(me.node) == Some(self.raft_id)))
    }

    /// The file of the database. `None` when the database is in memory.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.store.path()
    }

    /// Whether raft waits for room on the disk.
    pub(crate) fn is_stalled(&self) -> bool {
        self.store.is_stalled()
    }

    /// Returns when raft waits for room on the disk.
    pub(crate) async fn until_stalled(&self) {
        self.store.until_stalled().await;
    }

    /// See [`Store::reserve`]. This call can block.
    pub(crate) fn reserve(&self) -> u64 {
        self.store.reserve()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.metrics().borrow().state == ServerState::Leader && !self.is_stalled()
    }

    /// Records that `leader` leads with a quorum, for as long as the stalled raft cannot learn that.
    pub(crate) fn note_leader_while_stalled(&self, leader: RaftId) {
        let vote = self.raft.metrics().borrow().vote;
        *lock(&self.unrecorded_leader) = Some((leader, vote));
    }

    fn leader_id(&self, metrics: &Metrics) -> Option<RaftId> {
        let unrecorded = lock(&self.unrecorded_leader).filter(|(_, vote)| *vote == metrics.vote && self.is_stalled());
        unrecorded.map(|(leader, _)| leader).or(metrics.current_leader)
    }

    /// The raft leader, as far as this member knows. The leader may be dead.
    pub(crate) fn leader(&self) -> Option<(RaftId, Peer)> {
        let metrics = self.metrics();
        let leader = self.leader_id(&metrics)?;
        let peer = metrics.membership_config.membership().get_node(&leader)?.clone();
        Some((leader, peer))
    }

    /// The id of the raft leader, or `None` if no leader has recently shown that it works. A follower requires a recent
    /// message from a leader with a quorum. The leader itself requires recent answers from a quorum.
    pub(crate) fn living_leader(&self) -> Option<RaftId> {
        self.leader_within(timing::LEADERLESS)
    }

    /// Like [`Self::living_leader`], where "recently" means `usual` among quick peers.
    pub(crate) fn leader_within(&self, usual: Duration) -> Option<RaftId> {
        let metrics = self.metrics();
        let leader = self.leader_id(&metrics)?;
        let limit = self.patience.limit_for_all(usual);
        let lives = if leader == self.raft_id {
            let is_alone = metrics.membership_config.voter_ids().count() == 1;
            let is_acked = !self.is_stalled()
                && metrics.millis_since_quorum_ack.is_some_and(|millis| Duration::from_millis(millis) < limit);
            // `is_acked` covers only raft's own messages. A stable cluster sends one-byte heartbeats (pulses) instead,
            // which raft's metrics do not show. So also check `followed`, which records the answers to pulses.
            is_alone || is_acked || lock(&self.followed).is_some_and(|at| at.elapsed() < limit)
        } else {
            lock(&self.led).is_some_and(|at| at.elapsed() < limit)
        };
        lives.then_some(leader)
    }

    /// Records that this process has just heard from a raft leader that is in contact with a quorum.
    pub(crate) fn note_led(&self) {
        *lock(&self.led) = Some(Instant::now());
    }

    /// The time since this process last heard a leader. `None` when it never has.
    pub(crate) fn leaderless(&self) -> Option<Duration> {
        lock(&self.led).map(|at| at.elapsed())
    }

    /// Records that all members have answered the pulse (one-byte heartbeat) that this process sent at `asked`.
    pub(crate) fn note_followed_by_all(&self, asked: Instant) {
        *lock(&self.followed) = Some(asked);
    }

    /// The voters. During a membership change, there are two sets.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<RaftId>> {
        self.raft.metrics().borrow().membership_config.membership().get_joint_config().clone()
    }

    /// The names of the nodes in [`Self::voter_sets`].
    pub(crate) fn voter_names(&self) -> Vec<Vec<String>> {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let name = |id| membership.get_node(id).map(|peer| peer.name.clone());
        membership.get_joint_config().iter().map(|set| set.iter().filter_map(name).collect()).collect()
    }

    pub(crate) fn members(&self) -> Vec<Peer> {
        self.raft.metrics().borrow().membership_config.nodes().map(|(_, peer)| peer.clone()).collect()
    }

    pub(crate) fn voters(&self) -> BTreeSet<RaftId> {
        self.raft.metrics().borrow().membership_config.voter_ids().collect()
    }
}

pub(super) fn raft_config() -> Config {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "broky".to_owned(),
        heartbeat_interval: millis(timing::RAFT_HEARTBEAT),
        election_timeout_min: millis(timing::RAFT_ELECTION_MIN),
        election_timeout_max: millis(timing::RAFT_ELECTION_MAX),
        install_snapshot_timeout: millis(timing::RAFT_SNAPSHOT),
        max_payload_entries: PAYLOAD_ENTRIES,
        replication_lag_threshold: BEHIND_ENTRIES,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: KEPT_ENTRIES,
        ..Config::default()
    }
}

/// How often [`follow`] checks whether raft still works.
const HEALTH: Duration = Duration::from_millis(512);

/// Whenever raft commits a new cluster map, publishes the map to the rest of the node.
async fn follow(groups: Arc<Groups>, group: Arc<RaftGroup>) {
    let (mut map, mut has_waited) = (group.replicated.map(), false);
    loop {
        let newest = map.borrow_and_update().clone();
        if newest.vbucket_count().is_some() {
            groups.adopt(&group).await;
            if groups.is_joined(&group) {
                groups.node.enter(&newest);
                groups.delete_left();
            }
            if !group.has_registered(groups.node.me()) {
                groups.search.notify_one();
            }
        }
        tokio::select! {
            changed = map.changed() => if changed.is_err() { return },
            () = groups.quiet.rest(HEALTH) => {}
        }
        if groups.node.me().is_some() && !group.is_seeded() && std::mem::replace(&mut has_waited, true) {
            groups.node.waiting.repeat();
        }
        let running = group.raft.metrics().borrow().running_state.clone();
        if let Err(error @ (openraft::error::Fatal::StorageError(_) | openraft::error::Fatal::Panicked)) = running {
            groups.node.end(crate::local_node::End::storage(&error));
            return;
        }
    }
}

//! The raft groups that this process takes part in: the group of its cluster, and a new group that is being founded.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::group::{GroupError, RaftGroup};
use super::quiet::Quiet;
use super::store;
use super::types::{GroupId, Peer};
use crate::config::ControlConfig;
use crate::local_node::LocalNode;
use crate::peer::Peers;
use crate::sync::lock;
use crate::timing;

/// This process's promise to help create the raft group `group`. While the promise holds, the process helps create no
/// other group.
#[derive(Clone)]
pub(crate) struct Promised {
    pub(crate) group: Arc<RaftGroup>,
    /// The time at which the promise expires. Once the new group's raft log has an entry, the promise no longer
    /// expires.
    pub(crate) expires: Instant,
}

#[derive(Default)]
struct Current {
    joined: Option<Arc<RaftGroup>>,
    promised: Option<Promised>,
    /// The databases of the groups that this process has left.
    left: Vec<PathBuf>,
}

pub(crate) struct Groups {
    pub(super) config: Arc<ControlConfig>,
    pub(super) node: Arc<LocalNode>,
    pub(super) peers: Arc<Peers>,
    /// Gets each group when its raft instance has started, so that the duties of a member can begin.
    pub(super) started: mpsc::UnboundedSender<Arc<RaftGroup>>,
    pub(crate) quiet: Quiet,
    current: Mutex<Current>,
    /// Serializes the steps that change the raft groups of this process: promising to take part in a new group,
    /// cancelling the promise, initializing, joining and leaving.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// Wakes the task that registers this process.
    pub(crate) search: Notify,
}

impl Groups {
    pub(crate) fn new(
        config: Arc<ControlConfig>,
        node: Arc<LocalNode>,
        peers: Arc<Peers>,
        started: mpsc::UnboundedSender<Arc<RaftGroup>>,
    ) -> Self {
        Self {
            config,
            node,
            peers,
            started,
            quiet: Quiet::default(),
            current: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            search: Notify::new(),
        }
    }

    /// Opens the raft group that is stored in the data directory, so that this process takes part in it again. If the
    /// directory holds several groups, this keeps the newest group and deletes the others.
    pub(crate) async fn reopen(self: &Arc<Self>, directory: &Path) -> Result<(), GroupError> {
        let mut newest: Option<Arc<RaftGroup>> = None;
        for path in store::files(directory)? {
            let group = RaftGroup::reopen(self, &path).await?;
            let rank =
                |group: &RaftGroup| group.replicated.with(|machine| (machine.is_seeded(), machine.state().applied()));
            let (keep, obsolete) = match newest.take() {
                Some(other) if rank(&other) >= rank(&group) => (other, Some(group)),
                other => (group, other),
            };
            if let Some(obsolete) = obsolete {
                obsolete.retire().await;
            }
            newest = Some(keep);
        }
        // Delete a raft group that has not applied the initial cluster state. It is left over from an interrupted attempt
        // to create or join a cluster, and no other process waits for this raft member.
        if let Some(unfounded) = newest.take_if(|group| !group.is_seeded()) {
            unfounded.retire().await;
        }
        if let Some(group) = newest {
            self.node.enter(&group.replicated.map().borrow());
            self.join(group);
        }
        Ok(())
    }

    /// The raft group of this process's cluster. `None` while the process is in no cluster.
    pub(crate) fn joined(&self) -> Option<Arc<RaftGroup>> {
        lock(&self.current).joined.clone()
    }

    /// This process's current promise to help create a raft group (see [`crate::forming::founding`]).
    pub(crate) fn promised(&self) -> Option<Promised> {
        lock(&self.current).promised.clone()
    }

    /// The group with this id. `None` unless this process takes part in the group.
    pub(crate) fn by_id(&self, id: &[u8]) -> Option<Arc<RaftGroup>> {
        let current = lock(&self.current);
        let promised = current.promised.as_ref().map(|promised| &promised.group);
        current.joined.iter().chain(promised).find(|group| group.id.0 == *id).cloned()
    }

    pub(crate) fn is_joined(&self, group: &Arc<RaftGroup>) -> bool {
        self.joined().is_some_and(|joined| Arc::ptr_eq(&joined, group))
    }

    /// Whether this process is in contact with a raft leader that has a quorum.
    pub(crate) fn has_leader(&self) -> bool {
        self.joined().is_some_and(|group| group.living_leader().is_some())
    }

    /// The current address of a raft member, which can differ from `peer` after a restart. Prefers the address that the
    /// member last reported, then the one in the cluster map.
    pub(crate) fn address_of(&self, group: GroupId, peer: &Peer) -> String {
        if let Some(process) = self.peers.known().latest(group, &peer.name) {
            return process.address;
        }
        self.node.node_called(&peer.name).map_or_else(|| peer.address.clone(), |(_, address)| address)
    }

    /// Records that this process has promised to help create the raft group `group` (see [`crate::forming::founding`]).
    pub(crate) fn promise(&self, group: Arc<RaftGroup>) {
        let expires = Instant::now() + group.patience.limit_for_all(timing::PROMISE);
        lock(&self.current).promised = Some(Promised { group, expires });
    }

    /// Ends this process's promise to help create a raft group, and returns that group. Does nothing if `is_expected`
    /// returns false for the group.
    pub(crate) fn take_promised(&self, is_expected: impl Fn(&RaftGroup) -> bool) -> Option<Arc<RaftGroup>> {
        let promised = lock(&self.current).promised.take_if(|promised| is_expected(&promised.group));
        promised.map(|promised| promised.group)
    }

    /// Makes `group` the raft group of this process's cluster.
    pub(crate) fn join(&self, group: Arc<RaftGroup>) {
        let mut current = lock(&self.current);
        current.left.retain(|path| Some(path.as_path()) != group.path());
        current.joined = Some(group);
    }

    /// Switches this process to the newly created raft group `group`, and leaves the previous group. Does nothing if
    /// the process has no [promise](Promised) to help create `group`.
    pub(crate) async fn adopt(&self, group: &Arc<RaftGroup>) {
        if self.promised().is_none_or(|promised| !Arc::ptr_eq(&promised.group, group)) {
            return;
        }
        let _changing = self.changing.lock().await;
        let Some(group) = self.take_promised(|promised| promised.id == group.id) else { return };
        tracing::info!(cluster = %group.cluster, group = %group.id, "founded");
        self.leave().await;
        self.join(group);
        self.search.notify_one();
    }

    /// Stops this process's part in its raft group for good. The database stays until another group has a state, because it
    /// names the cluster for the next process. The caller holds [`Self::changing`].
    pub(crate) async fn leave(&self) {
        let Some(group) = lock(&self.current).joined.take() else { return };
        lock(&self.current).left.extend(group.path().map(Path::to_owned));
        group.close().await;
    }

    /// Deletes the databases of the groups that this process has left.
    pub(crate) fn delete_left(&self) {
        std::mem::take(&mut lock(&self.current).left).iter().for_each(|path| store::delete(path));
    }

    /// Leaves a group whose leader has found that this process's log went back. The process then joins under a new raft id.
    pub(crate) async fn discard(&self, group: &Arc<RaftGroup>) {
        let _changing = self.changing.lock().await;
        if self.is_joined(group) {
            tracing::warn!(
                "the data directory lacks entries that this node has confirmed: it joins again, with a new control log"
            );
            self.leave().await;
            self.search.notify_one();
        }
    }

    /// Stops all groups, and deletes their databases. The caller holds [`Self::changing`].
    pub(crate) async fn delete_all(&self) {
        if let Some(promised) = self.take_promised(|_| true) {
            promised.retire().await;
        }
        self.leave().await;
        self.delete_left();
    }
}

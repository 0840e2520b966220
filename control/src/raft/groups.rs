//! The raft groups that this process takes part in: the group of its cluster, and a new group that is being founded.

use std::sync::{Arc, Mutex};

use broky_proto::id::ClusterId;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::group::RaftGroup;
use super::types::GroupId;
use crate::shared::lock;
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
}

#[derive(Default)]
pub(crate) struct Groups {
    current: Mutex<Current>,
    /// Serializes the steps that change the raft groups of this process: promising to take part in a new group,
    /// cancelling the promise, initializing, joining and leaving.
    pub(crate) changing: tokio::sync::Mutex<()>,
    /// Wakes the search for a cluster ([`crate::forming::seek`]).
    pub(crate) search: Notify,
}

impl Groups {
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

    /// The cluster that this process is in.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.joined().map(|group| group.cluster)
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
        lock(&self.current).joined = Some(group);
    }

    /// Switches this process to the newly created raft group `group`, and deletes the previous group. Does nothing if
    /// the process no longer has a [promise](Promised) to help create `group`.
    pub(crate) async fn adopt(&self, group: &Arc<RaftGroup>) {
        let old = {
            let mut current = lock(&self.current);
            if current.promised.take_if(|promised| promised.group.id == group.id).is_none() {
                return;
            }
            current.joined.replace(group.clone())
        };
        tracing::info!(cluster = %group.cluster, group = %group.id, "founded");
        self.search.notify_one();
        if let Some(old) = old {
            old.retire().await;
        }
    }

    /// Leaves the raft group `id` after the cluster has replaced it with a new raft group. [`crate::forming::seek`] then finds
    /// the new group.
    pub(crate) async fn leave(&self, id: GroupId) {
        let _changing = self.changing.lock().await;
        let left = lock(&self.current).joined.take_if(|joined| joined.id == id);
        if let Some(left) = left {
            left.retire().await;
        }
    }
}

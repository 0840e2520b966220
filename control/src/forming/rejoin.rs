//! Decides whether a node that restarts with its data directory may return to the cluster.
//!
//! While the node was down, an operator may have started a replacement for it, under the same name on another host.
//! When two processes have one name, the cluster keeps the one that registers last. So without a check, the returning
//! process would take the place of its replacement.
//!
//! A process that finds a raft log in its data directory is a returning one. Before it registers, it checks whether
//! another process runs under its name. If so, the returning process shuts down. A process without a raft log skips the
//! check, because it may itself be the replacement.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::task::JoinSet;

use crate::End;
use crate::raft::group::RaftGroup;
use crate::shared::Shared;

impl Shared {
    /// Whether this process may rejoin its cluster after a restart with its data directory.
    ///
    /// Returns false in two cases:
    ///
    /// - Another process runs under the same node name. This call then shuts down the restarted process.
    /// - No member in contact with a raft leader answers. The caller must retry later.
    pub(crate) async fn may_rejoin(self: &Arc<Self>, group: &RaftGroup) -> bool {
        if !group.is_reopened.load(Ordering::Relaxed) {
            return true;
        }
        if !group.is_leader() && !self.pull_led_map(group).await {
            return false;
        }
        let name = &self.config.name;
        if let Some((current, address)) = self.node.node_called(name)
            && let Some(found) = self.introduce(&address).await.and_then(|answer| answer.me)
            && found.name == *name
            && *found.boot != self.node.boot.0
        {
            self.node.end(End::Replaced { name: name.clone(), by: current.incarnation });
            return false;
        }
        group.is_reopened.store(false, Ordering::Relaxed);
        true
    }

    /// Pulls the cluster map from a member that is in contact with a raft leader. Returns false when no such member
    /// answers.
    pub(crate) async fn pull_led_map(self: &Arc<Self>, group: &RaftGroup) -> bool {
        let mut asking = JoinSet::new();
        for address in self.places() {
            let (shared, cluster) = (self.clone(), group.cluster);
            asking.spawn(async move {
                let answer = shared.introduce(&address).await;
                let is_led = answer.is_some_and(|answer| answer.has_leader && *answer.cluster == cluster.0);
                is_led && shared.pull_map(&address).await.is_ok()
            });
        }
        while let Some(pulled) = asking.join_next().await {
            if pulled.unwrap_or(false) {
                return true;
            }
        }
        false
    }
}

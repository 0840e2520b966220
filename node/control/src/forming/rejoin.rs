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

use super::Forming;
use crate::ids::generation_id;
use crate::local_node::End;

impl Forming {
    /// Whether this process may rejoin its cluster after a restart with its data directory.
    ///
    /// Returns false in these cases:
    ///
    /// - Another process runs under the same node name. This call then shuts down the restarted process.
    /// - No member in contact with a raft leader answers. The caller must retry later.
    pub(super) async fn may_rejoin(self: &Arc<Self>) -> bool {
        if !self.is_returning.load(Ordering::Relaxed) {
            return true;
        }
        let is_leader = self.groups.joined().is_some_and(|group| group.is_leader());
        if !is_leader && !self.pull_led_map().await {
            return false;
        }
        let name = &self.config.name;
        if let Some((current, address)) = self.node.node_called(name)
            && let Some(answer) = self.peers.introduce(&address).await
            && answer.me.is_some_and(|found| found.name == *name && *found.boot != self.node.boot.0)
            && generation_id(&answer.group) == self.node.generation()
        {
            self.node.end(End::Replaced { name: name.clone(), by: current.incarnation });
            return false;
        }
        self.is_returning.store(false, Ordering::Relaxed);
        true
    }

    /// Pulls the cluster map from a member that is in contact with a raft leader. Returns false when no such member
    /// answers.
    async fn pull_led_map(self: &Arc<Self>) -> bool {
        let mut meeting = self.meet_all(self.places());
        while let Some(Ok((address, answer))) = meeting.join_next().await {
            let is_led = answer.is_ok_and(|it| it.has_leader && generation_id(&it.group) == self.node.generation());
            if is_led && self.gossip.pull_map(&address).await.is_ok() {
                return true;
            }
        }
        false
    }
}

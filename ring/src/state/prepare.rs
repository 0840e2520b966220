//! Keeps each replica in its vbucket when a new lineage begins, because any of them may have the best copy.
//!
//! A vbucket that loses its last holder takes its target as its replicas, and a draining node cannot lead it. All versions must
//! agree on that effect. So the raft leader first makes each replica a target again, with commands that all versions know.

use std::collections::BTreeSet;

use broky_proto::id::NodeId;

use super::ClusterState;
use crate::command::{BATCH_MAX, Command};
use crate::map::{Liveness, VBucket};
use crate::member::{LogIndex, Member, REPLICAS_MAX};
use crate::placement::Placement;

impl Command {
    /// Whether the command can remove the last holder of a vbucket.
    #[must_use]
    pub fn may_begin_lineage(&self) -> bool {
        matches!(self, Self::Register { .. } | Self::Resume { .. } | Self::Forget { .. } | Self::Surpass { .. })
    }
}

impl ClusterState {
    /// The commands to apply before `command`, with no move in between. Empty unless `command` begins a lineage during a move.
    #[must_use]
    pub fn preparation(&self, command: &Command) -> Vec<Command> {
        if !command.may_begin_lineage() {
            return Vec::new();
        }
        let mut after = self.clone();
        after.apply(LogIndex(self.applied.0 + 1), command.clone());
        let is_left = |node: &NodeId| after.map.node(*node).is_some();
        let (mut kept, mut targets) = (BTreeSet::new(), Vec::new());
        for ((id, vbucket), (_, lost)) in self.map.vbuckets().zip(after.map.vbuckets()) {
            if lost.lineage == vbucket.lineage {
                continue;
            }
            let replicas: Vec<NodeId> =
                vbucket.replicas.iter().copied().filter(is_left).take(REPLICAS_MAX.into()).collect();
            kept.extend(replicas.iter().copied().filter(|node| self.is_draining(*node)));
            if !replicas.iter().all(|node| vbucket.target.contains(*node)) {
                kept.extend(&replicas);
                targets.push((id, self.target_with(vbucket, replicas)));
            }
        }
        let undrains = kept.iter().filter(|node| self.is_draining(**node)).map(|node| Command::Undrain { node: *node });
        // A target cannot name an evicted node, and only a return ends an eviction.
        let evicted: Vec<Member> = kept.iter().filter_map(|node| self.evicted(*node)).collect();
        let returns = evicted.iter().map(|member| Command::Unfence { member: *member });
        let reassigns = targets.chunks(BATCH_MAX).map(|targets| Command::Reassign { targets: targets.to_vec() });
        let fences = evicted.iter().map(|member| Command::Fence { member: *member });
        undrains.chain(returns).chain(reassigns).chain(fences).collect()
    }

    /// A target of `replicas`, and of the living nodes that the vbucket wants. Those can lead while all replicas are dead.
    fn target_with(&self, vbucket: &VBucket, mut replicas: Vec<NodeId>) -> Placement {
        let missing = vbucket.target.0.iter().filter(|node| !vbucket.replicas.contains(node));
        replicas.extend(missing.filter(|node| self.map.alive(**node).is_some() && !self.is_draining(**node)));
        replicas.truncate(REPLICAS_MAX.into());
        Placement(replicas)
    }

    fn evicted(&self, node: NodeId) -> Option<Member> {
        let entry = self.map.node(node).filter(|entry| entry.liveness == Liveness::Evicted)?;
        Some(Member { node, incarnation: entry.incarnation })
    }
}

//! Decides whether a node may stop now. People, scripts and orchestrators all use this answer.
//!
//! Stopping a node takes its vote and its replicas away. The node must not stop in five cases:
//! - The remaining voters would have no majority.
//! - A vbucket would lose its last replica.
//! - A vbucket would have too few in-sync replicas to accept pushes.
//! - Its next process would not find the cluster. A draining node is exempt, because it leaves.
//! - The cluster is split, so the next process could join the other side.
//!
//! The map alone is not enough: a node that died a moment ago still counts as alive in the map. So this node first
//! probes every other node. A node counts as dead when it stays silent for as long as the nodes wait for each other.
//!
//! The answer assumes that no other node stops at the same time. To stop several nodes, ask again before each one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use broky_proto::id::{Member, NodeId};
use broky_ring::map::{ClusterMap, VBucket};
use broky_ring::member::Copies;
use thiserror::Error;
use tokio::task::JoinSet;

use super::Duties;
use crate::raft::types::Membership;

/// Why a node must not stop now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// The remaining voters would be too few to elect a raft leader. The cluster would then not react to further
    /// deaths.
    Majority {
        /// The voters that would remain alive.
        remaining: Vec<String>,
        /// How many voters there are.
        voters: usize,
    },
    /// Some vbuckets have their only copy at the node that would stop.
    LastCopy {
        /// The number of these vbuckets.
        vbuckets: usize,
    },
    /// If the node stopped, some vbuckets would have too few in-sync replicas, and would reject pushes.
    TooFewCopies {
        /// The number of these vbuckets.
        vbuckets: usize,
    },
    /// After a restart with the same settings, the node would not find this cluster.
    NoReturn {
        /// The cause, as the node describes it.
        reason: String,
    },
    /// The node runs, but has not answered whether it would find this cluster again.
    UnknownReturn,
    /// The cluster is split.
    Split,
}

/// The answer to the question whether a node may stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The reasons against stopping the node. Empty when the node may stop.
    pub obstacles: Vec<Obstacle>,
    /// Other nodes that are dead. They are usually the cause of the obstacles.
    pub dead: Vec<String>,
}

/// Why it is not known whether a node may stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum NoVerdict {
    /// The cluster has no node of this name. Check the name.
    #[error("no node has this name")]
    UnknownNode,
    /// No raft leader can be reached. Retry later.
    #[error("the control plane has no leader, so the state of the cluster is not known")]
    NoLeader,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Majority { remaining, voters } if remaining.is_empty() => {
                write!(f, "none of the {voters} voter(s) of the control plane would remain")
            }
            Self::Majority { remaining, voters } => {
                let names = remaining.join(", ");
                write!(f, "of the {voters} voters of the control plane only {names} would remain: no majority")
            }
            Self::NoReturn { reason } => {
                write!(
                    f,
                    "it would not return to this cluster: {reason}. Restart it only with --join to the other nodes"
                )
            }
            Self::UnknownReturn => f.write_str("it has not answered whether it would return to this cluster"),
            Self::Split => f.write_str("the cluster is split, and the node could return on another side"),
            Self::LastCopy { vbuckets } => write!(f, "{vbuckets} vbuckets have their only copy there"),
            Self::TooFewCopies { vbuckets } => {
                write!(f, "{vbuckets} vbuckets would reject pushes: too few copies would be in sync")
            }
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reasons: Vec<String> = self.obstacles.iter().map(Obstacle::to_string).collect();
        f.write_str(&reasons.join("; "))?;
        if !self.dead.is_empty() {
            write!(f, " (dead: {})", self.dead.join(", "))?;
        }
        Ok(())
    }
}

/// The inputs for deciding whether a node may stop.
pub(crate) struct View<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) membership: &'a Membership,
    /// The living nodes: this node, and the nodes that have answered a probe.
    pub(crate) present: &'a BTreeSet<NodeId>,
}

impl View<'_> {
    pub(crate) fn verdict(&self, node: NodeId) -> Verdict {
        let mut obstacles: Vec<Obstacle> = self.majority_obstacle(node).into_iter().collect();
        let needed = self.copies_needed();
        let (mut last, mut few) = (0, 0);
        for (_, vbucket) in self.map.vbuckets() {
            match self.copies_without(vbucket, node) {
                Some(0) => last += 1,
                Some(copies) if copies < needed => few += 1,
                Some(_) | None => {}
            }
        }
        obstacles.extend((last > 0).then_some(Obstacle::LastCopy { vbuckets: last }));
        obstacles.extend((few > 0).then_some(Obstacle::TooFewCopies { vbuckets: few }));
        let is_dead = |id: &NodeId| *id != node && !self.present.contains(id);
        let dead = self.map.nodes().filter(|(id, _)| is_dead(id)).map(|(_, node)| node.name.clone()).collect();
        Verdict { obstacles, dead }
    }

    /// Returns an obstacle when the living voters would have no majority without `node`. During a membership change,
    /// the old and the new voter set each need a majority.
    fn majority_obstacle(&self, node: NodeId) -> Option<Obstacle> {
        let by_name: BTreeMap<&str, NodeId> = self.map.nodes().map(|(id, node)| (node.name.as_str(), id)).collect();
        for config in self.membership.get_joint_config() {
            let names = config.iter().filter_map(|id| self.membership.get_node(id)).map(|peer| peer.name.as_str());
            let voters: Vec<(&str, Option<NodeId>)> = names.map(|name| (name, by_name.get(name).copied())).collect();
            if !voters.iter().any(|(_, id)| *id == Some(node)) {
                continue;
            }
            let remains = |id: &NodeId| *id != node && self.present.contains(id);
            let remaining: Vec<String> = voters
                .iter()
                .filter(|(_, id)| id.as_ref().is_some_and(remains))
                .map(|(name, _)| (*name).to_owned())
                .collect();
            if remaining.len() <= voters.len() / 2 {
                return Some(Obstacle::Majority { remaining, voters: voters.len() });
            }
        }
        None
    }

    /// How many in-sync replicas each vbucket must keep when a node stops: normally `min_isr`. When `min_isr` equals
    /// the number of replicas, the result is one less, because otherwise no node could ever restart. Pushes then wait
    /// until the node is back.
    fn copies_needed(&self) -> usize {
        let staying = self.map.nodes().filter(|(_, node)| !node.is_draining).count();
        // Use the configured number of replicas, not a vbucket's current number. After the removal of a node, the
        // current number is too low until the replicas are rebuilt.
        let Copies { replicas, min_isr } = self.map.copies().capped(staying);
        usize::from(min_isr.min(replicas.saturating_sub(1)))
    }

    /// How many living nodes besides `node` hold all committed messages of a vbucket. `None` when `node` itself has no
    /// complete replica, so that stopping it does not affect the vbucket.
    fn copies_without(&self, vbucket: &VBucket, node: NodeId) -> Option<usize> {
        // Also count `eligible`: former ISR members that still hold all committed messages. They have missed no commit,
        // because the ISR has been below `min_isr` since they left.
        let holders: BTreeSet<NodeId> =
            vbucket.isr.iter().chain(&vbucket.eligible).map(|Member { node, .. }| *node).collect();
        let is_left = |id: &&NodeId| **id != node && self.present.contains(*id);
        holders.contains(&node).then(|| holders.iter().filter(is_left).count())
    }
}

impl Duties {
    /// Whether the cluster can do without the node of this name for now. Also returns the node's peer address if it runs,
    /// and is meant to return to other nodes.
    pub(crate) async fn may_stop(&self, name: &str) -> Result<(Verdict, Option<String>), NoVerdict> {
        let group = self.groups.joined().filter(|group| group.living_leader().is_some()).ok_or(NoVerdict::NoLeader)?;
        if !group.is_leader() {
            let (_, leader) = group.leader().ok_or(NoVerdict::NoLeader)?;
            self.gossip.pull_map(&leader.address).await.map_err(|_| NoVerdict::NoLeader)?;
        }
        let map = self.node.map();
        let (node, entry) = map.known_as(name).ok_or(NoVerdict::UnknownNode)?;
        let present = self.present(&map).await;
        let metrics = group.metrics();
        let membership = metrics.membership_config.membership();
        let returns = present.contains(&node) && map.nodes().count() > 1 && !entry.is_draining;
        let verdict = View { map: &map, membership, present: &present }.verdict(node);
        Ok((verdict, returns.then(|| entry.addresses.peer.clone())))
    }

    /// The nodes whose current process answers a probe.
    async fn present(&self, map: &ClusterMap) -> BTreeSet<NodeId> {
        let me = self.node.me();
        let mut present: BTreeSet<NodeId> = me.iter().map(|me| me.node).collect();
        let mut probes = JoinSet::new();
        for (id, node) in map.nodes() {
            let Some(member) = map.alive(id).filter(|member| Some(*member) != me) else { continue };
            let (peers, address) = (self.peers.clone(), node.addresses.peer.clone());
            probes.spawn(async move { peers.is_present(member, &address).await.then_some(id) });
        }
        present.extend(probes.join_all().await.into_iter().flatten());
        present
    }
}

#[cfg(test)]
mod tests {
    use broky_ring::command::Command;

    use super::*;
    use crate::raft::types::{Peer, RaftId};
    use crate::tests::cluster::Cluster;

    /// A cluster with eight vbuckets and the nodes `n1`, `n2` and so on. Every node is a raft voter.
    struct World {
        cluster: Cluster,
        voters: u32,
    }

    impl World {
        fn new(voters: u32, copies: Copies) -> Self {
            let names: Vec<String> = (1..=voters).map(|id| format!("n{id}")).collect();
            let mut cluster = Cluster::new(copies, &names.iter().map(String::as_str).collect::<Vec<_>>());
            while cluster.move_replicas() {}
            Self { cluster, voters }
        }

        /// The obstacles to stopping `node` while the `silent` nodes do not answer.
        fn obstacles(&self, node: u32, silent: &[u32]) -> Vec<Obstacle> {
            let ids = (1..=self.voters).map(|id| RaftId(id.into()));
            let peer = |id: RaftId| (id, Peer { name: format!("n{}", id.0), address: String::new() });
            let membership =
                Membership::new(vec![ids.clone().collect()], ids.map(peer).collect::<BTreeMap<RaftId, Peer>>());
            let map = self.cluster.map();
            let present = map.nodes().map(|(id, _)| id).filter(|id| !silent.contains(&id.0)).collect();
            View { map, membership: &membership, present: &present }.verdict(NodeId(node)).obstacles
        }
    }

    #[test]
    fn one_of_three_may_stop_and_no_second_one() {
        let world = World::new(3, Copies::DEFAULT);
        assert!(world.cluster.map().vbuckets().all(|(_, vb)| vb.isr.len() == 3), "{:?}", world.cluster.map());
        assert_eq!(world.obstacles(1, &[]), []);
        let majority = Obstacle::Majority { remaining: vec!["n3".to_owned()], voters: 3 };
        // The map does not know yet that n2 is dead.
        assert_eq!(world.obstacles(1, &[2]), [majority, Obstacle::TooFewCopies { vbuckets: 8 }]);
        assert_eq!(world.obstacles(2, &[2]), [], "it is dead already");
    }

    #[test]
    fn lone_node_holds_the_last_copies() {
        let world = World::new(1, Copies::DEFAULT);
        let majority = Obstacle::Majority { remaining: Vec::new(), voters: 1 };
        assert_eq!(world.obstacles(1, &[]), [majority, Obstacle::LastCopy { vbuckets: 8 }]);
    }

    #[test]
    fn last_copy_is_kept_although_the_voters_remain_a_majority() {
        let world = World::new(5, Copies { replicas: 2, min_isr: 1 });
        let holders = |vb: &VBucket| vb.isr.iter().map(|member| member.node.0).collect::<BTreeSet<u32>>();
        let all: Vec<_> = world.cluster.map().vbuckets().map(|(_, vb)| holders(vb)).collect();
        let [first, second] = all[0].iter().copied().collect::<Vec<_>>()[..] else { panic!("{:?}", all[0]) };
        assert_eq!(world.obstacles(first, &[]), []);
        let shared = all.iter().filter(|holders| **holders == all[0]).count();
        assert_eq!(world.obstacles(first, &[second]), [Obstacle::LastCopy { vbuckets: shared }]);
    }

    #[test]
    fn no_node_may_stop_before_the_copies_of_a_removed_one_are_made_again() {
        let mut world = World::new(3, Copies::DEFAULT);
        let member = world.cluster.map().alive(NodeId(3)).unwrap();
        world.cluster.apply(Command::Fence { member });
        world.cluster.register("n4");
        world.cluster.apply(Command::Forget { node: NodeId(3) });
        assert!(world.obstacles(1, &[]).contains(&Obstacle::TooFewCopies { vbuckets: 8 }));
    }

    #[test]
    fn node_may_restart_where_every_copy_is_needed_to_commit() {
        let world = World::new(3, Copies { replicas: 2, min_isr: 2 });
        assert_eq!(world.obstacles(1, &[]), []);
    }
}

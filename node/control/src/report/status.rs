//! The state of the cluster, as operators see it.

use std::collections::BTreeMap;

use broky_proto::id::{Member, NodeId};
use broky_ring::map::{ClusterMap, Liveness, Node, VBucket};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::risks::{Risk, risks};
use crate::forming::split::{self, Side};
use crate::gossip::clock::CLOCK_SKEW_MAX;
use crate::parts::Control;
use crate::raft::types::{Machine, Membership, RaftId};
use crate::steward::voters::has_its_vote;
use crate::sync::lock;
use crate::timing;

/// The cluster as this node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The cluster's id in hexadecimal.
    #[serde(default)]
    pub cluster_id: String,
    /// The version of the cluster map.
    pub map_version: u64,
    /// Whether this node is in contact with a raft leader. If not, the other fields may be outdated. Older
    /// releases omit this field, which then counts as true.
    #[serde(default = "yes")]
    pub is_current: bool,
    /// The number of vbuckets in the cluster.
    pub vbuckets: usize,
    /// Vbuckets without a leader.
    pub leaderless: usize,
    /// Vbuckets with a replica that is not in sync, or with fewer copies than the cluster should have.
    pub under_replicated: usize,
    /// Vbuckets that cannot commit messages, because too few replicas are in sync.
    pub frozen: usize,
    /// Vbuckets with a replica that is being copied.
    pub moving: usize,
    /// Vbuckets that do not have their replicas on the planned nodes yet, whether the copying has begun or not.
    pub misplaced: usize,
    /// How many replicas each vbucket should have.
    pub replicas: u8,
    /// How many replicas must hold a message before it commits.
    pub min_isr: u8,
    /// All nodes of the cluster.
    pub nodes: Vec<NodeStatus>,
    /// The raft group that manages the cluster's metadata.
    pub raft: RaftStatus,
    /// The nodes and zones whose loss alone would stop pushes.
    #[serde(default)]
    pub risks: Vec<Risk>,
    /// The names of the nodes whose addresses do not answer, while the other voters are no majority.
    #[serde(default)]
    pub awaited_voters: Vec<String>,
    /// A sentence for each address of a peer that this node cannot use because of TLS.
    #[serde(default)]
    pub tls_faults: Vec<String>,
    /// The name of this node's generation. Empty without a cluster.
    #[serde(default)]
    pub generation: String,
    /// The sides of a split, this node's included. Empty without a split.
    #[serde(default)]
    pub split: Vec<Side>,
    /// The feature level that all nodes have.
    #[serde(default)]
    pub level: u32,
    /// The reason why this node is not ready. `None` when it is ready.
    pub waiting_for: Option<String>,
}

/// The state of one node, as the reporting node knows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's id.
    pub id: u32,
    /// The node's name.
    pub name: String,
    /// Identifies the node's current process.
    pub incarnation: u64,
    /// The incarnation as text. Some JSON parsers read all numbers as floats, and would round a large incarnation.
    #[serde(default)]
    pub incarnation_text: String,
    /// The node's failure domain.
    pub zone: String,
    /// One of these:
    ///
    /// - `alive`
    /// - `fenced`: dead.
    /// - `evicted`: dead for so long that its replicas are rebuilt on other nodes.
    /// - `unknown`: alive in the latest map of the reporting node. But the reporting node hears no raft leader, so the
    ///   map may be outdated.
    pub liveness: String,
    /// Whether the node is being emptied, so that it can leave the cluster.
    pub is_draining: bool,
    /// Whether the node is set aside, because it keeps stalling.
    #[serde(default)]
    pub is_aside: bool,
    /// The address for clients.
    pub client: String,
    /// The address for other nodes.
    #[serde(default)]
    pub peer: String,
    /// The address of the admin HTTP.
    pub admin: String,
    /// Vbuckets that the node leads.
    pub leads: usize,
    /// Vbuckets with a replica on the node, or with one that is being copied there.
    pub copies: usize,
    /// Vbuckets with an in-sync replica on the node.
    pub in_sync: usize,
    /// Vbuckets that are being copied to the node.
    pub learning: usize,
    /// By how much the node's wall clock is ahead of the median of all nodes. `None` when the reporting node does not know.
    #[serde(default)]
    pub clock_skew_seconds: Option<f64>,
    /// Whether this is the reporting node.
    pub is_me: bool,
}

/// The raft group.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct RaftStatus {
    /// The name of the raft leader's node. `None` when the reporting node hears no leader.
    pub leader: Option<String>,
    /// The raft term. It rises with each election.
    pub term: u64,
    /// The names of the nodes that vote.
    pub voters: Vec<String>,
    /// The names of the nodes that follow the log without a vote.
    pub learners: Vec<String>,
    /// The index of the last log entry at the reporting node.
    #[serde(default)]
    pub last_log: u64,
    /// The index of the last log entry that the reporting node has applied.
    pub last_applied: u64,
}

impl NodeStatus {
    /// Whether the cluster considers the node alive.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.liveness == "alive"
    }

    /// `clock_skew_seconds`, if the skew is large enough for a warning.
    #[must_use]
    pub fn large_clock_skew_seconds(&self) -> Option<f64> {
        self.clock_skew_seconds.filter(|skew| skew.abs() > CLOCK_SKEW_MAX.as_secs_f64())
    }
}

fn yes() -> bool {
    true
}

impl Control {
    /// The state of the cluster, as this node knows it.
    pub fn status(&self) -> ClusterStatus {
        let map = self.0.node.map();
        let is_current = self.hears_leader();
        let count = |is: &dyn Fn(&VBucket) -> bool| map.vbuckets().filter(|(_, vb)| is(vb)).count();
        let raft = self.raft_status();
        ClusterStatus {
            cluster_id: map.cluster().to_string(),
            map_version: map.version().0,
            is_current,
            vbuckets: map.vbuckets().count(),
            leaderless: count(&|vb| vb.leader.is_none()),
            under_replicated: map.missing_copies().filter(|missing| *missing > 0).count(),
            frozen: count(&|vb| vb.is_frozen()),
            moving: count(&|vb| !vb.learners.is_empty()),
            misplaced: count(&is_misplaced),
            replicas: map.copies().replicas,
            min_isr: map.copies().min_isr,
            nodes: self.nodes(&map, is_current),
            risks: risks(&map, &raft.voters),
            raft,
            awaited_voters: if is_current { Vec::new() } else { self.0.forming.succession().awaited() },
            tls_faults: self.0.peers.dialler().tls_faults(),
            generation: self.0.node.generation().map(split::name_of).unwrap_or_default(),
            split: self.0.forming.sides(),
            level: map.level().0,
            waiting_for: self.not_ready(),
        }
    }

    /// For how long this process has stalled in the last ten seconds.
    pub fn stalled(&self) -> std::time::Duration {
        self.0.monitor.stalls().stalled()
    }

    /// Whether this node is in contact with a raft leader that has a quorum.
    pub fn hears_leader(&self) -> bool {
        self.0.groups.has_leader()
    }

    /// The reason why the control plane or the copies of this node are not ready. `None` when they are ready.
    ///
    /// A rolling restart stops the next node as soon as this one is ready. So a new process needs its copies and its
    /// vote. After that, it stays ready during an election, if the caller asks every few seconds.
    pub fn not_ready(&self) -> Option<String> {
        let is_seeded = self.0.groups.joined().is_none_or(|group| group.is_seeded());
        let Some(me) = self.0.node.me().filter(|_| is_seeded) else { return Some(self.0.node.waiting.reason()) };
        if self.cut_off().borrow().is_some() {
            return Some(
                "no raft leader is heard, and no majority answers: this node sends its clients away".to_owned(),
            );
        }
        let mut ready_at = lock(&self.0.node.ready_at);
        let Some(group) = self.0.groups.joined().filter(|group| group.living_leader().is_some()) else {
            if ready_at
                .is_some_and(|at| at.elapsed() < self.0.peers.patience().limit_for_all(timing::READY_WITHOUT_LEADER))
            {
                return self.lacks_copies(me);
            }
            return Some("no raft leader is heard: what this node knows may be out of date".to_owned());
        };
        if let Some(reason) = self.lacks_copies(me) {
            return Some(reason);
        }
        if ready_at.is_none() {
            let (metrics, wanted) = (group.metrics(), group.replicated.with(Machine::peers));
            if !has_its_vote(group.raft_id, &self.0.node.map(), &wanted, metrics.membership_config.membership()) {
                return Some("this node has no vote in the control plane yet".to_owned());
            }
        }
        *ready_at = Some(Instant::now());
        None
    }

    /// The reason why this node does not hold its share of the replicas, if there is one.
    fn lacks_copies(&self, me: Member) -> Option<String> {
        let map = self.0.node.map();
        if !map.is_alive(me) {
            return Some("this node counts as dead in the cluster".to_owned());
        }
        // A draining node may not join an ISR, and serves its clients without copies.
        if map.node(me.node).is_some_and(|node| node.is_draining) {
            return None;
        }
        let lacks = |vb: &VBucket| vb.replicas.contains(&me.node) && !vb.isr.contains(&me);
        let is_behind_cut = |vb: &VBucket| {
            let leader = vb.leader.and_then(|leader| map.node(leader.node));
            leader.is_some_and(|leader| self.0.peers.has_detour(&leader.addresses.peer))
        };
        // A process that has had all its copies still serves beside a cut link. A new one must halt a rolling restart.
        let serves_beside_cut =
            || self.0.node.has_settled() && map.vbuckets().all(|(_, vb)| !lacks(vb) || is_behind_cut(vb));
        if !map.is_caught_up(me) && !serves_beside_cut() {
            if map.aside() == Some(me) {
                return Some("this node is set aside, because it keeps stalling".to_owned());
            }
            let behind = map.vbuckets().filter(|(_, vb)| lacks(vb)).count();
            return Some(format!("{behind} vbuckets are under-replicated because of this node"));
        }
        match (self.0.node.has_settled(), map.missing_at(me)) {
            (true, _) => None,
            (false, 0) => Some("this node has been given no copies yet".to_owned()),
            (false, missing) => Some(format!("{missing} vbuckets are yet to be copied to this node")),
        }
    }

    fn nodes(&self, map: &ClusterMap, is_current: bool) -> Vec<NodeStatus> {
        let me = self.0.node.me().map(|me| me.node);
        let mut counts: BTreeMap<NodeId, Counts> = BTreeMap::new();
        for (_, vb) in map.vbuckets() {
            if let Some(leader) = vb.leader {
                counts.entry(leader.node).or_default().leads += 1;
            }
            for member in &vb.isr {
                counts.entry(member.node).or_default().in_sync += 1;
            }
            for node in &vb.learners {
                counts.entry(*node).or_default().learning += 1;
            }
        }
        let skews = self.0.gossip.clock_skews();
        let status = |id: NodeId, node: &Node| {
            let Counts { leads, in_sync, learning } = counts.get(&id).copied().unwrap_or_default();
            NodeStatus {
                id: id.0,
                name: node.name.clone(),
                incarnation: node.incarnation.0,
                incarnation_text: node.incarnation.0.to_string(),
                zone: node.zone.0.clone(),
                liveness: match node.liveness {
                    Liveness::Alive if !is_current && me != Some(id) => "unknown",
                    Liveness::Alive => "alive",
                    Liveness::Fenced => "fenced",
                    Liveness::Evicted | Liveness::Left => "evicted",
                }
                .to_owned(),
                is_draining: node.is_draining,
                is_aside: map.aside().is_some_and(|aside| aside.node == id),
                client: node.addresses.client.clone(),
                peer: node.addresses.peer.clone(),
                admin: node.addresses.admin.clone(),
                leads,
                copies: map.copies_at(id),
                in_sync,
                learning,
                clock_skew_seconds: skews.get(&Member { node: id, incarnation: node.incarnation }).copied(),
                is_me: me == Some(id),
            }
        };
        map.nodes().map(|(id, node)| status(id, node)).collect()
    }

    fn raft_status(&self) -> RaftStatus {
        let Some(group) = self.0.groups.joined() else { return RaftStatus::default() };
        let metrics = group.metrics();
        let membership = metrics.membership_config.membership();
        let name_of = |id| name_of(membership, id);
        let name = |id: RaftId| name_of(id).unwrap_or_else(|| id.to_string());
        RaftStatus {
            leader: group.living_leader().and_then(name_of),
            term: metrics.current_term,
            voters: membership.voter_ids().map(name).collect(),
            learners: membership.learner_ids().map(name).collect(),
            last_log: metrics.last_log_index.unwrap_or_default(),
            last_applied: metrics.last_applied.map(|id| id.index).unwrap_or_default(),
        }
    }
}

/// The node name of the raft group member `id`, or `None` if `id` is not a member. That can happen even for the
/// leader's id: a removed member may still consider itself the leader.
fn name_of(membership: &Membership, id: RaftId) -> Option<String> {
    membership.get_node(&id).map(|peer| peer.name.clone())
}

/// How many vbuckets a node has, by the role of its replica.
#[derive(Clone, Copy, Default)]
struct Counts {
    leads: usize,
    in_sync: usize,
    learning: usize,
}

/// Whether the replicas are on other nodes than planned. False before the first placement, when there is no plan yet.
fn is_misplaced(vbucket: &VBucket) -> bool {
    let VBucket { target, replicas, .. } = vbucket;
    !target.0.is_empty()
        && (target.0.len() != replicas.len() || replicas.iter().any(|replica| !target.contains(*replica)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use broky_ring::command::Command;
    use broky_ring::member::Copies;

    use super::*;
    use crate::tests::cluster::Cluster;
    use crate::tests::lone_parts;

    /// Nodes `a` and `b` share eight vbuckets. Each vbucket has one replica.
    fn two_nodes() -> Cluster {
        Cluster::new(Copies { replicas: 1, min_isr: 1 }, &["a", "b"])
    }

    /// The control plane of a node that has registered and knows the map of the cluster.
    async fn control(name: &str, cluster: &Cluster) -> Control {
        let control = Control(Arc::new(lone_parts(name).await));
        control.0.node.registered(cluster.member(name));
        publish(&control, cluster);
        control
    }

    fn publish(control: &Control, cluster: &Cluster) {
        control.0.node.enter(&Arc::new(cluster.map().clone()));
    }

    fn lacks_copies(control: &Control) -> Option<String> {
        control.lacks_copies(control.me().unwrap())
    }

    #[tokio::test]
    async fn node_that_is_drained_before_it_has_copies_is_ready() {
        let mut cluster = two_nodes();
        cluster.register("c");
        cluster.apply(Command::Drain { node: cluster.member("c").node, force: true });
        assert_eq!(lacks_copies(&control("c", &cluster).await), None);
    }

    #[tokio::test]
    async fn node_without_its_copies_is_not_ready() {
        let mut cluster = two_nodes();
        let control = control("a", &cluster).await;
        assert_eq!(lacks_copies(&control).as_deref(), Some("this node has been given no copies yet"));
        cluster.move_replicas();
        publish(&control, &cluster);
        assert_eq!(lacks_copies(&control), None);
    }

    #[tokio::test]
    async fn node_that_had_its_copies_is_ready_while_it_is_given_more() {
        let mut cluster = two_nodes();
        cluster.move_replicas();
        let control = control("a", &cluster).await;
        cluster.apply(Command::Drain { node: cluster.member("b").node, force: true });
        cluster.move_replicas();
        publish(&control, &cluster);
        assert_eq!(cluster.map().missing_at(cluster.member("a")), 4);
        assert_eq!(lacks_copies(&control), None);
    }

    #[tokio::test]
    async fn node_that_begins_empty_is_not_ready_before_it_has_its_copies() {
        let mut cluster = two_nodes();
        cluster.move_replicas();
        // A node has no replicas when it is new, or when it restarts after a drain.
        cluster.register("c");
        let control = control("c", &cluster).await;
        assert_eq!(lacks_copies(&control).as_deref(), Some("this node has been given no copies yet"));
        cluster.move_replicas();
        publish(&control, &cluster);
        let reason = lacks_copies(&control).unwrap();
        assert!(reason.ends_with("vbuckets are yet to be copied to this node"), "{reason}");
    }

    #[test]
    fn leader_that_is_no_member_any_more_has_no_name() {
        let peer = crate::raft::types::Peer { name: "a".to_owned(), address: "a:7401".to_owned() };
        let voters = std::collections::BTreeSet::from([RaftId(1)]);
        let membership = Membership::new(vec![voters], BTreeMap::from([(RaftId(1), peer)]));
        let names = [RaftId(1), RaftId(2)].map(|id| name_of(&membership, id));
        assert_eq!(names, [Some("a".to_owned()), None]);
    }
}

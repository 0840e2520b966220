//! The cluster map as a client sees it: the nodes, and the leader of each vbucket (partition). [`feed`] receives new
//! maps.

mod feed;
mod search;

use std::sync::Arc;

use broky_proto::id::{ClusterId, Epoch, Incarnation, MapVersion, Token, VBucketCount, VBucketId};
use broky_proto::v1;
use broky_proto::vbucket_map::VBucketMap;
use thiserror::Error;

pub use self::feed::TopologyWatch;
pub(crate) use self::feed::{Feed, Haste};
pub(crate) use self::search::decode as decode_map;
use crate::transport::{CallError, ConnectError};

/// Why the client could not get the cluster map. The call has changed nothing.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum TopologyError {
    /// No node could be reached. Retry once a node is up.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The call failed. Retry if [`CallError::is_retryable`] says so.
    #[error(transparent)]
    Call(#[from] CallError),
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopologyNode {
    /// The node's name.
    pub name: String,
    /// Identifies one run of the node's process. A restarted node has another incarnation.
    pub incarnation: Incarnation,
    /// The node's address for clients, `host:port`.
    pub address: String,
    /// The node's failure domain, such as a rack. Empty when the node has no failure domain.
    pub zone: String,
}

/// A snapshot of the cluster map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topology {
    /// The cluster's id.
    pub cluster_id: ClusterId,
    /// The map's version. Higher is newer.
    pub map_version: MapVersion,
    /// The nodes of the cluster.
    pub nodes: Vec<TopologyNode>,
    vbuckets: VBucketCount,
    /// For each vbucket: the index of its leader in `nodes`, and the leader epoch.
    leaders: VBucketMap<(Option<usize>, Epoch)>,
    /// For each vbucket: a number for its replica set. Vbuckets with the same leader and the same number usually have
    /// the same followers.
    groups: VBucketMap<u32>,
    message_bytes_max: Option<usize>,
    /// The index in `nodes` of the node that is set aside.
    aside: Option<usize>,
}

impl Topology {
    pub(crate) fn new(response: v1::TopologyResponse) -> Result<Self, CallError> {
        let invalid = |words: &str| CallError::Invalid(format!("topology: {words}"));
        let cluster_id = ClusterId::from_bytes(&response.cluster_id).ok_or_else(|| invalid("cluster id"))?;
        let vbuckets = VBucketCount::new(response.vbuckets).ok_or_else(|| invalid("vbucket count"))?;
        if response.leaders.len() != vbuckets.len() || response.epochs.len() != vbuckets.len() {
            return Err(invalid("not one leader and epoch per vbucket"));
        }
        if !response.groups.is_empty() && response.groups.len() != vbuckets.len() {
            return Err(invalid("not one group per vbucket"));
        }
        let message_bytes_max = usize::try_from(response.message_bytes_max).ok().filter(|max| *max > 0);
        let nodes: Vec<TopologyNode> = response.nodes.into_iter().map(TopologyNode::new).collect();
        if response.leaders.iter().any(|leader| *leader as usize > nodes.len()) {
            return Err(invalid("leader is not among the nodes"));
        }
        let leader = |(index, epoch): (u32, u64)| ((index as usize).checked_sub(1), Epoch(epoch));
        let mut leaders = response.leaders.into_iter().zip(response.epochs).map(leader);
        let leaders = VBucketMap::new(vbuckets, |_| leaders.next().unwrap_or_default());
        // The vbuckets that `groups` omits count as one replica set.
        let mut groups = response.groups.into_iter();
        let groups = VBucketMap::new(vbuckets, |_| groups.next().unwrap_or_default());
        let map_version = MapVersion(response.map_version);
        let aside = (response.aside as usize).checked_sub(1);
        Ok(Self { cluster_id, map_version, nodes, vbuckets, leaders, groups, message_bytes_max, aside })
    }

    /// The address of the node that is set aside, because it keeps stalling.
    pub(crate) fn aside(&self) -> Option<&str> {
        self.nodes.get(self.aside?).map(|node| node.address.as_str())
    }

    /// Whether this map replaces `other`. This is true when the map is newer, or when its cluster id differs. Another
    /// id means that a new cluster has replaced the old one, so the versions are not comparable.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        self.cluster_id != other.cluster_id || self.map_version > other.map_version
    }

    /// Whether this map is at least as new as `other`.
    pub(crate) fn is_as_new_as(&self, other: &Self) -> bool {
        self.supersedes(other) || self.map_version == other.map_version
    }

    /// The nodes' addresses for clients.
    pub(crate) fn addresses(&self) -> Vec<Arc<str>> {
        let addresses = self.nodes.iter().map(|node| node.address.as_str());
        addresses.filter(|address| !address.is_empty()).map(Arc::from).collect()
    }

    pub(crate) fn vbucket_count(&self) -> VBucketCount {
        self.vbuckets
    }

    /// The number of vbuckets (partitions).
    #[must_use]
    pub fn vbuckets(&self) -> u16 {
        self.vbuckets.get()
    }

    /// The limit for an encoded message, in bytes. `None` when the node reports none.
    #[must_use]
    pub fn message_bytes_max(&self) -> Option<usize> {
        self.message_bytes_max
    }

    /// The vbucket of messages with this `key_partition`, or, if that is empty, with this `key`.
    #[must_use]
    pub fn vbucket_of(&self, key_partition: &[u8], key: &[u8]) -> VBucketId {
        self.vbuckets.vbucket_of(Token::of(key_partition, key))
    }

    /// A number for the vbucket's replica set. The producer uses one stream per leader and number, so that a slow
    /// follower does not delay other replica sets.
    ///
    /// Different replica sets can share a number: when their leader has very many sets, or when their vbuckets are
    /// about to change leaders.
    pub(crate) fn group(&self, vbucket: VBucketId) -> u32 {
        *self.groups.at(vbucket)
    }

    /// The leader of a vbucket, and its leader epoch. `None` while there is no leader, or when the vbucket does not
    /// exist.
    #[must_use]
    pub fn leader(&self, vbucket: VBucketId) -> Option<(&TopologyNode, Epoch)> {
        let (leader, epoch) = self.leaders.get(vbucket)?;
        self.nodes.get((*leader)?).map(|node| (node, *epoch))
    }
}

impl TopologyNode {
    fn new(node: v1::TopologyNode) -> Self {
        Self { name: node.name, incarnation: Incarnation(node.incarnation), address: node.address, zone: node.zone }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response() -> v1::TopologyResponse {
        let node = |name: &str| v1::TopologyNode { name: name.to_owned(), ..v1::TopologyNode::default() };
        v1::TopologyResponse {
            cluster_id: vec![1; 16].into(),
            map_version: 3,
            vbuckets: 4,
            nodes: vec![node("a"), node("b")],
            leaders: vec![1, 2, 0, 2],
            epochs: vec![5, 6, 7, 8],
            ..v1::TopologyResponse::default()
        }
    }

    #[test]
    fn leader_is_index_plus_one() {
        let topology = Topology::new(response()).unwrap();
        let name = |vbucket| topology.leader(VBucketId(vbucket)).map(|(node, epoch)| (node.name.as_str(), epoch.0));
        assert_eq!([name(0), name(1), name(2), name(3)], [Some(("a", 5)), Some(("b", 6)), None, Some(("b", 8))]);
        assert_eq!(name(4), None);
    }

    #[test]
    fn older_map_does_not_supersede_unless_the_cluster_is_another() {
        let map = |cluster: u8, map_version| {
            Topology::new(v1::TopologyResponse { cluster_id: vec![cluster; 16].into(), map_version, ..response() })
        };
        let known = map(1, 3).unwrap();
        let supersedes = |cluster, version| map(cluster, version).unwrap().supersedes(&known);
        assert_eq!(
            [supersedes(1, 2), supersedes(1, 3), supersedes(1, 4), supersedes(2, 1)],
            [false, false, true, true]
        );
    }

    #[test]
    fn map_that_names_an_unknown_node_is_refused() {
        let mut bad = response();
        bad.leaders[0] = 3;
        assert!(Topology::new(bad).is_err());
    }
}

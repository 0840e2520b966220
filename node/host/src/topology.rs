//! The cluster map in the form that clients get.

use std::collections::{BTreeMap, BTreeSet};

use broky_proto::id::{MapVersion, NodeId};
use broky_proto::v1::{TopologyNode, TopologyResponse};
use broky_ring::map::{ClusterMap, VBucket};

/// Converts the cluster map into the response that clients get.
#[must_use]
pub fn topology(map: &ClusterMap, message_bytes_max: usize) -> TopologyResponse {
    let MapVersion(map_version) = map.version();
    // The response encodes a leader as its index in `nodes` plus one. 0 means that the vbucket has no leader.
    let number = |index: Option<usize>| index.and_then(|index| u32::try_from(index + 1).ok()).unwrap_or(0);
    TopologyResponse {
        cluster_id: map.cluster().0.to_vec().into(),
        map_version,
        vbuckets: map.vbucket_count().map_or(0, |count| u32::from(count.get())),
        nodes: map
            .nodes()
            .map(|(_, node)| TopologyNode {
                name: node.name.clone(),
                incarnation: node.incarnation.0,
                address: node.addresses.client.clone(),
                zone: node.zone.0.clone(),
            })
            .collect(),
        leaders: leaders(map).into_iter().map(number).collect(),
        epochs: map.vbuckets().map(|(_, vbucket)| vbucket.epoch.0).collect(),
        groups: groups(map),
        message_bytes_max: u32::try_from(message_bytes_max).unwrap_or(u32::MAX),
        aside: number(map.aside().and_then(|aside| map.nodes().position(|(id, _)| id == aside.node))),
    }
}

/// For each vbucket, the index of its leader in the list of nodes. `None` when the vbucket has no leader.
pub fn leaders(map: &ClusterMap) -> Vec<Option<usize>> {
    let nodes: Vec<_> = map.nodes().map(|(id, _)| id).collect();
    let index = |leader| nodes.iter().position(|id| *id == leader);
    map.vbuckets().map(|(_, vbucket)| leader_of(vbucket).and_then(index)).collect()
}

/// The maximum number of vbucket groups per leader. Vbuckets with the same leader and the same replicas form a group. A
/// client pushes to each group on a separate stream.
const GROUPS_MAX: usize = 8;
/// The number that [`groups`] gives to each vbucket that is about to return to its preferred leader.
const MOVING: u32 = 0;

/// Returns a group number for each vbucket. A client pushes to each group of a leader on a separate stream.
///
/// Vbuckets with the same leader and the same replica set have the same number. If a leader has more than `GROUPS_MAX`
/// replica sets, some sets share a number.
fn groups(map: &ClusterMap) -> Vec<u32> {
    let mut sets: BTreeMap<Option<NodeId>, BTreeSet<Vec<NodeId>>> = BTreeMap::new();
    let all: Vec<_> = map.vbuckets().map(|(_, vbucket)| (leader_of(vbucket), copies(vbucket))).collect();
    for (leader, copies) in &all {
        sets.entry(*leader).or_default().extend(copies.clone());
    }
    let group = |(leader, copies): &(Option<NodeId>, Option<Vec<NodeId>>)| {
        let Some(copies) = copies else { return MOVING };
        let bytes: Vec<u8> = copies.iter().flat_map(|node| node.0.to_be_bytes()).collect();
        // The group number is a hash of the replicas' node ids. So a replica set keeps its number from one map to the
        // next, and clients can keep using the same stream for it.
        let number = crc32fast::hash(&bytes);
        let is_few = sets.get(leader).is_none_or(|sets| sets.len() <= GROUPS_MAX);
        if is_few { number.max(1) } else { 1 + number % u32::try_from(GROUPS_MAX).unwrap_or(1) }
    };
    all.iter().map(group).collect()
}

fn leader_of(vbucket: &VBucket) -> Option<NodeId> {
    vbucket.leader.map(|leader| leader.node)
}

/// The nodes that have a replica of the vbucket, in ascending order. `None` when a leader change is imminent: the
/// preferred leader is in the ISR, but does not lead yet.
fn copies(vbucket: &VBucket) -> Option<Vec<NodeId>> {
    let mut copies = vbucket.replicas.to_vec();
    copies.sort_unstable();
    let preferred = vbucket.target.leader();
    let returns = vbucket.isr.iter().any(|member| Some(member.node) == preferred) && preferred != leader_of(vbucket);
    (!returns).then_some(copies)
}

//! Finds the nodes and zones whose loss alone would stop pushes.

use std::collections::BTreeSet;

use broky_proto::id::NodeId;
use broky_ring::map::{ClusterMap, Liveness, Node};
use serde::{Deserialize, Serialize};

/// A node or a zone whose loss would stop pushes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Risk {
    /// `node` or `zone`.
    pub kind: String,
    /// The name of the node or zone. Nodes without a zone share the zone with the empty name.
    pub name: String,
    /// Whether the other voters would be no majority. The cluster could then replace no leader, and shrink no ISR.
    pub loses_majority: bool,
    /// The vbuckets that would have fewer than `min_isr` copies in sync.
    pub frozen: usize,
}

/// The risks of a cluster with voters of these names. Lists no zone when no node has one.
pub(super) fn risks(map: &ClusterMap, voters: &[String]) -> Vec<Risk> {
    let living: Vec<(NodeId, &Node)> = map.nodes().filter(|(_, node)| node.liveness == Liveness::Alive).collect();
    let risk = |kind: &str, name: &str, name_of: fn(&Node) -> &str| {
        let (lost, left): (Vec<_>, Vec<_>) = living.iter().copied().partition(|(_, node)| name_of(node) == name);
        let votes = left.iter().filter(|(_, node)| voters.contains(&node.name)).count();
        let frozen = map.vbuckets().filter(|(_, vbucket)| {
            let copies = vbucket.isr.iter().filter(|member| lost.iter().all(|(id, _)| *id != member.node)).count();
            copies < vbucket.isr.len() && copies < usize::from(vbucket.min_isr)
        });
        Risk {
            kind: kind.to_owned(),
            name: name.to_owned(),
            loses_majority: 2 * votes <= voters.len(),
            frozen: frozen.count(),
        }
    };
    let has_zones = living.iter().any(|(_, node)| !node.zone.0.is_empty());
    let zones: BTreeSet<&str> = living.iter().map(|(_, node)| node.zone.0.as_str()).filter(|_| has_zones).collect();
    let of_zones = zones.into_iter().map(|zone| risk("zone", zone, |node| &node.zone.0));
    let of_nodes = living.iter().map(|(_, node)| risk("node", &node.name, |node| &node.name));
    of_zones.chain(of_nodes).filter(|risk| risk.loses_majority || risk.frozen > 0).collect()
}

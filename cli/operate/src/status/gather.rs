//! Collects the details of all nodes for `broky status`. The node at `--admin` asks the others, so one reachable address
//! is enough.

use broky_node::json::{DiskStatus, NodeAnswer, NodeStatus, Overview, Status, Storage};
use serde::Serialize;

use super::state::state;
use crate::admin::get;

/// The details of one node for `broky status`. When the node does not answer, `answers` is false and the counters are
/// `None`. `state` comes from the cluster map, so it is always set.
#[derive(Clone, Default, Serialize)]
pub(super) struct Facts {
    pub(super) state: &'static str,
    pub(super) answers: bool,
    pub(super) lag_messages: Option<u64>,
    pub(super) uptime_seconds: Option<f64>,
    pub(super) connections: Option<u64>,
    pub(super) subscriptions: Option<u64>,
    pub(super) pushed_messages: Option<u64>,
    pub(super) delivered_messages: Option<u64>,
    pub(super) memory_used_bytes: Option<u64>,
    pub(super) memory_max_bytes: Option<u64>,
    pub(super) storage: Option<Storage>,
    pub(super) disk: Option<DiskStatus>,
    pub(super) access_hash: Option<String>,
    /// Whether this node's `--access` file differs from the file of the majority of nodes. Also true when no file has a
    /// majority. Nodes without an `access_hash` are ignored.
    pub(super) access_differs: bool,
}

/// Returns the details of each node in `status`, in the same order.
pub(super) fn gather(status: &Status, admin: &str) -> Vec<Facts> {
    // The state of the cluster is worth showing also without the details.
    let overview = get(admin, "/overview?lag=true").ok().and_then(|body| serde_json::from_str::<Overview>(&body).ok());
    let answers = overview.map(|overview| overview.nodes).unwrap_or_default();
    let facts = |node: &NodeStatus| {
        let answer = answers.iter().find(|answer| answer.name == node.name);
        Facts { state: state(node), ..answer.and_then(Facts::of).unwrap_or_default() }
    };
    let mut facts: Vec<_> = status.cluster.nodes.iter().map(facts).collect();
    mark_access(&mut facts);
    facts
}

impl Facts {
    fn of(answer: &NodeAnswer) -> Option<Self> {
        let report = answer.report.as_ref()?;
        Some(Self {
            answers: true,
            lag_messages: answer.uncopied_messages,
            uptime_seconds: Some(report.uptime_seconds),
            connections: Some(report.connections),
            subscriptions: Some(report.subscriptions),
            pushed_messages: Some(report.pushed_messages),
            delivered_messages: Some(report.delivered_messages),
            memory_used_bytes: Some(report.memory_used_bytes),
            memory_max_bytes: Some(report.memory_max_bytes),
            storage: Some(report.storage),
            disk: report.disk,
            access_hash: Some(report.access_hash.clone()),
            ..Self::default()
        })
    }
}

/// Sets `access_differs` on the nodes whose `--access` file differs from the majority's file. Without a majority, sets
/// it on all nodes. Ignores nodes that report no `access_hash`.
fn mark_access(facts: &mut [Facts]) {
    let hashes: Vec<_> = facts.iter().filter_map(|facts| facts.access_hash.clone()).collect();
    for node in facts {
        let same = hashes.iter().filter(|hash| Some(*hash) == node.access_hash.as_ref()).count();
        node.access_differs = node.access_hash.is_some() && 2 * same <= hashes.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_marked_when_most_nodes_have_another_access_file() {
        let marked = |hashes: &[Option<&str>]| {
            let facts = |hash: &Option<&str>| Facts { access_hash: hash.map(str::to_owned), ..Facts::default() };
            let mut facts: Vec<_> = hashes.iter().map(facts).collect();
            mark_access(&mut facts);
            facts.iter().map(|facts| facts.access_differs).collect::<Vec<_>>()
        };
        assert_eq!(marked(&[Some("1"), Some("2"), Some("1")]), [false, true, false]);
        assert_eq!(marked(&[Some("1"), Some("1"), Some("none"), None]), [false, false, true, false]);
        assert_eq!(marked(&[Some("1"), Some("2")]), [true, true]);
        assert_eq!(marked(&[Some("1"), None, None]), [false; 3], "silent nodes report no hash");
    }
}

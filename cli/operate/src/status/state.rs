//! The state of a node, as the commands name it.

use broky_node::json::NodeStatus;

/// Whether the node should answer: it is alive, or its state is unknown.
pub(crate) fn may_answer(node: &NodeStatus) -> bool {
    node.is_alive() || node.liveness == "unknown"
}

/// The node's state, for the table of `broky status`.
pub(crate) fn state(node: &NodeStatus) -> &'static str {
    match (node.liveness.as_str(), node.is_draining) {
        ("alive", false) if node.is_aside => "aside",
        ("alive", false) => "alive",
        ("alive", true) => "draining",
        // The answering node has no contact with a raft leader, so it does not know whether this node is alive.
        ("unknown", _) => "unknown",
        // The node has been dead for too long, so the cluster rebuilds its replicas on other nodes.
        ("evicted", _) => "given up",
        _ => "dead",
    }
}

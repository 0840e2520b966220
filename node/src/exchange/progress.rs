//! Passes the progress of event streams to their nodes, when a proxy has sent a client's reports elsewhere.

use std::collections::BTreeMap;

use broky_proto::id::NodeId;

use super::{Exchange, Question, Workers};
use crate::worker::StreamProgress;

/// Returns whether all living nodes have taken their reports. Only a node that knows this question issues tickets.
pub(super) async fn forward(exchange: &Exchange, reports: BTreeMap<NodeId, Vec<StreamProgress>>) -> bool {
    let map = exchange.map();
    let mut is_taken = true;
    for (node, reports) in reports {
        if let Some(node) = map.alive(node).and_then(|member| map.node(member.node)) {
            is_taken &= exchange.ask::<bool>(node, &Question::Progress(reports)).await.is_some();
        }
    }
    is_taken
}

/// Passes reports to the streams of this node. `None` before the workers run.
pub(super) fn deliver(workers: &Workers, reports: Vec<StreamProgress>) -> Option<bool> {
    StreamProgress::deliver(reports, workers.inboxes());
    workers.have_started().then_some(true)
}

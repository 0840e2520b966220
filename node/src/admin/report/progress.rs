//! Passes the progress of event streams to their nodes, when a proxy has sent a client's reports elsewhere.

use std::collections::BTreeMap;

use broky_proto::id::NodeId;

use super::Question;
use crate::admin::Admin;
use crate::worker::StreamProgress;

impl Admin {
    /// Returns whether all living nodes have taken their reports. Only a node that knows this question issues tickets.
    pub(crate) async fn forward_progress(&self, reports: BTreeMap<NodeId, Vec<StreamProgress>>) -> bool {
        let map = self.control.map().borrow().clone();
        let mut is_taken = true;
        for (node, reports) in reports {
            if let Some(node) = map.alive(node).and_then(|member| map.node(member.node)) {
                is_taken &= self.ask_node::<bool>(node, &Question::Progress(reports)).await.is_some();
            }
        }
        is_taken
    }
}

//! Ends a process whose data directory belongs to another cluster than its `--join`.
//!
//! A process with a control log continues that log's cluster, whatever `--join` says. So a node that has once run alone would
//! ignore a later `--join`, and serve beside the cluster that the operator means.
//!
//! The check runs once, before the process registers, so the directory keeps its saved file. Another cluster at the address of
//! one of this cluster's nodes is no such mistake, but a [split](super::split).

use std::sync::Arc;

use broky_proto::id::ClusterId;
use tokio::task::JoinSet;

use super::Forming;
use crate::local_node::End;

impl Forming {
    /// Ends this process if `--join` leads to another cluster, and to no node of its own.
    pub(super) async fn check_directory(self: &Arc<Self>) {
        let Some(directory) = self.config.data_dir.clone() else { return };
        let Some(own) = self.node.cluster() else { return };
        let map = self.node.map();
        let is_node = |address: &String| {
            let mut nodes = map.nodes().chain(map.departed());
            *address != self.config.addresses.peer && nodes.any(|(_, node)| node.addresses.peer == *address)
        };
        if self.config.join.iter().any(is_node) {
            return;
        }
        let visit = |address: String| {
            let forming = self.clone();
            async move { (forming.peers.visit(&address, Vec::new()).await, address) }
        };
        let mut visits: JoinSet<_> = self.config.join.iter().cloned().map(visit).collect();
        let mut foreign = None;
        while let Some(Ok((answer, address))) = visits.join_next().await {
            let Ok(answer) = answer else { continue };
            let Some(process) = answer.me.filter(|process| *process.boot != self.node.boot.0) else { continue };
            let cluster = ClusterId::from_bytes(&answer.cluster);
            if cluster == Some(own) || is_node(&process.address) {
                return;
            }
            // With another `--cluster`, the address is stale: the process could not join there without its directory either.
            if cluster.is_some() && self.config.matches_name(&process) {
                foreign = Some(address);
            }
        }
        if let Some(address) = foreign {
            self.node.end(End::OtherCluster { directory, address });
        }
    }
}

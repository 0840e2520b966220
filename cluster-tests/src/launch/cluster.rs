//! Starts and stops clusters of several `broky serve`.

#![expect(clippy::indexing_slicing, reason = "for tests: a failure here fails the test")]

use std::net::SocketAddr;

use serde_json::Value;

use super::NodeSpec;
use super::node::{ServedNode, small_node};
use crate::program::admin::{until_nodes, until_ready};
use crate::program::process::until;

/// Describes small nodes that found one cluster together.
pub fn founders(names: &[&str], flags: &[&str]) -> Vec<NodeSpec> {
    let specs: Vec<_> = names.iter().map(|name| small_node(name).with(flags)).collect();
    let join: Vec<_> = specs.iter().map(|spec| spec.peer).collect();
    specs.into_iter().map(|spec| NodeSpec { join: join.clone(), expect: Some(names.len()), ..spec }).collect()
}

/// Nodes that have formed a cluster.
pub struct Cluster {
    /// Dropping a node kills it. The later nodes then have lower indices.
    pub nodes: Vec<ServedNode>,
    /// The peer addresses that a new node gets. They include those of killed nodes.
    join: Vec<SocketAddr>,
}

impl Cluster {
    /// Starts nodes with these names, which must be in alphabetical order. Waits until each node is ready, and reports
    /// all of them as alive.
    pub fn start(names: &[&str]) -> Self {
        Self::start_with(names, &[])
    }

    /// Does the same as [`Cluster::start`], with additional flags.
    pub fn start_with(names: &[&str], flags: &[&str]) -> Self {
        Self::start_from(&founders(names, flags), ServedNode::spawn)
    }

    /// Does the same as [`Cluster::start`], but starts each of these nodes with `spawn`.
    pub fn start_from(specs: &[NodeSpec], spawn: impl FnMut(&NodeSpec) -> ServedNode) -> Self {
        let nodes = specs.iter().map(spawn).collect();
        let alive: Vec<_> = specs.iter().map(|spec| (spec.name.as_deref().unwrap(), "alive")).collect();
        specs.iter().for_each(|spec| until_nodes(spec.admin, &alive));
        let cluster = Self { nodes, join: specs.iter().map(|spec| spec.peer).collect() };
        cluster.until_ready();
        cluster
    }

    /// Starts a new node that joins the cluster, or restarts a stopped one. Returns its index.
    pub fn join(&mut self, name: &str) -> usize {
        self.join_with(name, &[])
    }

    /// Does the same as [`Cluster::join`], with additional flags.
    pub fn join_with(&mut self, name: &str, flags: &[&str]) -> usize {
        let spec = NodeSpec { join: self.join.clone(), ..small_node(name) };
        self.nodes.push(ServedNode::spawn(&spec.with(flags)));
        self.join.push(spec.peer);
        self.nodes.len() - 1
    }

    /// Stops a node with SIGTERM, and waits for the end of its process.
    pub fn stop(&mut self, at: usize) {
        let node = self.nodes.remove(at);
        self.join.retain(|peer| peer.to_string() != node.peers);
        node.stop();
    }

    /// Kills a node with SIGKILL, and waits for the end of its process.
    pub fn kill(&mut self, at: usize) {
        self.nodes.remove(at);
    }

    /// The admin address of a node.
    pub fn admin(&self, at: usize) -> &str {
        &self.nodes[at].admin
    }

    /// Requests the status of a node and its cluster.
    pub fn status(&self, at: usize) -> Value {
        self.nodes[at].status()
    }

    /// Waits until every node is ready.
    pub fn until_ready(&self) {
        self.nodes.iter().for_each(|node| until_ready(&node.admin));
    }

    /// Waits until the first node reports that every vbucket has all its copies.
    pub fn until_replicated(&self) {
        until("every vbucket has its replicas", || (self.status(0)["cluster"]["under_replicated"] == 0).then_some(()));
    }
}

//! A node of a supervised cluster: its addresses and its current process.

use std::net::{IpAddr, SocketAddr};

use super::machine::Machine;
use super::runner::Life;
use crate::history::Nanos;
use crate::journal::now;
use crate::launch::NodeSpec;

/// A node: its fixed addresses, and its current process.
#[derive(Debug)]
pub struct SupervisedNode {
    /// Name of the node.
    pub name: String,
    /// The settings of its processes. The harness connects to these addresses directly, not through the proxy.
    pub spec: NodeSpec,
    /// The IP address at which the fault proxy listens for this node, with the node's own port numbers. Clients and
    /// other nodes connect there. `None` without a proxy.
    pub(super) advertised: Option<IpAddr>,
    pub(super) lifetimes: u32,
    pub(super) life: Option<Box<dyn Life>>,
    pub(super) is_paused: bool,
    pub(super) since: Nanos,
    /// The node's memory limit, disk and clock, with [`super::ClusterOptions::machine_bytes`]. It is dropped after the process.
    pub machine: Option<Machine>,
}

impl SupervisedNode {
    /// A node that has not been started.
    pub(super) fn new(spec: NodeSpec, advertised: Option<IpAddr>) -> Self {
        let name = spec.name.clone().unwrap_or_default();
        Self { name, spec, advertised, lifetimes: 0, life: None, is_paused: false, since: now(), machine: None }
    }

    /// The id of the node's process. `None` when no process runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.life.as_ref().map(|life| life.pid())
    }

    /// Start time of the node's latest process. Nodes start one after another, so their start times can differ by a
    /// second.
    #[must_use]
    pub fn since(&self) -> Nanos {
        self.since
    }

    /// Resident memory of the node's process, in bytes. `None` when no process runs.
    #[must_use]
    pub fn resident_bytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()?)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
    }

    /// Whether the node's process is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.life.is_some() && self.is_paused
    }

    /// Whether the node's process runs and is not paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.life.is_some() && !self.is_paused
    }

    /// The address that clients use to reach the node. With a proxy, it is an address of the proxy.
    #[must_use]
    pub fn client_address(&self) -> SocketAddr {
        SocketAddr::new(self.advertised.unwrap_or(self.spec.client.ip()), self.spec.client.port())
    }

    /// The address that other nodes use to reach the node. With a proxy, it is an address of the proxy.
    pub(super) fn peer_address(&self) -> SocketAddr {
        SocketAddr::new(self.advertised.unwrap_or(self.spec.peer.ip()), self.spec.peer.port())
    }
}

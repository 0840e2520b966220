//! A node of a supervised cluster: its addresses and its current process.

use std::net::{IpAddr, SocketAddr};

use super::runner::Life;
use crate::history::Nanos;
use crate::journal::now;

/// The name and the addresses of a node. Both stay the same when the node restarts.
#[derive(Clone, Debug)]
pub(super) struct Place {
    pub(super) name: String,
    pub(super) client: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) admin: SocketAddr,
    /// The IP address at which the fault proxy listens for this node, with the node's own port numbers. Clients and
    /// other nodes connect there. `None` without a proxy.
    pub(super) advertised: Option<IpAddr>,
}

/// A node: its fixed addresses, and its current process.
#[derive(Debug)]
pub struct SupervisedNode {
    /// Name of the node.
    pub name: String,
    /// Client address of the node. The harness connects to this address directly, not through the proxy.
    pub client: SocketAddr,
    /// Peer address of the node, for other nodes. The harness connects to this address directly, not through the proxy.
    pub peer: SocketAddr,
    /// Address of the admin HTTP interface.
    pub admin: SocketAddr,
    /// The IP address at which the fault proxy listens for this node, with the node's own port numbers. Clients and
    /// other nodes connect there. `None` without a proxy.
    pub(super) advertised: Option<IpAddr>,
    /// Peer addresses for the option `--join`. The node contacts these addresses at its start to find the cluster.
    pub(super) join: Vec<SocketAddr>,
    /// Number of nodes that must meet to form a new cluster. `None` if the node may only join an existing cluster.
    pub(super) expect: Option<usize>,
    pub(super) lifetimes: u32,
    pub(super) life: Option<Box<dyn Life>>,
    pub(super) is_paused: bool,
    pub(super) since: Nanos,
}

impl SupervisedNode {
    /// A node that has not been started.
    pub(super) fn new(place: Place, expect: Option<usize>) -> Self {
        let Place { name, client, peer, admin, advertised } = place;
        let join = Vec::new();
        Self {
            name,
            client,
            peer,
            admin,
            advertised,
            join,
            expect,
            lifetimes: 0,
            life: None,
            is_paused: false,
            since: now(),
        }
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
        SocketAddr::new(self.advertised.unwrap_or(self.client.ip()), self.client.port())
    }

    /// The address that other nodes use to reach the node. With a proxy, it is an address of the proxy.
    pub(super) fn peer_address(&self) -> SocketAddr {
        SocketAddr::new(self.advertised.unwrap_or(self.peer.ip()), self.peer.port())
    }
}

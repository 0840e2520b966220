//! The configuration of the control plane.

use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use broky_net::tls::NodeTls;
use broky_proto::id::VBucketCount;
use broky_proto::peer_v1 as pb;
use broky_ring::level::Level;
use broky_ring::member::{Addresses, BootId, Copies, Zone};

use crate::audit::Audit;

/// The configuration of the control plane.
#[derive(Clone, Debug)]
pub struct ControlConfig {
    /// The node's name.
    pub name: String,
    /// The name of the node's cluster. Empty: the node fits a cluster of any name.
    pub cluster_name: String,
    /// The feature level that this process reports. Only a simulation differs from [`Level::CURRENT`].
    pub level: Level,
    /// The lowest level of a process that can be in one cluster with this one. Only a test differs from [`Level::OLDEST`].
    pub oldest_level: Level,
    /// The addresses that this node publishes.
    pub addresses: Addresses,
    /// The node's failure domain, for example its rack.
    pub zone: Zone,
    /// Peer addresses at which the node looks for a cluster. When there are none, the node founds a cluster of one.
    pub join: Vec<String>,
    /// How many nodes must have found one another before one of them founds a cluster. With `None`, a node that has
    /// addresses in `join` never founds a cluster.
    pub expect: Option<u16>,
    /// Whether a process that would found a cluster alone first waits for a call from its earlier cluster.
    pub awaits_call: bool,
    /// The number of replicas and the minimum ISR, in a cluster that this node founds.
    pub copies: Copies,
    /// The number of vbuckets in a cluster that this node founds.
    pub vbuckets: VBucketCount,
    /// The size of the largest message that this node accepts, in bytes.
    pub message_bytes_max: usize,
    /// The number of shards per node in a cluster that this node founds.
    pub shards: NonZeroU16,
    /// The directory of raft's log. `None` when the log is only in memory.
    pub data_dir: Option<PathBuf>,
    /// The earlier processes whose saved copies this one has: see [`broky_ring::command::Command::Resume`].
    pub predecessors: Vec<BootId>,
    /// The generation of these copies: see [`broky_ring::saved::continues`].
    pub saved_generation: Option<broky_ring::generation::GenerationId>,
    /// For a temporary node that serves a saved file: the cluster that it founds continues this one.
    pub ancestor: Option<broky_ring::saved::Ancestor>,
    /// How long a node must be dead before the cluster rebuilds its replicas on other nodes.
    pub dead_after: Duration,
    /// The certificate of this node. With `None`, the connections between nodes use no TLS.
    pub tls: Option<Arc<NodeTls>>,
    /// Whether the peer port, which is on loopback, admits only the processes of this user and of root.
    pub is_private: bool,
    /// Writes the decisions of the control plane to a file, for tests (`--audit`).
    pub audit: Option<Audit>,
}

impl ControlConfig {
    /// Whether the `--cluster` of both processes allows them to be in one cluster.
    pub(crate) fn matches_name(&self, other: &pb::Process) -> bool {
        self.cluster_name.is_empty() || other.cluster_name.is_empty() || self.cluster_name == other.cluster_name
    }

    /// Whether the release of `other` cannot run beside this one.
    pub(crate) fn is_too_old(&self, other: &pb::Process) -> bool {
        Level(other.level) < self.oldest_level
    }
}

//! The configuration of a node, and the errors that prevent its start.

pub(crate) mod hosts;
mod origin;

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use broky_control::{ControlError, DEAD_AFTER, End};
use broky_net::tls::NodeTls;
use broky_proto::id::VBucketCount;
use broky_proto::limits::MESSAGE_BYTES_MAX;
use broky_ring::member::Copies;
use broky_shard::{Budget, MemoryTooSmall};
use thiserror::Error;

pub use self::origin::{Origin, OriginError};
use crate::access::Access;
use crate::chaos::Harness;
use crate::memory::limits::{MEMORY_BYTES_DEFAULT, MemoryLimit};
use crate::platform::CORES;

/// The upper limit for a node's default number of workers.
const WORKERS_MAX: usize = 64;
/// The upper limit for a cluster's default number of shards. Each further shard makes the blocks smaller, and adds a
/// link between each two nodes.
const SHARDS_MAX: usize = 4;

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name in the cluster. Default: the host's name.
    pub name: String,
    /// The address on which clients connect. Default: 127.0.0.1:7400. Port 0 takes a free port.
    pub listen: SocketAddr,
    /// A further address for clients, such as port 1883 for MQTT. It serves the same protocols. Default: none.
    pub mqtt_listen: Option<SocketAddr>,
    /// The address on which other nodes connect. Default: 127.0.0.1:7401. Port 0 takes a free port.
    pub peer_listen: SocketAddr,
    /// The address of the admin HTTP server, which serves the status page, `/metrics` and the health checks. Default:
    /// 127.0.0.1:7402.
    pub admin_listen: SocketAddr,
    /// The `host` or `host:port` at which other machines reach this node. A port in this value replaces only the
    /// published client port; the other listeners publish their own ports. Default: the listen address. If the node
    /// listens on the wildcard address, the default is this machine's name.
    pub advertise: Option<String>,
    /// Memory for messages and their index, in bytes. All shards of the node share it. Default: 512 MiB. With more
    /// memory, slow and resuming subscribers miss fewer messages.
    pub memory_bytes: usize,
    /// Memory for the connections of clients and their calls, in bytes. Default: half of the memory that the machine or
    /// the container has beside `memory_bytes`, or a third of a container.
    pub connection_bytes: Option<usize>,
    /// Returns the allocator's free memory to the system. With it, the node keeps its whole process below one limit.
    /// Default: none, for a node that shares its process.
    pub release_memory: Option<fn()>,
    /// The longest encoded message that the node accepts, in bytes. Default: 1 MiB. With a higher limit, one message
    /// can delay others for longer.
    pub message_bytes_max: usize,
    /// How many vbuckets a cluster founded by this node has. Default: 1024. With more vbuckets, load spreads more
    /// evenly over many nodes, but each vbucket costs memory.
    pub vbuckets: VBucketCount,
    /// Peer addresses of other nodes. This node joins their cluster, or founds a new cluster together with them.
    /// Default: no addresses. The node then founds a cluster of its own.
    pub join: Vec<String>,
    /// How many nodes must be in contact before one of them founds a cluster. Default: `None`. With `None` and a
    /// non-empty `join`, the node only joins an existing cluster.
    pub expect: Option<u16>,
    /// The replication factor of each vbucket (default 3), and the minimum number of in-sync replicas for a commit
    /// (default 2). Applies only when this node founds the cluster.
    pub copies: Copies,
    /// Whether a node that would found a cluster alone first waits for a call from its earlier cluster. That takes almost a
    /// second. Default: no.
    pub awaits_call: bool,
    /// The name of the node's cluster. Nodes with different names never join one another. Default: empty, which fits every name.
    pub cluster_name: String,
    /// The node's zone: a failure domain, such as a rack. The cluster spreads the replicas of a vbucket over as many
    /// zones as possible. Default: an empty name.
    pub zone: String,
    /// The directory of the control log: the raft log with the cluster's metadata. Default: `None`, which keeps the log
    /// in memory.
    ///
    /// A log in memory is lost when its node dies. If a majority of the nodes then dies at once, the metadata cannot
    /// change until all dead nodes have restarted.
    pub data_dir: Option<PathBuf>,
    /// Whether the caller ends the node with [`crate::Node::stop_and_save`]. The status then judges the disk. Default: no.
    pub saves_on_stop: bool,
    /// How long a node must be dead before the cluster rebuilds its replicas on other nodes. Default: 5 minutes. With a
    /// longer time, the vbuckets of a dead node lack a replica for longer. With a shorter time, a mere restart may move
    /// much data.
    pub dead_after: Duration,
    /// The number of worker threads of this process. Nodes of one cluster may differ. Default: one less than the cores
    /// that the process may use, at least 1 and at most 64.
    pub workers: Option<NonZeroU16>,
    /// Whether worker threads keep polling for 2 ms after their work. That saves a wake-up, and takes their cores. Default: no.
    pub busy_polls: bool,
    /// For tests: whether the workers keep moving between threads, whatever the load. Default: no.
    pub always_moves: bool,
    /// How long a stopping node waits for open calls to end. Default: 3 seconds. With a longer time, one slow client
    /// delays the stop for longer.
    pub stop_timeout: Duration,
    /// The number of shards of each node. A shard stores and replicates a part of the vbuckets, on one thread. Applies
    /// only when this node founds the cluster. Default: half of the workers, at most 4, and only as many as the memory
    /// allows. With more shards, a node can use more cores for that work, but each message costs more.
    pub shards: Option<NonZeroU16>,
    /// The status warns of a consumer group after this time without members. Default: 7 days.
    pub group_idle: Duration,
    /// At this size of its queue, an MQTT session loses its oldest messages. Default: `usize::MAX`, so only the node's room
    /// limits a queue. With a higher limit, abandoned sessions take more memory from the history.
    pub mqtt_queue_bytes_max: usize,
    /// The longest life of an MQTT session without a connection. Default: 7 days. Abandoned sessions hold memory for this long.
    pub mqtt_session_max: Duration,
    /// The MQTT topics that share key_partitions. Default: none but those of Sparkplug. All topics of one key_partition
    /// use one worker.
    pub mqtt_order: Vec<broky_mqtt::OrderFilter>,
    /// Whether this node publishes cluster events as messages, with keys that begin with `!system/events/`. Default:
    /// yes.
    pub publishes_events: bool,
    /// The node's TLS certificate. When it is set, other nodes must show a certificate too. All ports use TLS, except
    /// an admin port that other machines cannot reach. Default: none, so that nothing is encrypted.
    pub tls: Option<Arc<NodeTls>>,
    /// Whether the operator trusts every program that reaches the peer port (`--insecure`). Default: false.
    pub is_insecure: bool,
    /// The users and their permissions. Default: every client with a certificate may do everything, and so may every
    /// client of a port without TLS.
    pub access: Arc<Access>,
    /// The origins of the web pages that may use the HTTP API of the client port. Default: none.
    pub allowed_origins: Vec<Origin>,
    /// Further names of this node for the header `Host`, without ports. Default: none.
    pub allowed_hosts: Vec<String>,
    /// The file in which this process records the decisions of the control log, as lines of
    /// [`AuditRecord`](crate::AuditRecord)s. Test checkers read it after a run. Default: none. The file grows without a
    /// bound.
    pub audit: Option<PathBuf>,
    /// The `broky chaos` that may break the calls of this node's clients. Default: none.
    pub harness: Option<Arc<Harness>>,
}

impl NodeConfig {
    /// The least `connection_bytes`: 4 MiB.
    pub const CONNECTION_BYTES_MIN: usize = 4 << 20;

    /// Whether other users of this machine could bypass the access file by joining as a node.
    pub(crate) fn has_private_peer_port(&self) -> bool {
        self.access.can_change() && self.tls.is_none() && self.peer_listen.ip().is_loopback() && !self.is_insecure
    }

    /// Whether clients need an identity. The admin port then needs one too, also on loopback.
    #[must_use]
    pub fn has_identities(&self) -> bool {
        self.tls.is_some() || self.access.can_change()
    }

    /// The default configuration of a node with this name.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            listen: SocketAddr::from(([127, 0, 0, 1], 7400)),
            peer_listen: SocketAddr::from(([127, 0, 0, 1], 7401)),
            admin_listen: SocketAddr::from(([127, 0, 0, 1], 7402)),
            advertise: None,
            memory_bytes: MEMORY_BYTES_DEFAULT,
            connection_bytes: None,
            release_memory: None,
            message_bytes_max: MESSAGE_BYTES_MAX,
            vbuckets: VBucketCount::DEFAULT,
            join: Vec::new(),
            expect: None,
            awaits_call: false,
            copies: Copies::DEFAULT,
            cluster_name: String::new(),
            zone: String::new(),
            data_dir: None,
            saves_on_stop: false,
            dead_after: DEAD_AFTER,
            workers: None,
            busy_polls: false,
            always_moves: false,
            stop_timeout: Duration::from_secs(3),
            shards: None,
            group_idle: Duration::from_secs(7 * 86_400),
            mqtt_listen: None,
            mqtt_queue_bytes_max: usize::MAX,
            mqtt_session_max: Duration::from_secs(7 * 86_400),
            mqtt_order: Vec::new(),
            publishes_events: true,
            tls: None,
            is_insecure: false,
            access: Arc::new(Access::open()),
            allowed_origins: Vec::new(),
            allowed_hosts: Vec::new(),
            audit: None,
            harness: None,
        }
    }

    /// The number of worker threads of this process.
    pub(crate) fn threads(&self) -> NonZeroU16 {
        self.workers.unwrap_or_else(|| workers_for(*CORES))
    }

    /// The limit for the memory of client connections.
    pub(crate) fn connection_bytes(&self) -> usize {
        let default = || {
            MemoryLimit::current().map_or(self.memory_bytes, |limit| limit.default_for_connections(self.memory_bytes))
        };
        self.connection_bytes.unwrap_or_else(default).max(Self::CONNECTION_BYTES_MIN)
    }

    /// The number of shards of each node, in a cluster that this node founds.
    pub(crate) fn shards(&self) -> NonZeroU16 {
        self.shards.unwrap_or_else(|| shards_for(self.threads(), self.memory_bytes))
    }

    /// The number of shards that this node would choose for its cores, if its cluster has fewer and no flag asks for that.
    pub(crate) fn advised_shards(&self, of_cluster: NonZeroU16) -> Option<NonZeroU16> {
        Some(self.shards()).filter(|advised| self.shards.is_none() && *advised > of_cluster)
    }
}

/// The default number of workers: one less than `cores`, because the control thread needs one core.
fn workers_for(cores: usize) -> NonZeroU16 {
    at_least_one(cores.saturating_sub(1).min(WORKERS_MAX))
}

/// The default number of shards. Connections cause about half of a node's work, so half of the workers get a shard.
fn shards_for(workers: NonZeroU16, memory_bytes: usize) -> NonZeroU16 {
    at_least_one(usize::from(workers.get()).div_ceil(2).min(SHARDS_MAX).min(memory_bytes / Budget::SHARD_BYTES_MIN))
}

fn at_least_one(count: usize) -> NonZeroU16 {
    u16::try_from(count).ok().and_then(NonZeroU16::new).unwrap_or(NonZeroU16::MIN)
}

/// Why a node did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The node cannot listen on an address. The address is in use or does not belong to this machine, or the process
    /// lacks the permission. Choose another address.
    #[error("cannot listen on {address} for {purpose}")]
    Listen {
        /// The address on which the node cannot listen.
        address: SocketAddr,
        /// The purpose and the flag of the address, for example `clients (--listen)`.
        purpose: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The memory is too small for the cluster's shards: each shard needs a minimum. Raise `--memory`.
    #[error("--memory is too small for {shards} shard(s), which each node of its cluster has")]
    Memory {
        /// The number of shards that share the memory.
        shards: u16,
        /// The memory per shard, and the minimum.
        source: MemoryTooSmall,
    },
    /// The shares in the access file exceed the memory. Lower them, or raise `--memory`.
    #[error("--access")]
    Shares(#[source] crate::access::AccessError),
    /// The control plane cannot start: the data directory is in use, is damaged, or belongs to another node. Correct
    /// `--data-dir`.
    #[error("the control plane cannot start (--data-dir)")]
    Control(#[source] ControlFault),
    /// The disk under the data directory is full or fails. Start the node again when the disk works and has room.
    #[error("the control plane cannot store its log (--data-dir)")]
    Storage(#[source] ControlFault),
    /// The file with the saved copies is damaged, has a newer version, or needs more memory. The file is unchanged.
    #[error("cannot load {}; without this file, the node starts without its saved copies", path.display())]
    Saved {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// This process cannot be a member of the cluster. [`End`] has the reason, and says what to do.
    #[error(transparent)]
    Ended(End),
    /// The node was stopped before it had started.
    #[error("stopped")]
    Stopped,
    /// The operating system refuses a resource, for example a thread.
    #[error("cannot start {what}")]
    System {
        /// The resource that did not start.
        what: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl From<ControlError> for StartError {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Ended(end) => Self::Ended(end),
            ControlError::Disk(_) => Self::Storage(error.into()),
            ControlError::Group(_) | ControlError::System(_) => Self::Control(error.into()),
        }
    }
}

/// An error of the control plane. Callers can print it, but not match on its variants.
#[derive(Debug, Error)]
#[error(transparent)]
pub struct ControlFault(#[from] ControlError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_follow_the_cores() {
        assert_eq!([1, 2, 4, 32, 1000].map(|cores| workers_for(cores).get()), [1, 1, 3, 31, 64]);
    }

    #[test]
    fn shards_are_few_and_fit_the_memory() {
        let shards = |workers, mebibytes: usize| shards_for(at_least_one(workers), mebibytes << 20).get();
        assert_eq!([1, 2, 3, 4, 7, 31].map(|workers| shards(workers, 512)), [1, 1, 2, 2, 4, 4]);
        assert_eq!([shards(64, 47), shards(64, 1)], [2, 1]);
    }
}

//! The answer to `GET /status`.

use serde::Deserialize;

/// The `access_hash` that a node reports when it has no file of users and permissions (`--access`).
pub(super) const NO_ACCESS: &str = "none";

/// The state of the node that answers.
#[derive(Deserialize)]
pub(crate) struct Status {
    /// The node's name (`--name`).
    pub name: String,
    pub(crate) cluster_id: String,
    pub(crate) address: String,
    pub(crate) uptime_seconds: f64,
    pub(crate) workers: u64,
    /// Number of vbuckets that the node leads.
    pub vbuckets_led: u64,
    pub(crate) connections: u64,
    /// Number of open subscriptions at the node.
    pub subscriptions: u64,
    /// Number of messages pushed to the node since its start.
    pub pushed_messages: u64,
    pub(crate) delivered_messages: u64,
    pub(crate) dropped_messages: u64,
    pub(crate) memory_used_bytes: u64,
    pub(crate) memory_max_bytes: u64,
    /// Identifies the content of the node's access file; [`NO_ACCESS`] without a file. Older nodes do not report it.
    pub(crate) access_hash: Option<String>,
    /// When the node's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub(crate) certificate_expires: Option<i64>,
    /// The node's view of its cluster.
    pub cluster: Cluster,
}

/// The state of the cluster, as the node sees it.
#[derive(Deserialize)]
pub(crate) struct Cluster {
    pub(crate) map_version: u64,
    /// Whether the node is in contact with a raft leader. If not, its view of the cluster can be outdated. Older broky
    /// versions omit this field, which then counts as true.
    #[serde(default = "yes")]
    pub(crate) is_current: bool,
    /// Number of vbuckets on the token ring.
    pub vbuckets: u64,
    /// Number of vbuckets without a leader.
    pub leaderless: u64,
    /// Number of vbuckets that have a replica outside the ISR, or no replica at all.
    pub under_replicated: u64,
    pub(crate) frozen: u64,
    /// Number of vbuckets that are moving between nodes.
    pub moving: u64,
    pub(crate) misplaced: u64,
    /// The configured replication factor: the number of copies of every message.
    pub replicas: u8,
    /// Copies that must hold a message before it is committed.
    pub min_isr: u8,
    /// All members of the cluster, including dead ones.
    pub nodes: Vec<Node>,
    /// The raft group of the control plane.
    pub raft: Raft,
    pub(crate) waiting_for: Option<String>,
}

/// A node of the cluster, as the answering node sees it.
#[derive(Deserialize)]
pub(crate) struct Node {
    pub(crate) id: u32,
    /// The node's name (`--name`).
    pub name: String,
    /// Identifies one process lifetime of the node. A restart raises it.
    pub incarnation: u64,
    pub(crate) zone: String,
    pub(crate) liveness: String,
    pub(crate) is_draining: bool,
    pub(crate) client: String,
    pub(crate) admin: String,
    pub(crate) leads: u64,
    pub(crate) copies: u64,
    pub(crate) in_sync: u64,
    pub(crate) learning: u64,
    pub(crate) is_me: bool,
}

/// The raft group, as the answering node sees it.
#[derive(Deserialize)]
pub(crate) struct Raft {
    /// The name of the raft leader, if the node knows one.
    pub leader: Option<String>,
    pub(crate) term: u64,
    pub(crate) voters: Vec<String>,
    pub(crate) learners: Vec<String>,
    pub(crate) last_applied: u64,
}

impl Node {
    /// Whether the cluster considers the node alive.
    pub(crate) fn is_alive(&self) -> bool {
        self.liveness == "alive"
    }

    /// Whether to ask the node for its status: it is alive, or its state is unknown.
    pub(crate) fn may_answer(&self) -> bool {
        self.is_alive() || self.liveness == "unknown"
    }

    /// The node's state, for the table of `broky status`.
    pub(crate) fn state(&self) -> &'static str {
        match (self.liveness.as_str(), self.is_draining) {
            ("alive", false) => "alive",
            ("alive", true) => "draining",
            // The answering node has no contact with a raft leader, so it does not know whether this node is alive.
            ("unknown", _) => "unknown",
            // The node has been dead for too long, so the cluster rebuilds its replicas on other nodes.
            ("evicted", _) => "given up",
            _ => "dead",
        }
    }
}

fn yes() -> bool {
    true
}

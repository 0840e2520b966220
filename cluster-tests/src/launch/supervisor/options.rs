//! The options of a supervised cluster.

use std::path::PathBuf;

use super::containers::Engine;

/// How the nodes of a cluster run.
#[derive(Clone, Debug)]
pub enum Host {
    /// Processes on loopback.
    Processes {
        /// Path of the `broky` binary.
        binary: PathBuf,
    },
    /// The containers of `docker-compose.yml`.
    Containers {
        /// The Docker engine.
        engine: Engine,
        /// Path of a statically linked `broky`. It must be in `target/static`, because `.dockerignore` hides the rest
        /// of `target` from the image build.
        binary: PathBuf,
    },
}

/// The options of a supervised cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// How the nodes run.
    pub host: Host,
    /// Folder for logs and data directories.
    pub directory: PathBuf,
    /// Number of nodes that form the cluster.
    pub nodes: usize,
    /// The zones of the first nodes. Further nodes have none.
    pub zones: &'static [&'static str],
    /// Whether nodes keep the control plane's raft log on disk (`--data-dir`). Containers always do.
    pub is_durable: bool,
    /// Number of vbuckets (`--vbuckets`).
    pub vbuckets: u32,
    /// Each node's memory for messages (`--memory`), for example `64MiB`.
    pub memory: String,
    /// Gives each process a [`super::Machine`] with this much memory, and `--save-on-stop` instead of `--memory`. Containers
    /// ignore it.
    pub machine_bytes: Option<u64>,
    /// Numbers of worker threads (`--workers`). The nodes take them in turn, and containers take the first.
    pub workers: Vec<u16>,
    /// Number of shards (`--shards`). Containers have the default of their workers.
    pub shards: u16,
    /// The random seed of the fault proxy. With `None`, nodes and clients connect without a proxy. Containers never use
    /// the proxy.
    pub proxy_seed: Option<u64>,
}

impl ClusterOptions {
    /// The number of workers of the node with this index. With an empty list, each node has one worker.
    pub(super) fn workers_of(&self, node: usize) -> u16 {
        self.workers.iter().copied().cycle().nth(node).unwrap_or(1)
    }
}

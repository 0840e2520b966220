//! This process as a node of the cluster: its member id, the newest map that it knows, and the reason why it must end.
//!
//! Several tasks publish cluster maps here, in any order. Only the newest map is kept. Skipping a map is harmless,
//! because each map is complete.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use broky_proto::id::{ClusterId, Incarnation, MapVersion, Member};
use broky_proto::peer_v1 as pb;
use broky_ring::generation::GenerationId;
use broky_ring::map::{ClusterMap, DiffError, MapDiff};
use broky_ring::member::BootId;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::audit::Audit;
use crate::waiting::Waiting;

/// Why this process must not continue as a member of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum End {
    /// Another process has registered under this node's name. Two processes must not share a name: stop one of them.
    #[error("replaced: another process has registered as node {name:?} (incarnation {by})")]
    Replaced {
        /// The name of the node.
        name: String,
        /// The incarnation of the newer process.
        by: Incarnation,
    },
    /// The node was removed from the cluster by `broky forget`. Start it anew, without its old data directory, to join
    /// again.
    #[error("forgotten: node {name:?} was removed from the cluster")]
    Forgotten {
        /// The name of the node.
        name: String,
    },
    /// The cluster lost its raft majority, and recovered from a state without this process's registration. Restart the
    /// process.
    #[error("the cluster has lost the registration of node {name:?} together with the majority that knew it")]
    Lost {
        /// The name of the node.
        name: String,
    },
    /// An operator has resolved a split in favour of another side. The control log is deleted. Restart the process.
    #[error("an operator has given up this side of a split: start the node again, with --join to the other side")]
    Abandoned,
    /// The cluster rejects this node, for example because its name is too long or the cluster is full. Correct the
    /// cause, and start the node again.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
    /// The control plane cannot store or read its log. Restart the node when the disk works and has room.
    #[error("the control plane's storage failed: {0}")]
    Storage(String),
    /// The data directory cannot be used again: its node was removed from the cluster, or another process has taken
    /// over the node's name. Remove the directory, or choose another node name.
    #[error("{reason}; to start a node here, remove {directory} or choose another --name")]
    Retired {
        /// The data directory.
        directory: PathBuf,
        /// Why the earlier process had to end.
        reason: String,
    },
    /// The data directory belongs to another cluster than `--join`. It keeps its data. Correct one of the two.
    #[error(
        "{directory} belongs to another cluster than the node at {address} (--join). To keep the folder's cluster and data, \
         correct --join. To join the other cluster, name another folder with --data-dir, or give --data-dir none"
    )]
    OtherCluster {
        /// The data directory.
        directory: PathBuf,
        /// The address of `--join` at which the other cluster has answered.
        address: String,
    },
    /// A node of this process's cluster, or a founder of it, has a release that cannot run beside this one. This process has not
    /// registered, and its data directory keeps its data.
    #[error(
        "node {name} at {address} is older than 0.7.0: upgrade all nodes to 0.7.0 first, this one too. Or stop all nodes \
         before you start this release, which keeps their messages only if they run with --save-on-stop"
    )]
    OlderNode {
        /// The name of the older node.
        name: String,
        /// The address at which it has answered.
        address: String,
    },
}

impl End {
    /// A storage failure, with the whole chain of causes.
    pub(super) fn storage(error: &dyn std::error::Error) -> Self {
        let causes = std::iter::successors(Some(error), |error| error.source());
        Self::Storage(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    }

    /// Whether the end is permanent: another process has taken over the node's name, or `broky forget` has removed the
    /// node. A supervisor must not restart this process then.
    fn is_for_good(&self) -> bool {
        match self {
            Self::Replaced { .. } | Self::Forgotten { .. } | Self::Retired { .. } => true,
            Self::Lost { .. }
            | Self::Abandoned
            | Self::Refused(_)
            | Self::Storage(_)
            | Self::OtherCluster { .. }
            | Self::OlderNode { .. } => false,
        }
    }
}

/// Marks the data directory with a reason, so that no process of this node starts there again.
pub(crate) type Mark = Box<dyn Fn(&str) + Send + Sync>;

pub(super) struct LocalNode {
    name: String,
    /// A random id that identifies this process, also before the cluster has registered it.
    pub(super) boot: BootId,
    mark: Option<Mark>,
    audit: Option<Audit>,
    me: watch::Sender<Option<Member>>,
    map: watch::Sender<Arc<ClusterMap>>,
    ended: watch::Sender<Option<End>>,
    /// Whether, at some time, this process held all replicas that were then assigned to it.
    has_settled: AtomicBool,
    /// When this process last was ready and heard a raft leader. `None` before it has been ready.
    pub(super) ready_at: Mutex<Option<Instant>>,
    /// The reason why this process is not in a cluster yet.
    pub(super) waiting: Waiting,
}

impl LocalNode {
    pub(super) fn new(name: String, boot: BootId, mark: Option<Mark>, audit: Option<Audit>) -> Self {
        Self {
            name,
            boot,
            mark,
            audit,
            me: watch::Sender::default(),
            map: watch::Sender::default(),
            ended: watch::Sender::default(),
            has_settled: AtomicBool::new(false),
            ready_at: Mutex::default(),
            waiting: Waiting::default(),
        }
    }

    /// This process's member id. `None` before it is registered.
    pub(super) fn me(&self) -> Option<Member> {
        *self.me.borrow()
    }

    pub(super) fn watch_me(&self) -> watch::Receiver<Option<Member>> {
        self.me.subscribe()
    }

    /// The newest map that this process knows.
    pub(super) fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    pub(super) fn watch_map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.map.subscribe()
    }

    /// The cluster of this process. `None` before it has one.
    pub(super) fn cluster(&self) -> Option<ClusterId> {
        let map = self.map.borrow();
        map.vbucket_count().map(|_| map.cluster())
    }

    /// The generation of this process. `None` before it has a cluster.
    pub(super) fn generation(&self) -> Option<GenerationId> {
        let map = self.map.borrow();
        map.vbucket_count().map(|_| map.ancestry().id())
    }

    /// Whether the newest map says that this process's node has left the cluster.
    pub(super) fn has_left(&self) -> bool {
        self.me().is_some_and(|me| self.map.borrow().has_left(me))
    }

    /// Whether this process must end.
    pub(super) fn has_ended(&self) -> bool {
        self.ended.borrow().is_some()
    }

    pub(super) fn watch_end(&self) -> watch::Receiver<Option<End>> {
        self.ended.subscribe()
    }

    /// The registered process of the node called `name`, and the peer address of that process. Both come from the
    /// newest map, which may be ahead of the log entries that this process has applied.
    pub(super) fn node_called(&self, name: &str) -> Option<(Member, String)> {
        let map = self.map();
        let (id, node) = map.nodes().find(|(_, node)| node.name == name)?;
        Some((Member { node: id, incarnation: node.incarnation }, node.addresses.peer.clone()))
    }

    /// Makes `map` the current map of this process, if it is a newer one of the same generation.
    pub(super) fn publish(&self, map: &Arc<ClusterMap>) {
        if self.generation() == Some(map.ancestry().id()) {
            self.enter(map);
        }
    }

    /// Like [`publish`](Self::publish), but also moves this process to the generation of `map`.
    pub(super) fn enter(&self, map: &Arc<ClusterMap>) {
        let is_newer = self.map.send_if_modified(|current| {
            let is_newer = map.version() > current.version() || map.ancestry().id() != current.ancestry().id();
            if is_newer {
                *current = map.clone();
            }
            is_newer
        });
        if is_newer {
            self.check_standing();
            self.has_settled();
        }
    }

    /// Whether, at some time, this process held all replicas that were then assigned to it. Stays true when the cluster
    /// assigns more replicas later.
    pub(super) fn has_settled(&self) -> bool {
        let is_settled = || self.me().is_some_and(|me| self.map.borrow().is_settled(me));
        if !self.has_settled.load(Ordering::Relaxed) && is_settled() {
            self.has_settled.store(true, Ordering::Relaxed);
        }
        self.has_settled.load(Ordering::Relaxed)
    }

    /// Merges the map changes that a peer has sent. Returns whether any of them were new to this process.
    pub(super) fn merge(&self, diff: MapDiff) -> Result<bool, DiffError> {
        let mut map = ClusterMap::clone(&self.map.borrow());
        let is_news = map.merge(diff)?;
        if is_news {
            self.publish(&Arc::new(map));
        }
        Ok(is_news)
    }

    /// Ends this process if the map shows that a newer process has taken over its node, or that `broky forget` has
    /// removed the node. A process whose node has only left registers again.
    pub(super) fn check_standing(&self) {
        let map = self.map();
        let Some(me) = self.me().filter(|me| !map.has_left(*me)) else { return };
        match standing(&map, me) {
            pb::Standing::Replaced => {
                let by = map.node(me.node).map(|node| node.incarnation).unwrap_or_default();
                self.end(End::Replaced { name: self.name.clone(), by });
            }
            pb::Standing::Forgotten => self.end(End::Forgotten { name: self.name.clone() }),
            pb::Standing::Ok | pb::Standing::NotLeader | pb::Standing::Unspecified => {}
        }
    }

    /// Stores the member id that the cluster has assigned to this process. A second call with a different id shows that
    /// the cluster has lost the first registration. The process then shuts down.
    pub(super) fn registered(&self, member: Member) {
        match self.me() {
            None => {
                self.me.send_replace(Some(member));
                tracing::info!(node = self.name, incarnation = %member.incarnation, "registered");
                self.audit.iter().for_each(|audit| audit.registered(member));
            }
            Some(me) if me == member => {}
            Some(_) => self.end(End::Lost { name: self.name.clone() }),
        }
    }

    /// Ends this process's membership in the cluster. Only the first call has an effect.
    pub(super) fn end(&self, end: End) {
        // First write the file that forbids another start with this data directory. Once `ended` is set, the process
        // exits, and a supervisor may restart it at once.
        if end.is_for_good()
            && self.ended.borrow().is_none()
            && let Some(mark) = &self.mark
        {
            mark(&end.to_string());
        }
        self.ended.send_if_modified(|ended| {
            let is_first = ended.is_none();
            if is_first {
                tracing::error!(reason = %end, "this process must stop");
                *ended = Some(end);
            }
            is_first
        });
    }
}

/// Looks up in `map` whether `member` is still in the cluster, was replaced by a newer process, or was removed by
/// `broky forget`. Returns `Standing::Ok` if the map is older than the member's registration.
pub(super) fn standing(map: &ClusterMap, member: Member) -> pb::Standing {
    match map.node(member.node) {
        Some(node) if node.incarnation > member.incarnation => pb::Standing::Replaced,
        None if map.version() > MapVersion(member.incarnation.0) => pb::Standing::Forgotten,
        Some(_) | None => pb::Standing::Ok,
    }
}

//! The state that all parts of the control plane share.
//!
//! All parts run on the control thread. The locks exist because other threads hold handles to this state. No task holds
//! a lock across an await.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use broky_net::tls::NodeTls;
use broky_proto::id::{Member, VBucketCount};
use broky_proto::peer::{Hello, Purpose, Reply};
use broky_proto::peer_v1 as pb;
use broky_ring::level::Level;
use broky_ring::member::{Addresses, BootId, Copies, Zone};
use tokio::sync::mpsc;

use super::local_node::{LocalNode, standing};
use super::timing;
use crate::clock::Clocks;
use crate::forming::known_peers::KnownPeers;
use crate::forming::seek::Search;
use crate::forming::settings;
use crate::forming::split::Split;
use crate::forming::succession::Succession;
use crate::host::Connection;
use crate::liveness::evidence::{Evidence, Suspicion};
use crate::liveness::pulse;
use crate::liveness::quiet::Quiet;
use crate::peer::links::Links;
use crate::peer::locations::{Locations, is_name};
use crate::peer::patience::Patience;
use crate::peer::{Dialler, Gate, PeerStats};
use crate::raft::groups::Groups;
use crate::raft::store::DataDirectory;
use crate::raft::types::RaftId;
use crate::report::audit::Audit;
use crate::report::disk::DiskStatus;
use crate::report::exchange::Reporter;

/// The configuration of the control plane.
#[derive(Clone, Debug)]
pub struct ControlConfig {
    /// The node's name.
    pub name: String,
    /// The name of the node's cluster. Empty: the node fits a cluster of any name.
    pub cluster_name: String,
    /// The feature level that this process reports. Only a simulation differs from [`Level::CURRENT`].
    pub level: Level,
    /// The addresses that this node publishes.
    pub addresses: Addresses,
    /// The node's failure domain, for example its rack.
    pub zone: Zone,
    /// Peer addresses at which the node looks for a cluster. When there are none, the node founds a cluster of one at
    /// once.
    pub join: Vec<String>,
    /// How many nodes must have found one another before one of them founds a cluster. With `None`, a node that has
    /// addresses in `join` never founds a cluster.
    pub expect: Option<u16>,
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
    /// For a temporary node that serves a saved file: the cluster that it founds continues this one.
    pub ancestor: Option<broky_ring::saved::Ancestor>,
    /// How long a node must be dead before the cluster rebuilds its replicas on other nodes.
    pub dead_after: Duration,
    /// The certificate of this node. With `None`, the connections between nodes use no TLS.
    pub tls: Option<Arc<NodeTls>>,
    /// Writes the decisions of the control plane to a file, for tests (`--audit`).
    pub audit: Option<Audit>,
}

impl ControlConfig {
    /// Whether the `--cluster` of both processes allows them to be in one cluster.
    pub(crate) fn matches_name(&self, other: &pb::Process) -> bool {
        self.cluster_name.is_empty() || other.cluster_name.is_empty() || self.cluster_name == other.cluster_name
    }
}

/// The state that the tasks of the control plane share. If a new method needs only one field, define the method on that
/// field's type.
pub(crate) struct Shared {
    pub(super) config: ControlConfig,
    pub(super) node: LocalNode,
    pub(super) groups: Groups,
    pub(super) known_peers: KnownPeers,
    pub(super) dialler: Dialler,
    pub(super) links: Links,
    pub(super) evidence: Evidence,
    pub(super) search: Search,
    pub(super) succession: Succession,
    pub(super) split: Split,
    /// The raft id of this process's next raft instance, once it has named one to a raft leader.
    pub(super) unused_raft_id: Mutex<Option<RaftId>>,
    /// Set while a process that has found a control log has not looked for its replacement yet.
    pub(super) is_returning: AtomicBool,
    pub(super) quiet: Quiet,
    pub(super) clocks: Clocks,
    pub(super) peers: Arc<PeerStats>,
    /// The latest measurement of the disk. `None` without a data directory.
    pub(super) disk: Mutex<Option<DiskStatus>>,
    /// The callback that answers a peer's request for information about this node.
    pub(super) reporter: OnceLock<Reporter>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code under these locks panics half way through a change, so a poisoned lock still guards consistent data.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// Creates the shared state. When a process seems dead, the control plane sends a report to the channel
    /// `suspicions`.
    pub(super) fn new(
        config: ControlConfig,
        boot: BootId,
        directory: Option<DataDirectory>,
        suspicions: mpsc::UnboundedSender<Suspicion>,
    ) -> Self {
        let dialler = Dialler::new(config.tls.clone());
        let node = LocalNode::new(config.name.clone(), boot, directory, config.audit.clone());
        Self {
            succession: Succession::new(node.watch_map()),
            node,
            config,
            groups: Groups::default(),
            known_peers: KnownPeers::new(boot, dialler.patience.clone()),
            dialler,
            links: Links::default(),
            evidence: Evidence::new(suspicions),
            search: Search::default(),
            split: Split::default(),
            unused_raft_id: Mutex::default(),
            is_returning: AtomicBool::new(false),
            quiet: Quiet::default(),
            clocks: Clocks::default(),
            peers: Arc::default(),
            disk: Mutex::default(),
            reporter: OnceLock::new(),
        }
    }

    pub(super) fn patience(&self) -> &Patience {
        &self.dialler.patience
    }

    pub(super) fn locations(&self) -> &Locations {
        &self.dialler.locations
    }

    /// The description that this process sends to peers.
    pub(super) fn process(&self) -> pb::Process {
        let socket = self.locations().own().filter(|_| is_name(&self.config.addresses.peer));
        pb::Process {
            socket: socket.map(|socket| socket.to_string()).unwrap_or_default(),
            boot: self.node.boot.0.to_vec().into(),
            name: self.config.name.clone(),
            address: self.config.addresses.peer.clone(),
            settings: settings::of(&self.config),
            level: self.config.level.0,
            cluster_name: self.config.cluster_name.clone(),
            generation: self.node.generation().map(|id| id.0.to_vec()).unwrap_or_default().into(),
        }
    }

    /// The first message on a connection to the process `to`. If `to` is `None`, any process may accept the connection.
    ///
    /// It names no sender. A receiver of another generation would answer that the sender was replaced, and could not be met.
    pub(super) fn hello(&self, to: Option<Member>) -> Hello {
        Hello { purpose: Purpose::Control, shard: 0, cluster: self.node.cluster(), from: None, to }
    }

    /// Whether `member` is the raft leader, and has contacted this process within the last two raft heartbeat
    /// intervals.
    pub(super) fn hears(&self, member: Member) -> bool {
        let Some(group) = self.groups.joined() else { return false };
        let leader = group.leader().and_then(|(_, peer)| self.node.node_called(&peer.name));
        let limit = self.patience().limit_for_all(timing::RAFT_HEARTBEAT * 2);
        let is_fresh = group.leaderless().is_some_and(|time| time < limit);
        is_fresh && leader.is_some_and(|(leader, _)| leader == member)
    }
}

impl Gate for Shared {
    fn admit(&self, hello: &Hello) -> Reply {
        let ours = self.node.cluster();
        if let (Some(ours), Some(theirs)) = (ours, hello.cluster)
            && ours != theirs
        {
            return Reply::OtherCluster;
        }
        let map = self.node.map();
        let is_possible = match (hello.purpose, hello.to) {
            (Purpose::Control | Purpose::Data, None) => true,
            (Purpose::Control | Purpose::Data | Purpose::Pulse | Purpose::Shared, to) => to == self.node.me(),
            (Purpose::Detour, to) => to.is_some_and(|to| map.is_current(to)),
        };
        if !is_possible {
            return Reply::NotMe;
        }
        let Some(from) = hello.from.filter(|_| ours.is_some()) else {
            // The sender is not registered, or this node has no cluster yet. Accept only control connections, which
            // processes need to found or join a cluster.
            return if hello.purpose == Purpose::Control { Reply::Ok } else { Reply::OtherCluster };
        };
        match standing(&map, from) {
            pb::Standing::Replaced => {
                Reply::Replaced(map.node(from.node).map(|node| node.incarnation).unwrap_or_default())
            }
            pb::Standing::Forgotten => Reply::Forgotten,
            pb::Standing::Ok | pb::Standing::NotLeader | pb::Standing::Unspecified => Reply::Ok,
        }
    }

    async fn answer_pulses(self: Arc<Self>, stream: Connection) {
        pulse::answer_pulses(self, stream).await;
    }

    fn place_of(&self, member: Member) -> Option<String> {
        let map = self.node.map();
        let node = map.node(member.node).filter(|node| node.incarnation == member.incarnation)?;
        Some(self.locations().of(&node.addresses.peer).unwrap_or_else(|| node.addresses.peer.clone()))
    }

    fn note_local(&self, local: SocketAddr) {
        self.locations().note_local(local);
    }
}

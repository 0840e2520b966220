//! Connections between nodes. Each begins with a hello of fixed size, which identifies both processes. Then HTTP/2
//! begins.
//!
//! One listener accepts all these connections. The control thread serves the connections of the control plane. It
//! passes those of the data plane to the workers, together with their hello.

mod carry;
mod data_links;
pub(crate) mod detour;
mod dial;
mod introduce;
mod known_peers;
pub(crate) mod links;
mod listener;
pub(crate) mod locations;
pub(crate) mod patience;

use std::collections::BTreeSet;
use std::sync::Arc;

use broky_proto::id::Member;
use broky_proto::peer::{Hello, Purpose};
use broky_proto::peer_v1 as pb;
use broky_proto::peer_v1::control_client::ControlClient;
use tokio::sync::{Notify, mpsc};

use self::known_peers::KnownPeers;
use self::links::{Links, Use};
use self::locations::{Locations, is_name};
use self::patience::Patience;
use crate::config::ControlConfig;
use crate::local_node::LocalNode;
use crate::settings;
pub use data_links::{DataLink, DataLinks};
pub use dial::{DialError, Dialler, Way};
pub(crate) use dial::{Ending, Link};
pub use listener::{DataConnection, PeerStats};
pub(crate) use listener::{Gate, accept_peers, can_tell_users};

pub(crate) type Client = ControlClient<Link>;

/// This process's connections to other processes, and its knowledge of them.
pub(crate) struct Peers {
    config: Arc<ControlConfig>,
    node: Arc<LocalNode>,
    dialler: Dialler,
    links: Links,
    known_peers: KnownPeers,
    stats: Arc<PeerStats>,
    /// Gets each member whose raft connection has broken.
    broken: mpsc::UnboundedSender<Member>,
    detour_found: Notify,
}

impl Peers {
    pub(crate) fn new(config: Arc<ControlConfig>, node: Arc<LocalNode>, broken: mpsc::UnboundedSender<Member>) -> Self {
        let dialler = Dialler::new(config.tls.clone());
        Self {
            known_peers: KnownPeers::new(node.boot, dialler.patience.clone()),
            config,
            node,
            dialler,
            links: Links::default(),
            stats: Arc::default(),
            broken,
            detour_found: Notify::new(),
        }
    }

    pub(crate) fn dialler(&self) -> &Dialler {
        &self.dialler
    }

    pub(crate) fn known(&self) -> &KnownPeers {
        &self.known_peers
    }

    pub(crate) fn stats(&self) -> &Arc<PeerStats> {
        &self.stats
    }

    /// Closes the unused connections to all addresses that are not in `known`, and drops their locations.
    pub(crate) fn forget_unknown(&self, known: &BTreeSet<String>) {
        self.links.forget_unknown(known);
        self.locations().forget_unknown(known);
    }

    /// Reports the end of the open connection for heartbeats to `address`, if there is one.
    pub(crate) fn ending(&self, address: &str) -> Option<Ending> {
        self.links.path(address, Use::Small).link().map(|link| link.ending())
    }

    /// Whether this process reaches `address` through a third node.
    pub(crate) fn has_detour(&self, address: &str) -> bool {
        [Use::Other, Use::Small].into_iter().any(|how| self.links.path(address, how).has_detour())
    }

    /// Waits until a silent peer was reached through a third node.
    pub(crate) async fn detour_found(&self) {
        self.detour_found.notified().await;
    }

    pub(crate) fn patience(&self) -> &Patience {
        &self.dialler.patience
    }

    pub(crate) fn locations(&self) -> &Locations {
        &self.dialler.locations
    }

    /// The description that this process sends to peers.
    pub(crate) fn process(&self) -> pb::Process {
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
    pub(crate) fn hello(&self, to: Option<Member>) -> Hello {
        Hello { purpose: Purpose::Control, shard: 0, cluster: self.node.cluster(), from: None, to }
    }
}

//! The control plane: one replicated cluster state, and the tasks that maintain it.
//!
//! Raft orders the commands, and [`ClusterState`](broky_ring::state::ClusterState) defines their effects. These modules
//! do the rest:
//!
//! - [`raft`]: the raft group, its store and its network. Any node can append an entry to the log.
//! - [`forming`]: processes find one another and found exactly one cluster. A new raft group replaces one that has lost
//!   its majority for good.
//! - [`liveness`]: the raft leader detects dead members, and the voters detect a dead leader. While there is nothing to
//!   decide, heartbeats of one byte replace all periodic work.
//! - [`steward`]: the raft leader moves replicas and leaders, and lets the voters follow the registered nodes.
//! - [`gossip`]: maps spread without the raft leader.
//! - [`clock`]: the nodes align the clock for times to live, and compare their wall clocks.
//! - [`peer`]: the peer port, and the connections to other nodes.
//! - [`report`]: the status, the state of the disk, the audit log and the reports that nodes exchange.
//! - [`host`]: the services of the operating system, which a simulation replaces.
//! - [`shared`]: the state of all these tasks, in components.
//!
//! The whole control plane runs on a thread of its own, so a busy shard delays no heartbeat.
//!
//! All reactions are level-triggered. Each task looks at the newest [`ClusterMap`], never at the effect of a single
//! entry. So it makes no difference whether the state came by entries, by a snapshot or from a peer.
//!
//! No other crate uses openraft.

#![deny(missing_docs)]

mod clock;
mod forming;
mod gossip;
pub mod host;
mod ids;
mod liveness;
mod local_node;
mod peer;
mod platform;
mod raft;
mod report;
mod shared;
mod steward;
#[cfg(test)]
mod tests;
mod timing;

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use broky_proto::id::Member;
use broky_proto::peer_v1::control_client::ControlClient;
use broky_proto::peer_v1::control_server::ControlServer;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
pub use clock::ClusterTime;
pub use forming::split::{ResolveError, Side};
pub use forming::succession::GoneRefusal;
pub use host::BoxFuture;
pub use liveness::data_links::{DataLink, DataLinks};
pub use liveness::evidence::NoAnswer;
pub use local_node::End;
pub use peer::{DataConnection, DialError, Dialler, PeerStats, Way};
pub use raft::propose::ProposeError;
pub use report::audit::{Audit, AuditEvent, AuditRecord};
pub use report::disk::DiskStatus;
pub use report::exchange::Reporter;
pub use report::risks::Risk;
pub use report::status::{ClusterStatus, NodeStatus, RaftStatus};
pub use shared::ControlConfig;
pub use steward::stopping::{NoVerdict, Obstacle, Verdict};
use thiserror::Error;
pub use timing::{DEAD_AFTER, FIRST_BEAT, rest};
use tokio::sync::{mpsc, watch};

use self::host::{Listener, random};
use self::peer::{Link, accept_peers};
use self::raft::group::{GroupError, RaftGroup};
use self::raft::store::{DataDirectory, StoreError};
use self::shared::Shared;
use crate::forming::{join, resolve};
use crate::liveness::{detector, heartbeat};
use crate::peer::links::Use;
use crate::peer::{links, server};
use crate::raft::{store, types};

type Client = ControlClient<Link>;

/// A handle to the control plane of this process. Clones are handles to the same control plane. The control plane ends
/// with the runtime that started it.
#[derive(Clone)]
pub struct Control(Arc<Shared>);

impl fmt::Debug for Control {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Control")
            .field("name", &self.0.config.name)
            .field("me", &self.0.node.me())
            .finish_non_exhaustive()
    }
}

/// An error of raft or of its storage. Callers can print it, but not match on its variants.
type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why the control plane did not start.
#[derive(Debug, Error)]
pub enum ControlError {
    /// The data directory, or a file in it, cannot be used.
    #[error(transparent)]
    Group(Cause),
    /// The disk under the data directory is full or fails.
    #[error(transparent)]
    Disk(Cause),
    /// The data directory cannot be used again: its node was removed from the cluster, or another process has taken
    /// over the node's name.
    #[error(transparent)]
    Ended(End),
    /// The operating system provides no random numbers, which a process needs for its ids.
    #[error(transparent)]
    System(#[from] std::io::Error),
}

impl From<GroupError> for ControlError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::Store(StoreError::Retired { path, reason }) => {
                Self::Ended(End::Retired { directory: path, reason })
            }
            GroupError::Store(error) if error.is_disk() => Self::Disk(error.into()),
            // The database passed a full check just before raft started. So a raft error means that the disk failed
            // after that check.
            error @ GroupError::Raft(_) => Self::Disk(error.into()),
            error @ (GroupError::Store(_) | GroupError::System(_)) => Self::Group(error.into()),
        }
    }
}

impl Control {
    /// Starts the control plane. It serves its peers and looks for a cluster. [`registered`](Self::registered) waits
    /// until this process is in a cluster. `data` gets the connections of the data plane.
    ///
    /// # Errors
    /// See [`ControlError`].
    pub fn launch(
        config: ControlConfig,
        listener: Listener,
        data: mpsc::UnboundedSender<DataConnection>,
    ) -> BoxFuture<'static, Result<Self, ControlError>> {
        Box::pin(async move {
            let (suspicions, suspected) = mpsc::unbounded_channel();
            let directory = config.data_dir.as_deref().map(|path| DataDirectory::take(path, &config.name));
            let directory = directory.transpose().map_err(GroupError::from)?;
            let shared = Arc::new(Shared::new(config, BootId(random()?), directory, suspicions));
            shared.locations().note_bound(listener.address()?);
            if let Some(directory) = &shared.config.data_dir
                && let Some(group) = reopen(&shared, directory).await?
            {
                shared.node.enter(&group.replicated.map().borrow());
                shared.groups.join(group);
                shared.is_returning.store(true, std::sync::atomic::Ordering::Relaxed);
            }
            let (ahead, newer_peers) = watch::channel(None);
            let server = ControlServer::new(server::Server { shared: shared.clone(), ahead })
                .max_decoding_message_size(links::MESSAGE_BYTES_MAX)
                .max_encoding_message_size(links::MESSAGE_BYTES_MAX);
            let server = Served(server);
            let tls = shared.config.tls.clone();
            tokio::spawn(accept_peers(listener, tls, shared.clone(), server, data, shared.peers.clone()));
            tokio::spawn(resolve::keep_resolving(shared.clone()));
            tokio::spawn(join::keep_registered(shared.clone()));
            tokio::spawn(heartbeat::keep_beating(shared.clone()));
            tokio::spawn(detector::keep_inquiring(shared.clone(), suspected));
            tokio::spawn(forming::watch::keep_watching(shared.clone()));
            tokio::spawn(gossip::keep_gossiping(shared.clone(), newer_peers));
            tokio::spawn(clock::keep_comparing(shared.clone()));
            if let Some(directory) = &shared.config.data_dir {
                tokio::spawn(report::disk::keep_measuring(shared.clone(), directory.clone()));
            }
            Ok(Self(shared))
        })
    }

    /// Waits until this process is registered in a cluster, and has applied the registration to its local state.
    /// Returns `Err` when the process can never be registered.
    ///
    /// The second condition matters if all other nodes die right afterwards. This process then rebuilds the cluster
    /// from its local state, and must be a member in that state.
    pub async fn registered(&self) -> Result<Member, End> {
        let (mut me, mut ended, mut map) = (self.0.node.watch_me(), self.0.node.watch_end(), self.map());
        loop {
            if let Some(end) = ended.borrow_and_update().clone() {
                return Err(end);
            }
            let member = *me.borrow_and_update();
            let is_known = |member: &Member| map.borrow_and_update().is_current(*member) && self.0.is_applied(*member);
            if let Some(member) = member.filter(is_known) {
                return Ok(member);
            }
            // `changed` cannot fail here, because the senders live as long as `self`.
            tokio::select! {
                _ = me.changed() => {}
                _ = ended.changed() => {}
                _ = map.changed() => {}
                () = tokio::time::sleep(APPLIED) => {}
            }
        }
    }

    /// The newest cluster map that this process knows, from raft or from a peer. From the registration on, its version never decreases.
    pub fn map(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.0.node.watch_map()
    }

    /// The reason why this process must end, once there is one.
    pub fn ended(&self) -> watch::Receiver<Option<End>> {
        self.0.node.watch_end()
    }

    /// Waits until this process is no longer a voter of the raft group, for at most about a second. Call this before a
    /// removed node exits. If it exited while still one of two voters, the other voter would have no majority.
    pub async fn farewell(&self) {
        let Some(group) = self.0.groups.joined() else { return };
        let mut metrics = group.raft.metrics();
        let is_out = |metrics: &types::Metrics| !metrics.membership_config.voter_ids().any(|id| id == metrics.id);
        let _ = tokio::time::timeout(self.0.patience().limit_for_all(timing::CALL), metrics.wait_for(is_out)).await;
    }

    /// Takes an operator's word that no process of an awaited node runs any more. A survivor then founds the next generation
    /// without an answer from that node's address.
    ///
    /// # Errors
    /// See [`GoneRefusal`].
    pub fn note_gone(&self, name: &str) -> Result<(), GoneRefusal> {
        if self.hears_leader() { Err(GoneRefusal::HasMajority) } else { self.0.succession.note_gone(name) }
    }

    /// Ends the processes on all sides of a split, except those of the generation `kept`. Returns the names of their nodes.
    ///
    /// # Errors
    /// See [`ResolveError`].
    pub fn resolve<'a>(&'a self, kept: &'a str) -> BoxFuture<'a, Result<Vec<String>, ResolveError>> {
        Box::pin(self.0.resolve(kept))
    }

    /// Connection counters of the port to which other nodes connect.
    pub fn peers(&self) -> Arc<PeerStats> {
        self.0.peers.clone()
    }

    /// Stops raft cleanly, so that the next process can use the data directory at once.
    pub fn halt(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(group) = self.0.groups.joined() {
                group.close().await;
            }
        })
    }
}

/// The methods that the data plane uses.
impl Control {
    /// This process's member id. `None` before it is registered.
    pub fn me(&self) -> Option<Member> {
        self.0.node.me()
    }

    /// The random id of this process.
    pub fn boot(&self) -> BootId {
        self.0.node.boot
    }

    /// The process that this node had before this one. Ask directly after [`registered`](Self::registered).
    pub fn previous_boot(&self) -> Option<BootId> {
        let node = self.me()?.node;
        self.0.groups.joined()?.replicated.with(|machine| machine.state().boot_before(node, self.boot()))
    }

    /// Opens connections to other nodes.
    pub fn dialler(&self) -> Dialler {
        self.0.dialler.clone()
    }

    /// Reports to the raft leader that a link to `member` broke, or that `member` does not answer.
    ///
    /// # Panics
    /// Outside the runtime of the control plane.
    pub fn report_unreachable(&self, member: Member, how: NoAnswer) {
        self.0.evidence.report_unreachable(member, how, self.me());
        if let (NoAnswer::Silent, Some(node)) = (how, self.0.node.map().node(member.node)) {
            self.0.note_silence(&node.addresses.peer, Use::Other);
        }
    }
}

impl Shared {
    /// Whether the local copy of the cluster state already contains this process.
    fn is_applied(&self, me: Member) -> bool {
        self.groups.joined().is_some_and(|group| group.replicated.with(|machine| machine.state().map().is_current(me)))
    }
}

/// How often [`Control::registered`] checks whether this process has applied its own registration.
const APPLIED: std::time::Duration = std::time::Duration::from_millis(5);

/// Adapts tonic's service to hyper.
#[derive(Clone)]
struct Served(ControlServer<server::Server>);

impl tower_service::Service<http::Request<hyper::body::Incoming>> for Served {
    type Response = http::Response<tonic::body::Body>;
    type Error = std::convert::Infallible;
    type Future = std::pin::Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<hyper::body::Incoming>) -> Self::Future {
        Box::pin(tower_service::Service::call(&mut self.0, request))
    }
}

/// Opens the raft group that is stored in the data directory, so that this process takes part in it again. If the
/// directory holds several groups, this keeps the newest group and deletes the others.
async fn reopen(shared: &Arc<Shared>, directory: &Path) -> Result<Option<Arc<RaftGroup>>, GroupError> {
    let mut newest: Option<Arc<RaftGroup>> = None;
    for path in store::files(directory)? {
        let group = RaftGroup::reopen(shared, &path).await?;
        let rank =
            |group: &RaftGroup| group.replicated.with(|machine| (machine.is_seeded(), machine.state().applied()));
        let (keep, obsolete) = match newest.take() {
            Some(other) if rank(&other) >= rank(&group) => (other, Some(group)),
            other => (group, other),
        };
        if let Some(obsolete) = obsolete {
            obsolete.retire().await;
        }
        newest = Some(keep);
    }
    // Delete a raft group that has not applied the initial cluster state. It is left over from an interrupted attempt
    // to create or join a cluster, and no other process waits for this raft member.
    if let Some(unfounded) = newest.take_if(|group| !group.is_seeded()) {
        unfounded.retire().await;
    }
    Ok(newest)
}

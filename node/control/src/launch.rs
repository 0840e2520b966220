//! Builds the parts of the control plane, and starts their tasks.

use std::sync::{Arc, OnceLock};

use broky_proto::peer_v1::control_server::ControlServer;
use broky_ring::member::BootId;
use thiserror::Error;
use tokio::sync::{mpsc, watch};

use crate::config::ControlConfig;
use crate::disk;
use crate::forming::{self, Forming};
use crate::gossip::{self, Gossip};
use crate::host::{BoxFuture, Listener, random};
use crate::liveness::evidence::Evidence;
use crate::liveness::{Monitor, blocked_leader, detector, elections, heartbeat, one_way, pulse, reach, stalls};
use crate::local_node::{End, LocalNode, Mark};
use crate::parts::{Control, Parts};
use crate::peer::{DataConnection, Peers, accept_peers, can_tell_users, links};
use crate::raft::group::{GroupError, RaftGroup};
use crate::raft::groups::Groups;
use crate::raft::store::{DataDirectory, StoreError};
use crate::server::Server;
use crate::steward::{self, Duties};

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
    /// The operating system provides no thread, or no random numbers for the ids of the process.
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
            let bound = listener.address()?;
            let parts = Arc::new(assemble(config).await?);
            let Parts { config, peers, groups, gossip, monitor, forming, .. } = &*parts;
            peers.locations().note_bound(bound);
            let (ahead, newer_peers) = watch::channel(None);
            let server = ControlServer::new(Server { parts: parts.clone(), ahead })
                .max_decoding_message_size(links::MESSAGE_BYTES_MAX)
                .max_encoding_message_size(links::MESSAGE_BYTES_MAX);
            tokio::spawn(accept_peers(
                listener,
                config.tls.clone(),
                config.is_private && can_tell_users(bound),
                parts.clone(),
                Served(server),
                data,
                peers.stats().clone(),
            ));
            tokio::spawn(forming::resolve::keep_resolving(forming.clone()));
            tokio::spawn(forming::join::keep_registered(forming.clone()));
            tokio::spawn(forming::watch::keep_watching(forming.clone()));
            tokio::spawn(heartbeat::keep_beating(monitor.clone()));
            tokio::spawn(reach::keep_judging(monitor.clone()));
            stalls::start(monitor)?;
            tokio::spawn(gossip::keep_gossiping(gossip.clone(), newer_peers));
            tokio::spawn(gossip::clock::keep_comparing(gossip.clone()));
            tokio::spawn(gossip::clock::keep_calendar(gossip.clone()));
            if let Some(directory) = &config.data_dir {
                tokio::spawn(disk::keep_measuring(groups.clone(), directory.clone(), parts.disk.clone()));
            }
            Ok(Self(parts))
        })
    }
}

/// Opens the data directory, and builds the parts. Starts only the tasks that carry events from a part to a higher one.
pub(crate) async fn assemble(config: ControlConfig) -> Result<Parts, ControlError> {
    let config = Arc::new(config);
    let directory = config.data_dir.as_deref().map(|path| DataDirectory::take(path, &config.name));
    let name = config.name.clone();
    let mark = |directory: DataDirectory| -> Mark { Box::new(move |reason| directory.mark(&name, reason)) };
    let mark = directory.transpose().map_err(GroupError::from)?.map(mark);
    let node = Arc::new(LocalNode::new(config.name.clone(), BootId(random()?), mark, config.audit.clone()));
    let (broken, broken_members) = mpsc::unbounded_channel();
    let peers = Arc::new(Peers::new(config.clone(), node.clone(), broken));
    let (started, started_groups) = mpsc::unbounded_channel();
    let groups = Arc::new(Groups::new(config.clone(), node.clone(), peers.clone(), started));
    if let Some(directory) = &config.data_dir {
        groups.reopen(directory).await?;
    }
    let gossip = Arc::new(Gossip::new(config.clone(), node.clone(), peers.clone(), groups.clone()));
    let (suspicions, suspected) = mpsc::unbounded_channel();
    let evidence = Evidence::new(suspicions);
    let monitor =
        Arc::new(Monitor::new(config.clone(), node.clone(), peers.clone(), groups.clone(), gossip.clone(), evidence));
    let duties = Arc::new(Duties {
        config: config.clone(),
        node: node.clone(),
        peers: peers.clone(),
        groups: groups.clone(),
        gossip: gossip.clone(),
        monitor: monitor.clone(),
    });
    let forming = Arc::new(Forming::new(
        config.clone(),
        node.clone(),
        peers.clone(),
        groups.clone(),
        gossip.clone(),
        monitor.clone(),
    ));
    tokio::spawn(detector::keep_inquiring(monitor.clone(), suspected, broken_members));
    tokio::spawn(keep_assigning(duties.clone(), started_groups));
    Ok(Parts {
        config,
        node,
        peers,
        groups,
        gossip,
        monitor,
        duties,
        forming,
        disk: Arc::default(),
        reporter: OnceLock::new(),
    })
}

/// Starts the duties of a member in each raft group that this process takes part in.
async fn keep_assigning(duties: Arc<Duties>, mut started: mpsc::UnboundedReceiver<Arc<RaftGroup>>) {
    while let Some(group) = started.recv().await {
        group.spawn(steward::keep_in_order(duties.clone(), group.clone()));
        group.spawn(detector::keep_watch(duties.monitor.clone(), group.clone()));
        group.spawn(one_way::keep_testing(duties.monitor.clone(), group.clone()));
        group.spawn(blocked_leader::keep_testing(duties.monitor.clone(), group.clone()));
        group.spawn(pulse::keep_pulsing(duties.monitor.clone(), group.clone()));
        group.spawn(elections::keep_pacing(duties.monitor.clone(), group.clone()));
    }
}

/// Adapts tonic's service to hyper.
#[derive(Clone)]
struct Served(ControlServer<Server>);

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

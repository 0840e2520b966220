//! A running node: starts its threads and stops them.
//!
//! The control thread starts first. It runs the control plane and the admin HTTP server. The worker threads start after
//! a cluster has registered this process, because their shards need the cluster's id and the node's identity. Then the
//! node serves clients.

mod accept;
mod shell;

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use broky_control::host::Listener;
use broky_control::{Audit, Control, ControlConfig, End, FIRST_BEAT};
use broky_net::port::{Port, bind};
use broky_net::tls::NodeTls;
use broky_ring::level::Level;
use broky_ring::member::{Addresses, Zone};
use broky_shard::Shard;
use tokio::sync::{mpsc, oneshot};

use crate::admin::Admin;
use crate::admin::report::Journal;
use crate::config::{NodeConfig, StartError};
use crate::exchange::{Exchange, Workers};
use crate::facts::Facts;
use crate::gateway::{SILENT_BYTES, StandardServices};
use crate::helpers::advertise::advertised;
use crate::memory::account::Account;
use crate::node::shell::{Shell, Thread, budget};
use crate::ready::Readiness;
use crate::saved::{Saved, others_have_all, prepare_view, save};
use crate::worker::Errands;

/// A running node. Drop it to stop the node.
#[derive(Debug)]
pub struct Node {
    client_address: SocketAddr,
    peer_address: SocketAddr,
    admin_address: SocketAddr,
    control: Control,
    threads: NonZeroU16,
    workers: Workers,
    started: Option<oneshot::Receiver<Result<(), StartError>>>,
    thread: Option<(oneshot::Sender<()>, Thread)>,
}

impl Node {
    /// Starts a node, and waits until it is in a cluster and accepts calls.
    ///
    /// # Errors
    /// See [`StartError`]. When this returns an error, no thread of the node is left.
    ///
    /// # Panics
    /// When called within a tokio runtime, because a node starts its own runtime.
    pub fn start(config: NodeConfig) -> Result<Self, StartError> {
        Self::begin(config)?.until_started()
    }

    fn until_started(mut self) -> Result<Self, StartError> {
        match self.started.take().map(oneshot::Receiver::blocking_recv) {
            Some(Ok(started)) => started.map(|()| self),
            Some(Err(_)) | None => Err(StartError::Stopped),
        }
    }

    /// Starts a node without waiting for a cluster. When this returns, the node looks for a cluster and serves its
    /// admin HTTP. [`started`](Self::started) waits until it accepts calls.
    ///
    /// # Errors
    /// See [`StartError`]. When this returns an error, no thread of the node is left.
    ///
    /// # Panics
    /// When called within a tokio runtime, because a node starts its own runtime.
    pub fn begin(config: NodeConfig) -> Result<Self, StartError> {
        budget(&config, config.shards())?;
        config.access.set_memory(config.memory_bytes).map_err(StartError::Shares)?;
        if let Some(tls) = &config.tls {
            tls.exclude(config.access.clone());
        }
        let saved = config.data_dir.as_deref().map_or(Ok(None), Saved::find)?;
        Self::begin_with(config, saved)
    }

    fn begin_with(config: NodeConfig, saved: Option<Saved>) -> Result<Self, StartError> {
        let system = |what| move |source| StartError::System { what, source };
        let clients = listen(config.listen, "clients (--listen)")?;
        let second_listener = config.mqtt_listen.map(|it| listen(it, "clients (--mqtt-listen)")).transpose()?;
        let peers = listen(config.peer_listen, "other nodes (--peer-listen)")?;
        let admins = listen(config.admin_listen, "the admin HTTP (--admin-listen)")?;
        let client_address = clients.local_addr().map_err(system("the client listener"))?;
        let peer_address = peers.local_addr().map_err(system("the peer listener"))?;
        let admin_address = admins.local_addr().map_err(system("the admin listener"))?;
        LazyLock::force(&FIRST_BEAT);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(system("the control runtime"))?;
        let addresses = addresses(&config, [client_address, peer_address, admin_address]);
        // This channel carries the data connections that other nodes open to this node. It needs no bound, because the
        // peer listener already limits the number of open connections.
        let (data, data_connections) = mpsc::unbounded_channel();
        let audit = config.audit.as_deref().map(|path| Audit::begin(path, &config.name));
        let audit = audit.transpose().map_err(system("the audit"))?;
        let control = control_config(&config, addresses.clone(), audit, saved.as_ref());
        let launch = async {
            let peers = tokio::net::TcpListener::from_std(peers).map_err(system("the peer listener"))?;
            Control::launch(control, Listener::Tcp(peers), data).await.map_err(StartError::from)
        };
        let control = runtime.block_on(launch)?;
        config.data_dir.as_deref().into_iter().for_each(Saved::keep_draft);
        saved.iter().for_each(|saved| saved.note_start(control.boot()));
        let facts = Facts::open(config.data_dir.as_deref());
        let account = Account::new(config.memory_bytes, config.connection_bytes(), facts.shortages.clone());
        let client_port = Port::clients(account.connection_bytes_max() / 4 / SILENT_BYTES);
        let workers = Workers::default();
        let readiness = Arc::new(Readiness::new(control.clone(), config.tls.clone(), workers.clone()));
        let standard = StandardServices::new(readiness.clone()).map_err(system("the gRPC services"))?;
        let exchange = Arc::new(Exchange::new(config.name.clone(), control.clone(), workers.clone(), facts.clone()));
        let (errands, errand_queue) = Errands::open();
        let admin = Admin {
            name: config.name.clone(),
            control: control.clone(),
            address: addresses.client,
            config: config.clone(),
            workers: workers.clone(),
            client_port: client_port.clone(),
            account: account.clone(),
            admin_port: Port::admin(),
            token_file: crate::admin::token::issue(&config, admin_address),
            started: Instant::now(),
            journal: Journal::default(),
            facts: facts.clone(),
            readiness,
        };
        let (report, started) = oneshot::channel();
        let threads = config.threads();
        let shell = Shell {
            config,
            control: control.clone(),
            standard,
            workers: workers.clone(),
            client_port,
            account,
            second_listener,
            data_connections,
            facts,
            exchange,
            errands,
            saved,
        };
        let thread = shell.spawn(runtime, clients, admins, (admin, errand_queue), report)?;
        let (started, thread) = (Some(started), Some(thread));
        Ok(Self { client_address, peer_address, admin_address, control, threads, workers, started, thread })
    }

    /// Waits until the node accepts calls. That can take until other nodes have joined.
    ///
    /// # Errors
    /// See [`StartError`]. After an error, stop the node.
    pub async fn started(&mut self) -> Result<(), StartError> {
        let Some(started) = &mut self.started else { return Ok(()) };
        let result = started.await.unwrap_or(Err(StartError::Stopped));
        self.started = None;
        result
    }

    /// Waits until this process has to end, because another process registered as the same node or an operator removed
    /// its node. When this returns, stop the node.
    pub async fn ended(&self) -> End {
        let end = self.control.ended().wait_for(Option::is_some).await.map(|end| end.clone());
        let Ok(Some(end)) = end else { return std::future::pending().await };
        self.control.farewell().await;
        end
    }

    /// The address on which clients connect.
    #[must_use]
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// The address on which other nodes connect.
    #[must_use]
    pub fn peer_address(&self) -> SocketAddr {
        self.peer_address
    }

    /// The address of the admin HTTP server.
    #[must_use]
    pub fn admin_address(&self) -> SocketAddr {
        self.admin_address
    }

    /// The number of worker threads of this process. Zero before the node accepts calls.
    #[must_use]
    pub fn workers(&self) -> usize {
        if self.workers.have_started() { self.threads.get().into() } else { 0 }
    }

    /// Stops the node: rejects new connections, notifies subscribers and publishers, and waits until all threads have
    /// ended. That takes a few seconds at most.
    pub fn stop(self) {
        drop(self);
    }

    /// Stops the node, and then writes its copies into its data directory. The next start loads them. When that fails,
    /// and the node may have the last copy, `wants_retry` decides on another attempt.
    ///
    /// # Errors
    /// Nothing is saved: the disk fails or lacks room for the values and groups.
    pub fn stop_and_save(
        mut self,
        data_dir: &Path,
        mut wants_retry: impl FnMut(&std::io::Error) -> bool,
    ) -> std::io::Result<()> {
        let map = self.control.map().borrow().clone();
        let mut shards = self.end_threads();
        let Some(me) = shards.first().map(|shard| shard.config().me.node) else { return Ok(()) };
        let mut saved = save(data_dir, &self.control, &map, &mut shards);
        if saved.is_err() && !others_have_all(&map, me) {
            while saved.as_ref().is_err_and(&mut wants_retry) {
                saved = save(data_dir, &self.control, &map, &mut shards);
            }
        }
        saved
    }

    /// Returns no shard when the workers have not started.
    fn end_threads(&mut self) -> Vec<Shard> {
        let Some((stop, thread)) = self.thread.take() else { return Vec::new() };
        let _ = stop.send(());
        thread.join().unwrap_or_default()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.end_threads();
    }
}

/// Starts a node with the contents of a saved file, on free loopback ports. Only the caller may have certificates of the CA in `tls`.
///
/// # Errors
/// [`StartError::Saved`] when the file is damaged, newer, or cut within its core.
///
/// # Panics
/// When called within a tokio runtime, because a node starts its own runtime.
pub fn serve_saved_file(path: &Path, tls: NodeTls) -> Result<Node, StartError> {
    let (config, saved) = prepare_view(path, tls)?;
    Node::begin_with(config, Some(saved))?.until_started()
}

/// Binds a listener to `address`. An error names the `purpose` of the listener.
fn listen(address: SocketAddr, purpose: &'static str) -> Result<std::net::TcpListener, StartError> {
    bind(address).map_err(|source| StartError::Listen { address, purpose, source })
}

fn addresses(config: &NodeConfig, [client, peer, admin]: [SocketAddr; 3]) -> Addresses {
    let host = config.advertise.as_deref();
    Addresses {
        client: advertised(host, client, true),
        peer: advertised(host, peer, false),
        admin: advertised(host, admin, false),
    }
}

fn control_config(
    config: &NodeConfig,
    addresses: Addresses,
    audit: Option<Audit>,
    saved: Option<&Saved>,
) -> ControlConfig {
    ControlConfig {
        name: config.name.clone(),
        cluster_name: config.cluster_name.clone(),
        level: Level::CURRENT,
        oldest_level: Level::OLDEST,
        addresses,
        zone: Zone(config.zone.clone()),
        join: config.join.clone(),
        expect: config.expect,
        awaits_call: config.awaits_call,
        copies: config.copies,
        vbuckets: config.vbuckets,
        message_bytes_max: config.message_bytes_max,
        shards: config.shards(),
        data_dir: config.data_dir.clone(),
        predecessors: saved.map(Saved::predecessors).unwrap_or_default(),
        saved_generation: saved.and_then(Saved::generation),
        ancestor: saved.and_then(Saved::ancestor),
        dead_after: config.dead_after,
        tls: config.tls.clone(),
        is_private: config.has_private_peer_port(),
        audit,
    }
}

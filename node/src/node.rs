//! A running node: starts its threads and stops them.
//!
//! The control thread starts first. It runs the control plane and the admin HTTP server. The worker threads start after
//! a cluster has registered this process, because their shards need the cluster's id and the node's identity. Then the
//! node serves clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, LazyLock, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use broky_control::{Audit, Control, ControlConfig, DataConnection, End, FIRST_BEAT};
use broky_net::port::{Port, bind};
use broky_proto::id::Member;
use broky_proto::v1::TopologyResponse;
use broky_ring::map::ClusterMap;
use broky_ring::member::{Addresses, Zone};
use broky_shard::{Budget, Outbox, Shard, ShardConfig, ShardId};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot, watch};

use crate::accept::keep_accepting;
use crate::access;
use crate::admin::report::Journal;
use crate::admin::{self, Admin};
use crate::advertise::advertised;
use crate::backlogs::{self, Definitions, Errand, Hub};
use crate::certificate::keep_fresh;
use crate::client_memory::ClientMemory;
use crate::config::{NodeConfig, StartError};
use crate::gateway::{ClientPort, SILENT_BYTES, StandardServices, serve_lobby};
use crate::limits::CORES;
use crate::ready::Readiness;
use crate::saved::{Saved, save};
use crate::task::AbortOnDrop;
use crate::topology::topology;
use crate::worker::{FromWorker, InTransit, Inbox, Start, ToWorker, WorkerConfig};

/// How long a starting node waits for every vbucket to get a leader. After that time, the node serves clients anyway,
/// because some vbuckets may stay leaderless until more nodes have started.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the remaining tasks of the control thread may take when the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// A thread that returns the shards which it or its workers have run.
type Thread = JoinHandle<Vec<Shard>>;

/// A running node. Drop it to stop the node.
#[derive(Debug)]
pub struct Node {
    client_address: SocketAddr,
    peer_address: SocketAddr,
    admin_address: SocketAddr,
    control: Control,
    workers: NonZeroU16,
    hub: Arc<Hub>,
    inboxes: Arc<OnceLock<Vec<Inbox>>>,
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
        let mut node = Self::begin(config)?;
        match node.started.take().map(oneshot::Receiver::blocking_recv) {
            Some(Ok(started)) => started.map(|()| node),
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
        let system = |what| move |source| StartError::System { what, source };
        budget(&config, config.shards())?;
        let saved =
            config.data_dir.as_deref().map_or(Ok(None), |directory| Saved::find(directory, config.memory_bytes))?;
        let clients = listen(config.listen, "clients (--listen)")?;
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
            Control::launch(control, peers, data).await.map_err(StartError::from)
        };
        let control = runtime.block_on(launch)?;
        saved.iter().for_each(|saved| saved.note_start(control.boot()));
        let client_memory = ClientMemory::new(config.connection_bytes());
        let client_port = Port::clients(client_memory.bytes_max / 4 / SILENT_BYTES);
        let inboxes = Arc::new(OnceLock::new());
        let readiness = Arc::new(Readiness::new(control.clone(), config.tls.clone(), inboxes.clone()));
        let standard = StandardServices::new(readiness.clone()).map_err(system("the gRPC services"))?;
        let (hub, errands) = Hub::new(Definitions::open(config.data_dir.as_deref()));
        let admin = Admin {
            name: config.name.clone(),
            control: control.clone(),
            address: addresses.client,
            config: config.clone(),
            inboxes: inboxes.clone(),
            client_port: client_port.clone(),
            client_memory: client_memory.clone(),
            admin_port: Port::admin(),
            started: Instant::now(),
            journal: Journal::default(),
            hub: hub.clone(),
            readiness,
        };
        let (report, started) = oneshot::channel();
        let workers = config.threads();
        let shell = Shell {
            config,
            control: control.clone(),
            standard,
            inboxes: inboxes.clone(),
            client_port,
            client_memory,
            data_connections,
            hub: hub.clone(),
            saved,
        };
        let thread = shell.spawn(runtime, clients, admins, (admin, errands), report)?;
        let (started, thread) = (Some(started), Some(thread));
        Ok(Self { client_address, peer_address, admin_address, control, workers, hub, inboxes, started, thread })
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
        self.inboxes.get().map_or(0, |_| self.workers.get().into())
    }

    /// Stops the node: rejects new connections, notifies subscribers and publishers, and waits until all threads have
    /// ended. That takes a few seconds at most.
    pub fn stop(self) {
        drop(self);
    }

    /// Stops the node, and then writes its copies into its data directory. The next start loads them.
    ///
    /// # Errors
    /// Nothing is saved: the disk is full or fails, or another node could not read the registration of the next process.
    pub fn stop_and_save(mut self, data_dir: &Path) -> std::io::Result<()> {
        let shards = self.end_threads();
        let Some(memory_bytes) = shards.first().map(|shard| shard.config().memory.limit_bytes()) else { return Ok(()) };
        self.hub.knows_jobs().check().map_err(|refusal| std::io::Error::other(refusal.reason))?;
        save(data_dir, &self.control, memory_bytes, shards)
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

/// Binds a listener to `address`. An error names the `purpose` of the listener.
fn listen(address: SocketAddr, purpose: &'static str) -> Result<std::net::TcpListener, StartError> {
    bind(address).map_err(|source| StartError::Listen { address, purpose, source })
}

fn budget(config: &NodeConfig, shards: NonZeroU16) -> Result<Budget, StartError> {
    let shards = shards.get();
    Budget::new(config.memory_bytes, shards).map_err(|source| StartError::Memory { shards, source })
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
        addresses,
        zone: Zone(config.zone.clone()),
        join: config.join.clone(),
        expect: config.expect,
        copies: config.copies,
        vbuckets: config.vbuckets,
        message_bytes_max: config.message_bytes_max,
        shards: config.shards(),
        data_dir: config.data_dir.clone(),
        predecessors: saved.map(Saved::predecessors).unwrap_or_default(),
        dead_after: config.dead_after,
        tls: config.tls.clone(),
        audit,
    }
}

/// The configuration, state and channels with which the control thread runs the node.
struct Shell {
    config: NodeConfig,
    control: Control,
    standard: StandardServices,
    /// The inboxes of the workers. Empty until the workers run.
    inboxes: Arc<OnceLock<Vec<Inbox>>>,
    client_port: Arc<Port>,
    client_memory: Arc<ClientMemory>,
    data_connections: mpsc::UnboundedReceiver<DataConnection>,
    hub: Arc<Hub>,
    /// The saved copies, until the workers start.
    saved: Option<Saved>,
}

/// The control thread's ends of its channels to running workers.
struct Channels {
    map: watch::Receiver<Arc<ClusterMap>>,
    told: watch::Sender<TopologyResponse>,
    from_workers: mpsc::UnboundedReceiver<FromWorker>,
}

impl Shell {
    fn spawn(
        mut self,
        runtime: Runtime,
        clients: std::net::TcpListener,
        admins: std::net::TcpListener,
        (admin, errands): (Admin, mpsc::UnboundedReceiver<Errand>),
        report: oneshot::Sender<Result<(), StartError>>,
    ) -> Result<(oneshot::Sender<()>, Thread), StartError> {
        let (stop, stopped) = oneshot::channel();
        let run = async move {
            let (Ok(clients), Ok(admins)) =
                (tokio::net::TcpListener::from_std(clients), tokio::net::TcpListener::from_std(admins))
            else {
                tracing::error!("the listeners cannot be registered with the runtime");
                return Vec::new();
            };
            let address = admin.address.clone();
            let admin = Arc::new(admin);
            let _backlogs = AbortOnDrop(tokio::spawn(backlogs::serve(admin.clone(), errands)));
            let serving = tokio::spawn(admin::serve(admins, admin.clone()));
            let _health = AbortOnDrop(tokio::spawn(self.standard.clone().keep_fresh()));
            let _permissions = AbortOnDrop(tokio::spawn(access::keep_fresh(self.config.access.clone())));
            let _fresh = self.config.tls.clone().map(|tls| AbortOnDrop(tokio::spawn(keep_fresh(tls, address))));
            let (mut workers, mut channels) = (Vec::new(), None);
            let running = async {
                let Some((opened, _accepting)) = self.start(clients, report, &mut workers).await else { return };
                self.serve(&admin, channels.insert(opened)).await;
            };
            tokio::select! {
                () = running => {}
                // `Node::drop` sends this message. A dropped sender also stops the node.
                _ = stopped => {}
            }
            self.standard.stop().await;
            for inbox in self.inboxes.get().into_iter().flatten() {
                let _ = inbox.send(ToWorker::Stop);
            }
            // The workers end their open calls now. Pushes among them may need newer maps, so the control plane keeps
            // serving the workers until they have ended.
            let ended = tokio::task::spawn_blocking(move || {
                workers.into_iter().flat_map(|worker: Thread| worker.join().unwrap_or_default()).collect()
            });
            let helping = async {
                if let Some(channels) = &mut channels {
                    self.serve(&admin, channels).await;
                }
                std::future::pending::<std::convert::Infallible>().await
            };
            let shards = tokio::select! {
                shards = ended => shards.unwrap_or_default(),
                never = helping => match never {},
            };
            serving.abort();
            self.control.halt().await;
            shards
        };
        let thread = std::thread::Builder::new().name("broky-control".to_owned()).spawn(move || {
            let shards = runtime.block_on(run);
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            shards
        });
        Ok((stop, thread.map_err(|source| StartError::System { what: "the control thread", source })?))
    }

    /// Waits for a cluster, starts the workers, and starts the task that accepts clients. Returns `None` when the process
    /// cannot register in a cluster, or when the workers cannot start.
    async fn start(
        &mut self,
        clients: tokio::net::TcpListener,
        report: oneshot::Sender<Result<(), StartError>>,
        workers: &mut Vec<Thread>,
    ) -> Option<(Channels, AbortOnDrop)> {
        let saved = self.saved.take();
        let joining = async {
            let me = self.control.registered().await?;
            self.control
                .align_clock(me, |unix_ns| saved.as_ref().map_or(unix_ns, |saved| saved.cluster_ns_at(unix_ns)))
                .await;
            Ok(me)
        };
        let registered = tokio::select! {
            registered = joining => registered,
            never = serve_lobby(&clients, &self.client_port, &self.config, self.standard.clone()) => {
                match never {}
            }
        };
        let me = match registered {
            Ok(me) => me,
            Err(end) => {
                let _ = report.send(Err(StartError::Ended(end)));
                return None;
            }
        };
        let mut map = self.control.map();
        let is_placed =
            |map: &Arc<ClusterMap>| saved.is_some() || map.vbuckets().all(|(_, vbucket)| vbucket.leader.is_some());
        let _ = tokio::time::timeout(PLACEMENT_TIMEOUT, map.wait_for(is_placed)).await;
        let newest = map.borrow_and_update().clone();
        let told = watch::Sender::new(topology(&newest, self.config.message_bytes_max));
        let (to_control, from_workers) = mpsc::unbounded_channel();
        self.hub.note_start(&newest, saved.is_some());
        let shards = self.shards(me, &newest, saved).await;
        let started = shards.and_then(|shards| self.start_workers(shards, &newest, &told, &to_control, workers));
        let has_started = started.is_ok();
        let _ = report.send(started);
        if !has_started {
            return None;
        }
        self.hub.request_round();
        let inboxes = self.inboxes.get().into_iter().flatten().take(workers.len()).cloned().collect();
        let accepting = tokio::spawn(keep_accepting(clients, inboxes, self.client_port.clone()));
        Some((Channels { map, told, from_workers }, AbortOnDrop(accepting)))
    }

    /// Passes maps and links to the workers, and carries out their requests. Returns when the control plane ends.
    async fn serve(&mut self, admin: &Admin, Channels { map, told, from_workers }: &mut Channels) {
        loop {
            tokio::select! {
                changed = map.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let newest = map.borrow_and_update().clone();
                    told.send_replace(topology(&newest, self.config.message_bytes_max));
                    for inbox in self.inboxes.get().into_iter().flatten() {
                        // The send fails when the worker has ended. That worker needs no map any more.
                        let _ = inbox.send(ToWorker::Map(newest.clone()));
                    }
                }
                Some(connection) = self.data_connections.recv() => self.hand_on(connection),
                Some(request) = from_workers.recv() => self.carry_out(admin, request),
            }
        }
    }

    /// Another node has connected to one of this node's shards. Passes the connection to that shard's worker.
    fn hand_on(&self, connection: DataConnection) {
        let hello = connection.hello;
        let inboxes = self.inboxes.get().map(Vec::as_slice).unwrap_or_default();
        match inboxes.get(usize::from(hello.shard)) {
            Some(inbox) => drop(inbox.send(ToWorker::Peer(connection))),
            // Close the connection, because this node's workers have not started yet. The other node will reconnect.
            None if inboxes.is_empty() => {}
            None => tracing::warn!(from = ?hello.from, shard = hello.shard, "a link to a shard that no node has"),
        }
    }

    fn carry_out(&self, admin: &Admin, request: FromWorker) {
        match request {
            FromWorker::FollowerLeft { follower, reason, vbuckets } => {
                admin.announce_follower_left(follower, reason.name(), vbuckets)
            }
            FromWorker::Unreachable { member, how } => self.control.report_unreachable(member, how),
            FromWorker::Propose { command } => {
                let control = self.control.clone();
                tokio::spawn(async move {
                    // The worker needs no answer. It watches the cluster map, and proposes the command again if the map
                    // does not show the change.
                    if let Err(error) = control.propose(command).await {
                        tracing::debug!(%error, "a proposal has no outcome");
                    }
                });
            }
        }
    }

    /// The shard of each worker, with the actions that it has requested so far.
    async fn shards(
        &self,
        me: Member,
        map: &Arc<ClusterMap>,
        saved: Option<Saved>,
    ) -> Result<Vec<(Shard, Outbox)>, StartError> {
        let shards = map.shards().unwrap_or_else(|| self.config.shards());
        if let Some(wanted) = self.config.shards.filter(|wanted| *wanted != shards) {
            tracing::warn!(wanted, shards, "each node has as many shards as the cluster was founded with");
        }
        let memory = budget(&self.config, shards)?;
        let config = |shard| ShardConfig {
            shard: ShardId(shard),
            shards: shards.get(),
            me,
            cluster: map.cluster(),
            vbuckets: map.vbucket_count().unwrap_or(self.config.vbuckets),
            memory: memory.clone(),
            block_bytes_max: ShardConfig::BLOCK_BYTES_MAX_DEFAULT,
        };
        let empty = (0..self.config.threads().max(shards).get())
            .map(|shard| (Shard::new(config(shard)), Outbox::default()))
            .collect();
        match saved {
            Some(saved) => saved.load(map, empty).await,
            None => Ok(empty),
        }
    }

    fn start_workers(
        &self,
        shards: Vec<(Shard, Outbox)>,
        map: &Arc<ClusterMap>,
        told: &watch::Sender<TopologyResponse>,
        to_control: &mpsc::UnboundedSender<FromWorker>,
        workers: &mut Vec<Thread>,
    ) -> Result<(), StartError> {
        let threads = self.config.threads().get();
        let has_own_core = usize::from(threads) <= *CORES;
        if !has_own_core {
            tracing::info!(workers = threads, cores = *CORES, "the node has more workers than cores");
        }
        let in_transit = InTransit::new(self.config.memory_bytes);
        let (senders, receivers): (Vec<_>, Vec<_>) = shards.iter().map(|_| mpsc::unbounded_channel()).unzip();
        let inboxes = self.inboxes.get_or_init(|| senders);
        let serving = Arc::new(AtomicUsize::new(inboxes.len()));
        let config = |shard: &Shard| WorkerConfig {
            shard: shard.config().clone(),
            has_own_core,
            serving: serving.clone(),
            in_transit: in_transit.clone(),
            client_memory: self.client_memory.clone(),
            message_bytes_max: self.config.message_bytes_max,
            inboxes: inboxes.clone(),
            topology: told.subscribe(),
            map: map.clone(),
            to_control: to_control.clone(),
            group_idle: self.config.group_idle,
            dialler: self.control.dialler(),
            cluster_time: self.control.cluster_time(),
            access: self.config.access.clone(),
            hub: self.hub.clone(),
        };
        let mut by_thread = BTreeMap::<u16, Vec<_>>::new();
        for ((number, inbox), (shard, out)) in (0..).zip(receivers).zip(shards) {
            let gateway = ClientPort::new(&self.config, self.standard.clone(), threads);
            by_thread.entry(number % threads).or_default().push(Start {
                config: config(&shard),
                shard,
                out,
                gateway,
                inbox,
            });
        }
        for (number, group) in by_thread {
            let thread = crate::worker::spawn(number.into(), group);
            workers.push(thread.map_err(|source| StartError::System { what: "a worker thread", source })?);
        }
        Ok(())
    }
}

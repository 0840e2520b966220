//! The control thread: waits for a cluster, starts the workers, serves their requests, and stops them.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread::JoinHandle;
use std::time::Duration;

use broky_control::{Control, DataConnection};
use broky_host::topology::topology;
use broky_net::port::Port;
use broky_proto::id::Member;
use broky_proto::v1::TopologyResponse;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use broky_shard::{Budget, Outbox, Shard, ShardConfig, ShardId};
use futures_util::future::{FutureExt as _, join_all};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot, watch};

use crate::access;
use crate::access::certificate::keep_fresh;
use crate::admin::{self, Admin};
use crate::config::{NodeConfig, StartError};
use crate::exchange::{Exchange, Workers};
use crate::facts::{Facts, definitions};
use crate::gateway::{ClientPort, StandardServices, serve_lobby};
use crate::helpers::task::{AbortOnDrop, spawn};
use crate::memory::account::Account;
use crate::memory::limits::MemoryLimit;
use crate::memory::process::{Guard, note_transfer};
use crate::node::accept::keep_accepting;
use crate::platform::CORES;
use crate::saved::{Saved, keep_reporting, keep_room};
use crate::threads::Running;
use crate::worker::{Ended, Errand, Errands, FromWorker, InTransit, SharedLinks, Start, ToWorker, WorkerConfig};

/// How long a starting node waits for every vbucket to get a leader. After that time, the node serves clients anyway,
/// because some vbuckets may stay leaderless until more nodes have started.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the remaining tasks of the control thread may take when the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// A thread that returns the shards which it or its workers have run.
pub(crate) type Thread = JoinHandle<Vec<Shard>>;

/// The configuration, state and channels with which the control thread runs the node.
pub(crate) struct Shell {
    pub(crate) config: NodeConfig,
    pub(crate) control: Control,
    pub(crate) standard: StandardServices,
    pub(crate) workers: Workers,
    pub(crate) client_port: Arc<Port>,
    pub(crate) account: Arc<Account>,
    /// The listener of `--mqtt-listen`, until the workers start.
    pub(crate) second_listener: Option<std::net::TcpListener>,
    pub(crate) data_connections: mpsc::UnboundedReceiver<DataConnection>,
    pub(crate) facts: Arc<Facts>,
    pub(crate) exchange: Arc<Exchange>,
    pub(crate) errands: Errands,
    /// The saved copies, until the workers start.
    pub(crate) saved: Option<Saved>,
}

/// The control thread's ends of its channels to running workers.
struct Channels {
    map: watch::Receiver<Arc<ClusterMap>>,
    told: watch::Sender<TopologyResponse>,
    from_workers: mpsc::UnboundedReceiver<FromWorker>,
}

impl Shell {
    pub(crate) fn spawn(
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
            answer_peers(&self.control, &self.exchange, &admin);
            let _exchange = AbortOnDrop(spawn(self.exchange.clone().run(errands)));
            let _facts = AbortOnDrop(spawn(keep_facts(self.facts.clone(), self.control.clone(), self.workers.clone())));
            // The admin port of a temporary node would show a saved file to other users.
            let is_temporary = self.saved.as_ref().is_some_and(|saved| saved.ancestor().is_some());
            let serving = spawn(admin::serve((!is_temporary).then_some(admins), admin.clone()));
            let _health = AbortOnDrop(spawn(self.standard.clone().keep_fresh()));
            let _permissions = AbortOnDrop(spawn(access::keep_fresh(self.config.access.clone())));
            let _fresh = self.config.tls.clone().map(|tls| AbortOnDrop(spawn(keep_fresh(tls, address))));
            let mut workers = None;
            let mut channels = None;
            let running = async {
                let Some((opened, _accepting)) = self.start(clients, report, &mut workers).await else { return };
                let report_kept = |directory| AbortOnDrop(spawn(keep_reporting(directory, self.control.map())));
                let _kept = self.config.data_dir.clone().map(report_kept);
                let _room = self.config.data_dir.clone().map(|directory| AbortOnDrop(spawn(keep_room(directory))));
                self.serve(&admin, channels.insert(opened)).await;
            };
            tokio::select! {
                () = running => {}
                // `Node::drop` sends this message. A dropped sender also stops the node.
                _ = stopped => {}
            }
            self.standard.stop().await;
            self.workers.send_to_all(|| ToWorker::Stop);
            // The workers end their open calls now. Pushes among them may need newer maps, so the control plane keeps
            // serving the workers until they have ended.
            let ended = tokio::task::spawn_blocking(move || {
                workers.into_iter().flat_map(Running::join).map(Ended::into_shard).collect()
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
            self.exchange.until_losses_are_recorded().await;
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
        workers: &mut Option<Running<Ended>>,
    ) -> Option<(Channels, AbortOnDrop)> {
        let saved = self.saved.take();
        let joining = async {
            let me = self.control.registered().await?;
            let previous = self.control.previous_boot();
            let cluster = self.control.map().borrow().cluster();
            self.control.align_clock(me, saved.as_ref().and_then(|saved| saved.stop_of(cluster))).await?;
            Ok((me, previous))
        };
        let registered = tokio::select! {
            registered = joining => registered,
            never = serve_lobby(&clients, &self.client_port, &self.config, self.standard.clone()) => {
                match never {}
            }
        };
        let (me, previous) = match registered {
            Ok(registered) => registered,
            Err(end) => {
                let _ = report.send(Err(StartError::Ended(end)));
                return None;
            }
        };
        let mut map = self.control.map();
        // A temporary node has founded its cluster, and can load a copy only when the vbucket is placed.
        let is_returning = saved.as_ref().is_some_and(|saved| saved.ancestor().is_none());
        let is_placed =
            |map: &Arc<ClusterMap>| is_returning || map.vbuckets().all(|(_, vbucket)| vbucket.leader.is_some());
        let _ = tokio::time::timeout(PLACEMENT_TIMEOUT, map.wait_for(is_placed)).await;
        let newest = map.borrow_and_update().clone();
        let told = watch::Sender::new(topology(&newest, self.config.message_bytes_max));
        let (to_control, from_workers) = mpsc::unbounded_channel();
        self.exchange.note_start(&newest, saved.is_some());
        let shards = self.shards(me, previous, &newest, saved).await;
        let started = shards.and_then(|shards| self.start_workers(shards, &newest, &told, &to_control, workers));
        let has_started = started.is_ok();
        let _ = report.send(started);
        if !has_started {
            return None;
        }
        self.exchange.allowances().request_round();
        let inboxes: Vec<_> = self.workers.inboxes().iter().take(self.config.threads().get().into()).cloned().collect();
        let second = self.second_listener.take().map(tokio::net::TcpListener::from_std);
        let second =
            second.and_then(|it| it.map_err(|error| tracing::error!(%error, "--mqtt-listen does not work")).ok());
        let accept = |listener| keep_accepting(listener, inboxes.clone(), self.client_port.clone());
        let accepting = spawn(join_all([clients].into_iter().chain(second).map(accept)).map(drop));
        Some((Channels { map, told, from_workers }, AbortOnDrop(accepting)))
    }

    /// Passes maps and links to the workers, and carries out their requests. Returns when the control plane ends.
    async fn serve(&mut self, admin: &Admin, Channels { map, told, from_workers }: &mut Channels) {
        let mut cut_off = self.control.cut_off();
        cut_off.mark_changed();
        loop {
            tokio::select! {
                changed = map.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let newest = map.borrow_and_update().clone();
                    told.send_replace(topology(&newest, self.config.message_bytes_max));
                    self.workers.send_to_all(|| ToWorker::Map(newest.clone()));
                }
                Ok(()) = cut_off.changed() => {
                    let reach = cut_off.borrow_and_update().clone();
                    self.workers.send_to_all(|| ToWorker::CutOff(reach.clone()));
                }
                Some(connection) = self.data_connections.recv() => self.hand_on(connection),
                Some(request) = from_workers.recv() => self.carry_out(admin, request),
            }
        }
    }

    /// Another node has connected to one of this node's shards. Passes the connection to that shard's worker.
    fn hand_on(&self, connection: DataConnection) {
        let hello = connection.hello;
        let inboxes = self.workers.inboxes();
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
            FromWorker::ForwardEnded => self.control.note_failed_call(),
            FromWorker::Propose { command } => {
                let control = self.control.clone();
                spawn(async move {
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
        previous: Option<BootId>,
        map: &Arc<ClusterMap>,
        saved: Option<Saved>,
    ) -> Result<Vec<(Shard, Outbox)>, StartError> {
        let shards = map.shards().unwrap_or_else(|| self.config.shards());
        if let Some(wanted) = self.config.shards.filter(|wanted| *wanted != shards) {
            tracing::warn!(wanted, shards, "each node has as many shards as the cluster was founded with");
        }
        if let Some(advised) = self.config.advised_shards(shards) {
            tracing::warn!(shards, advised, "this node has cores for more shards than the cluster was founded with");
        }
        let kept_bytes_max = MemoryLimit::current().map_or(usize::MAX, |limit| limit.most_for_kept());
        let memory = budget(&self.config, shards)?.with_copy_report(note_transfer);
        memory.fit_into(memory.limit_bytes(), kept_bytes_max);
        if let Some(release) = self.config.release_memory {
            Guard::install(
                release,
                self.config.threads().get().into(),
                memory.clone(),
                self.account.clone(),
                self.facts.shortages.clone(),
            );
        }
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
            .map(|shard| {
                let mut shard = Shard::new(config(shard));
                // Saved values must load into their shares, or they would compete for the common room.
                shard.set_quotas(self.config.access.quotas());
                shard.await_gates();
                (shard, Outbox::default())
            })
            .collect();
        match saved {
            Some(saved) => saved.load(map, previous, empty).await,
            None => Ok(empty),
        }
    }

    fn start_workers(
        &self,
        shards: Vec<(Shard, Outbox)>,
        map: &Arc<ClusterMap>,
        told: &watch::Sender<TopologyResponse>,
        to_control: &mpsc::UnboundedSender<FromWorker>,
        workers: &mut Option<Running<Ended>>,
    ) -> Result<(), StartError> {
        let threads = self.config.threads().get();
        if usize::from(threads) > *CORES {
            tracing::info!(workers = threads, cores = *CORES, "the node has more workers than cores");
        }
        let in_transit = InTransit::new(self.config.memory_bytes);
        let (senders, receivers): (Vec<_>, Vec<_>) = shards.iter().map(|_| crate::threads::mailbox::open()).unzip();
        self.workers.start(senders);
        let inboxes = self.workers.inboxes();
        let serving = Arc::new(AtomicUsize::new(inboxes.len()));
        let shared_links = SharedLinks::default();
        let mqtt_traffic = Arc::new(crate::worker::MqttTraffic::new(inboxes.len()));
        let config = |shard: &Shard| WorkerConfig {
            shard: shard.config().clone(),
            serving: serving.clone(),
            stop_timeout: self.config.stop_timeout,
            in_transit: in_transit.clone(),
            account: self.account.clone(),
            message_bytes_max: self.config.message_bytes_max,
            inboxes: inboxes.to_vec(),
            topology: told.subscribe(),
            map: map.clone(),
            to_control: to_control.clone(),
            group_idle: self.config.group_idle,
            mqtt_queue_bytes_max: self.config.mqtt_queue_bytes_max,
            mqtt_session_max: self.config.mqtt_session_max,
            mqtt_order: self.config.mqtt_order.clone(),
            mqtt_traffic: mqtt_traffic.clone(),
            dialler: self.control.dialler(),
            shared_links: shared_links.clone(),
            cluster_time: self.control.cluster_time(),
            access: self.config.access.clone(),
            harness: self.config.harness.clone(),
            facts: self.facts.clone(),
            allowances: self.exchange.allowances().clone(),
            errands: self.errands.clone(),
        };
        let mains = receivers.into_iter().zip(shards).map(|(inbox, (shard, out))| {
            let gateway = ClientPort::new(&self.config, self.standard.clone(), threads);
            crate::worker::run(Start { config: config(&shard), shard, out, gateway, inbox })
        });
        let pace = crate::threads::Pace { always_moves: self.config.always_moves, busy_polls: self.config.busy_polls };
        let running = crate::threads::run(threads.into(), pace, mains);
        *workers = Some(running.map_err(|source| StartError::System { what: "a worker thread", source })?);
        Ok(())
    }
}

/// Passes each question of another node to the exchange or to the admin's reports.
fn answer_peers(control: &Control, exchange: &Arc<Exchange>, admin: &Arc<Admin>) {
    // Both own the control plane, which owns the handler. With strong references, none of them would ever be dropped.
    let exchange = Arc::downgrade(exchange);
    let admin = Arc::downgrade(admin);
    control.answer_reports(Box::new(move |question| {
        let exchange = exchange.upgrade();
        let admin = admin.upgrade();
        Box::pin(async move {
            match serde_json::from_slice(&question) {
                Ok(question) => exchange?.answer(question).await,
                Err(_) => admin?.report(serde_json::from_slice(&question).ok()?).await,
            }
        })
    }));
}

/// Reloads the time zones, and writes the definitions of groups. Never returns.
async fn keep_facts(facts: Arc<Facts>, control: Control, workers: Workers) {
    let ask_workers = || workers.ask_all(ToWorker::Definitions);
    tokio::join!(facts.zones.keep_reloading(), definitions::keep_writing(&facts.definitions, &control, ask_workers));
}

pub(crate) fn budget(config: &NodeConfig, shards: NonZeroU16) -> Result<Budget, StartError> {
    let shards = shards.get();
    Budget::new(config.memory_bytes, shards).map_err(|source| StartError::Memory { shards, source })
}

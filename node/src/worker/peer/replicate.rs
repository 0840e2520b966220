//! A worker's view of the cluster: its map, its replication links to other nodes, and its requests to the control
//! plane.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atomic_refcell::AtomicRefCell;
use broky_control::{DataConnection, DialError, Dialler, NoAnswer};
use broky_net::http2::WindowBudget;
use broky_proto::id::Member;
use broky_proto::peer::{Hello, Purpose};
use broky_proto::replicate::{decode_to_follower, decode_to_leader};
use broky_proto::time::Timestamp;
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use broky_shard::{DepartureReason, IDLE_PERIOD, InboundId, NOTICE_DELAY, Outbox, SessionId, ShardId, TICK};
use bytes::Bytes;
use tokio::sync::{Notify, mpsc, oneshot};

use super::links::Links;
use super::notices::Notices;
use super::outbound::Route;
use super::{FrameQueue, Method, Outbound};
use crate::threads::{Cell, spawn};
use crate::worker::mqtt::Mqtt;
use crate::worker::{Groups, OnDrop, Worker, WorkerConfig, peer};

/// A request of a worker to the control thread.
#[derive(Debug)]
pub(crate) enum FromWorker {
    /// Propose this command to the control plane.
    Propose { command: Command },
    /// The worker cannot reach the process `member`. Check whether that process is gone.
    Unreachable { member: Member, how: NoAnswer },
    /// Publish that the shard removes the node with this name from ISRs.
    FollowerLeft { follower: String, reason: DepartureReason, vbuckets: usize },
}

/// Time that another node has to answer a connection attempt.
const DIAL_TIMEOUT: Duration = Duration::from_millis(800);
/// How many other nodes a worker asks at once to carry a connection.
const VIAS_MAX: usize = 3;

/// One open replication stream, to a follower or from a leader.
struct Stream {
    queue: FrameQueue,
    /// The task that reads the stream ends when this sender is dropped.
    _ended: oneshot::Sender<()>,
}

/// The cluster map of a worker, and its links to other nodes.
pub(crate) struct Peers {
    started: Instant,
    me: Member,
    /// The template for the first message on each connection that this worker opens. [`Peers::open_at`] sets the target
    /// process and shard.
    hello: Hello,
    map: AtomicRefCell<Arc<ClusterMap>>,
    to_control: mpsc::UnboundedSender<FromWorker>,
    /// The replication links to followers.
    links: Links,
    sessions: AtomicRefCell<BTreeMap<SessionId, Stream>>,
    inbound: AtomicRefCell<BTreeMap<InboundId, Stream>>,
    next_id: Cell<u64>,
    /// Wakes [`Worker::keep_ticking`] when a link has opened or closed, or when the shard may want other links.
    pub(crate) links_changed: Notify,
    /// Whether [`Worker::keep_ticking`] sleeps longer than usual, because the shard is idle.
    pub(crate) is_idle: Cell<bool>,
    /// Wakes [`Worker::keep_noticing`] when the high watermark has moved.
    has_late_notices: Notify,
    pub(super) dialler: Dialler,
    pub(crate) windows: WindowBudget,
    pub(crate) notices: Notices,
}

impl Peers {
    pub(crate) fn new(config: &WorkerConfig) -> Self {
        let shard = &config.shard;
        let (cluster, from) = (Some(shard.cluster), Some(shard.me));
        Self {
            started: Instant::now(),
            me: shard.me,
            hello: Hello { purpose: Purpose::Data, shard: shard.shard.0, cluster, from, to: None },
            map: AtomicRefCell::default(),
            to_control: config.to_control.clone(),
            dialler: config.dialler.clone(),
            windows: config.in_transit.windows.clone(),
            notices: Notices::default(),
            links: Links::default(),
            sessions: AtomicRefCell::default(),
            inbound: AtomicRefCell::default(),
            // Ids start at 1, because 0 is a placeholder. An outgoing stream sends its id in the `broky-serial` header,
            // and the receiver uses 0 when this header is missing.
            next_id: Cell::new(1),
            links_changed: Notify::new(),
            is_idle: Cell::new(false),
            has_late_notices: Notify::new(),
        }
    }

    /// This worker's monotonic clock. Its initial value is 24 hours, so that subtracting a long period does not
    /// underflow.
    pub(crate) fn now(&self) -> Timestamp {
        self.time_of(Instant::now())
    }

    fn time_of(&self, at: Instant) -> Timestamp {
        Timestamp(0).plus(Duration::from_secs(86_400) + at.duration_since(self.started))
    }

    /// The next unused id, for streams and sessions.
    fn next_id(&self) -> u64 {
        self.next_id.replace(self.next_id.get() + 1)
    }

    /// Opens a stream to the process `member`. The stream goes to the worker that has this worker's shard number.
    /// `None` when the cluster map no longer lists the process, because its node has restarted or was removed.
    pub(crate) async fn open(
        &self,
        member: Member,
        method: Method,
        queue: &FrameQueue,
    ) -> Option<Result<Outbound, DialError>> {
        self.open_at(member, ShardId(self.hello.shard), method, queue).await
    }

    /// Like [`Peers::open`], but `shard` selects the worker in the other process.
    pub(crate) async fn open_at(
        &self,
        member: Member,
        shard: ShardId,
        method: Method,
        queue: &FrameQueue,
    ) -> Option<Result<Outbound, DialError>> {
        let map = self.map();
        let address = &map.node(member.node).filter(|node| node.incarnation == member.incarnation)?.addresses.peer;
        let hello = Hello { to: Some(member), shard: shard.0, ..self.hello };
        let serial = self.next_id();
        // Only a direct link may keep a follower in sync. Otherwise each commit would depend on a third node.
        let vias = if method == Method::Replicate { Vec::new() } else { self.vias(member, serial) };
        let route =
            Route { dialler: self.dialler.clone(), address: address.clone(), hello, vias, timeout: DIAL_TIMEOUT };
        let opened = route.open(method, serial, method.window(&self.windows), queue).await;
        Some(opened.inspect_err(|error| tracing::debug!(%member, %address, %error, "a node cannot be reached")))
    }

    /// The addresses of some living nodes that can carry a connection to `member`. Another `turn` selects other nodes.
    fn vias(&self, member: Member, turn: u64) -> Vec<String> {
        let map = self.map();
        let others = map.nodes().filter(|(id, _)| map.alive(*id).is_some_and(|it| it != self.me && it != member));
        let mut others: Vec<_> = others.collect();
        others.sort_by_key(|(id, _)| crc32fast::hash(&(turn + u64::from(id.0)).to_le_bytes()));
        others.iter().take(VIAS_MAX).map(|(_, node)| node.addresses.peer.clone()).collect()
    }

    /// Reports to the control plane that a process cannot be reached. `is_refused` is true when nothing listens on its
    /// port any more.
    pub(crate) fn report_unreachable(&self, member: Member, is_refused: bool) {
        let how = if is_refused { NoAnswer::Refused } else { NoAnswer::Silent };
        // The control thread outlives the workers, so this send succeeds.
        let _ = self.to_control.send(FromWorker::Unreachable { member, how });
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone()
    }

    /// Unlike [`Peers::map`], this writes to no counter that other workers share.
    pub(crate) fn borrowed_map(&self) -> atomic_refcell::AtomicRef<'_, Arc<ClusterMap>> {
        self.map.borrow()
    }

    /// The name of the node to which a process belongs.
    pub(crate) fn name_of(&self, member: Member) -> String {
        self.map.borrow().name_of(member.node).to_owned()
    }

    /// Carries out the actions of the shard that concern followers, leaders and the control plane.
    pub(crate) fn dispatch(&self, outbox: &mut Outbox) {
        for (id, frame) in outbox.to_followers.drain(..) {
            if let Some(stream) = self.sessions.borrow().get(&id) {
                stream.queue.push(frame);
            }
        }
        if std::mem::take(&mut outbox.has_late_notices) {
            self.has_late_notices.notify_one();
        }
        for (id, frame) in outbox.to_leaders.drain(..) {
            if let Some(stream) = self.inbound.borrow().get(&id) {
                stream.queue.push(frame);
            }
        }
        for id in outbox.close_sessions.drain(..) {
            self.sessions.borrow_mut().remove(&id);
        }
        for (id, reason) in outbox.close_inbound.drain(..) {
            tracing::debug!(reason, "a leader's link is closed");
            self.inbound.borrow_mut().remove(&id);
        }
        for event in outbox.link_notices.drain(..).filter_map(|notice| self.notices.handle(notice, &self.map())) {
            drop(self.to_control.send(event));
        }
        let propose = |command| drop(self.to_control.send(FromWorker::Propose { command }));
        let leader = self.me;
        if !outbox.proposals.isr_changes.is_empty() {
            propose(Command::AlterIsr { leader, changes: std::mem::take(&mut outbox.proposals.isr_changes) });
        }
        if !outbox.proposals.resign.is_empty() {
            propose(Command::Resign { leader, vbuckets: std::mem::take(&mut outbox.proposals.resign) });
        }
        for (vbucket, epoch, end) in outbox.proposals.extend.drain(..) {
            propose(Command::ExtendLineage { leader, vbucket, epoch, end });
        }
        for node in std::mem::take(&mut outbox.proposals.undrain) {
            propose(Command::Undrain { node });
        }
    }
}

impl Worker {
    /// Applies a newer cluster map.
    pub(crate) fn take_map(self: &Arc<Self>, map: Arc<ClusterMap>) {
        self.act(|shard, out| {
            shard.handle_map(&map, out);
            // This function starts the groups itself, when the worker has the shard's map.
            out.has_recovered = false;
        });
        *self.peers.map.borrow_mut() = map.clone();
        self.route(|router, out| router.handle_map(self.peers.now(), &map, out));
        self.prune_forwards();
        Groups::of(self).handle_map();
        Mqtt::of(self).handle_map();
        self.link_followers();
        self.link_upstreams();
        self.peers.links_changed.notify_one();
    }

    /// Starts the groups and MQTT hosts of the vbuckets that the shard has opened.
    pub(crate) fn handle_recovered(self: &Arc<Self>) {
        Groups::of(self).handle_map();
        Mqtt::of(self).handle_map();
    }

    /// Opens the links to the followers that the shard wants to reach, and closes the links to all other followers.
    fn link_followers(self: &Arc<Self>) {
        let shard = self.shard.read();
        let keep = |member| self.clone().keep_link(member, Method::Replicate, Self::lead);
        self.peers.links.update(shard.wanted_sessions(), keep);
    }

    /// Replicates to a follower until its stream ends.
    async fn lead(self: &Arc<Self>, member: Member, mut stream: Outbound, queue: FrameQueue) {
        let id = SessionId(self.peers.next_id());
        let _link = self.peers.dialler.data_links.add(member, stream.traffic.clone());
        let (ended, mut is_ended) = oneshot::channel();
        self.peers.sessions.borrow_mut().insert(id, Stream { queue, _ended: ended });
        let guard = OnDrop(|| {
            self.peers.sessions.borrow_mut().remove(&id);
            self.shard.write().handle_session_closed(self.peers.now(), id, false);
            self.peers.links_changed.notify_one();
        });
        let now = self.peers.now();
        self.act(|shard, out| shard.handle_session_open(now, id, member, out));
        self.peers.links_changed.notify_one();
        let is_broken = loop {
            let message = tokio::select! {
                biased;
                _ = &mut is_ended => break false,
                message = stream.next() => message,
            };
            let Some(message) = message else { break true };
            let now = self.peers.now();
            let taken = message
                .and_then(decode_to_leader)
                .and_then(|frame| self.act(|shard, out| shard.handle_to_leader(now, id, frame, out)));
            if let Err(error) = taken {
                tracing::warn!(follower = self.peers.name_of(member), %error, "a follower breaks the protocol");
                break false;
            }
        };
        drop(guard);
        if is_broken {
            // Only log the break, because a broken link does not prove that the follower is dead. `keep_link`
            // reconnects, and reports the follower to the control plane if that fails.
            tracing::info!(follower = self.peers.name_of(member), "the link to a follower broke");
        }
    }

    /// Serves a connection that another node has opened to this worker, for example to replicate blocks or forward
    /// pushes.
    pub(crate) fn serve_peer(self: &Arc<Self>, connection: DataConnection) {
        let DataConnection { stream, hello, permit } = connection;
        let (Some(leader), Ok(stream)) = (hello.from, stream.attach()) else { return };
        let served = peer::serve(self.clone(), leader, stream);
        spawn(async move {
            served.await;
            drop(permit);
        });
    }

    /// Registers a replication stream from a leader. The returned channel completes when the shard closes the stream.
    pub(crate) fn open_inbound(
        self: &Arc<Self>,
        leader: Member,
        queue: FrameQueue,
    ) -> (InboundId, oneshot::Receiver<()>) {
        let id = InboundId(self.peers.next_id());
        let (ended, is_ended) = oneshot::channel();
        self.peers.inbound.borrow_mut().insert(id, Stream { queue, _ended: ended });
        self.act(|shard, out| shard.handle_inbound_open(id, leader, out));
        self.peers.links_changed.notify_one();
        (id, is_ended)
    }

    /// Handles a replication frame that a leader has sent.
    pub(crate) fn take_from_leader(self: &Arc<Self>, id: InboundId, message: Bytes) -> Result<(), String> {
        let frame = decode_to_follower(message).map_err(|error| error.to_string())?;
        let now = self.peers.now();
        self.act(|shard, out| shard.handle_to_follower(now, id, frame, out)).map_err(|error| error.to_string())
    }

    /// Forgets a stream on which a leader has replicated to this worker, and notifies the shard.
    pub(crate) fn close_inbound(&self, id: InboundId) {
        self.peers.inbound.borrow_mut().remove(&id);
        self.shard.write().handle_inbound_closed(id);
    }

    /// Sends the new high watermarks to the followers that have no subscribers, `NOTICE_DELAY` after a commit. The
    /// delay often saves a frame: when another block goes to the follower in the meantime, that block carries the high
    /// watermarks.
    pub(crate) async fn keep_noticing(self: Arc<Self>) {
        loop {
            self.peers.has_late_notices.notified().await;
            tokio::time::sleep(NOTICE_DELAY).await;
            self.act(|shard, out| shard.send_late_notices(out));
        }
    }

    /// Wakes [`Worker::keep_ticking`] from its long sleep when an idle shard has work again.
    pub(crate) fn resume_ticks(&self) {
        if self.peers.is_idle.get() && self.shard.read().tick_pause() < IDLE_PERIOD {
            self.peers.is_idle.set(false);
            self.shard.write().handle_time(self.peers.now());
            self.peers.links_changed.notify_one();
        }
    }

    /// Runs the shard's periodic check, which times out links and updates ISRs.
    pub(crate) async fn keep_ticking(self: Arc<Self>) {
        loop {
            let pause = self.shard.read().tick_pause();
            self.peers.is_idle.set(pause == IDLE_PERIOD);
            let mut due = self.peers.now().plus(pause);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = self.peers.links_changed.notified(), if pause > TICK => {
                    due = self.peers.now().plus(TICK);
                    tokio::time::sleep(TICK).await;
                }
            }
            self.peers.is_idle.set(false);
            let now = self.peers.now();
            for (member, at) in self.peers.dialler.data_links.heard() {
                self.shard.write().note_heard(self.peers.time_of(at.into_std()), member);
            }
            self.act(|shard, out| shard.handle_tick(now, due, out));
        }
    }
}

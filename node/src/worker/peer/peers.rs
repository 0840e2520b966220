//! A worker's view of the cluster: its map, its way to other nodes, and its requests to the control plane.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atomic_refcell::AtomicRefCell;
use broky_control::{DialError, Dialler, NoAnswer};
use broky_net::http2::WindowBudget;
use broky_net::tls::Stream;
use broky_proto::id::Member;
use broky_proto::peer::{Hello, Purpose};
use broky_proto::time::Timestamp;
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use broky_shard::{DepartureReason, Outbox, ShardId};
use tokio::sync::{Notify, mpsc};

use super::notices::Notices;
use super::outbound::Route;
use super::pool::{Callee, Pool};
use super::shared::{ShareId, SharedLinks};
use super::{FrameQueue, Method, Outbound};
use crate::threads::{Cell, Flag, task_time};
use crate::worker::surroundings::Clock;
use crate::worker::{WorkerConfig, take_each};

/// A request of a worker to the control thread.
#[derive(Debug)]
pub(crate) enum FromWorker {
    /// Propose this command to the control plane.
    Propose { command: Command },
    /// The worker cannot reach the process `member`. Check whether that process is gone.
    Unreachable { member: Member, how: NoAnswer },
    /// A link that forwards pushes has ended.
    ForwardEnded,
    /// Publish that the shard removes the node with this name from ISRs.
    FollowerLeft { follower: String, reason: DepartureReason, vbuckets: usize },
}

/// Time that another node has to answer a connection attempt.
const DIAL_TIMEOUT: Duration = Duration::from_millis(800);
/// How many other nodes a worker asks at once to carry a connection.
const VIAS_MAX: usize = 3;

/// The cluster map of a worker, and its links to other nodes.
pub(crate) struct Peers {
    clock: Clock,
    pub(super) me: Member,
    /// The template for the first message on each connection that this worker opens. [`Peers::open_at`] sets the target
    /// process and shard.
    hello: Hello,
    map: AtomicRefCell<Arc<ClusterMap>>,
    to_control: mpsc::UnboundedSender<FromWorker>,
    next_id: Cell<u64>,
    /// Wakes `Worker::keep_ticking` when a link has opened or closed, or when the shard may want other links.
    pub(crate) links_changed: Notify,
    /// Whether `Worker::keep_ticking` sleeps longer than usual, because the shard is idle.
    pub(crate) is_idle: Flag,
    /// Wakes `Worker::keep_noticing` when the high watermark has moved.
    pub(crate) has_late_notices: Notify,
    pub(crate) dialler: Dialler,
    pub(super) shared: SharedLinks,
    pool: Pool,
    pub(crate) windows: WindowBudget,
    pub(crate) notices: Notices,
}

impl Peers {
    pub(in crate::worker) fn new(config: &WorkerConfig, clock: Clock) -> Self {
        let shard = &config.shard;
        let (cluster, from) = (Some(shard.cluster), Some(shard.me));
        Self {
            clock,
            me: shard.me,
            hello: Hello { purpose: Purpose::Data, shard: shard.shard.0, cluster, from, to: None },
            map: AtomicRefCell::default(),
            to_control: config.to_control.clone(),
            dialler: config.dialler.clone(),
            shared: config.shared_links.clone(),
            pool: Pool::default(),
            windows: config.in_transit.windows.clone(),
            notices: Notices::default(),
            // Ids start at 1, because 0 is a placeholder. An outgoing stream sends its id in the `broky-serial` header,
            // and the receiver uses 0 when this header is missing.
            next_id: Cell::new(1),
            links_changed: Notify::new(),
            is_idle: Flag::default(),
            has_late_notices: Notify::new(),
        }
    }

    /// This worker's monotonic clock.
    pub(crate) fn now(&self) -> Timestamp {
        self.time_of(Instant::now())
    }

    /// The time at which the running task began. Cheaper than [`Peers::now`], for the path of each message.
    pub(crate) fn task_time(&self) -> Timestamp {
        self.time_of(task_time())
    }

    pub(crate) fn time_of(&self, at: Instant) -> Timestamp {
        self.clock.time_of(at)
    }

    /// The next unused id, for streams and sessions.
    pub(super) fn next_id(&self) -> u64 {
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
        self.open_with(member, shard, method, None, queue).await
    }

    /// Like [`Peers::open_at`], but on a [lasting connection](super::pool).
    ///
    /// The first attempt may be abandoned. So `queue` must return a new queue each time, or one that stays empty until the stream is open.
    pub(crate) async fn open_pooled(
        &self,
        callee @ (member, shard, method): Callee,
        queue: impl Fn() -> FrameQueue,
    ) -> Option<Result<Outbound, DialError>> {
        if let Some(connection) = self.pool.find(callee) {
            match connection.reuse(self.next_id(), &queue()).await {
                Some(stream) => return Some(Ok(stream)),
                None => self.pool.retire(callee),
            }
        }
        let opened = self.open_at(member, shard, method, &queue()).await?;
        Some(opened.inspect(|stream| self.pool.add(callee, stream.connection())))
    }

    /// Like [`Peers::open_at`], and offers this number for the stream on the shared connection.
    pub(super) async fn open_with(
        &self,
        member: Member,
        shard: ShardId,
        method: Method,
        share: Option<ShareId>,
        queue: &FrameQueue,
    ) -> Option<Result<Outbound, DialError>> {
        let address = self.address_of(member)?;
        let serial = self.next_id();
        let route = Route {
            dialler: self.dialler.clone(),
            address: address.clone(),
            hello: Hello { to: Some(member), shard: shard.0, ..self.hello },
            // Only a direct link may keep a follower in sync. Otherwise each commit would depend on a third node.
            vias: if method == Method::Replicate { Vec::new() } else { self.vias(member, serial) },
            share,
            timeout: DIAL_TIMEOUT,
        };
        let opened = async { route.dial(method, method.window(&self.windows)).await?.open(serial, queue).await }.await;
        Some(opened.inspect_err(|error| tracing::debug!(%member, %address, %error, "a node cannot be reached")))
    }

    /// Dials the shared connection to `member`.
    pub(super) async fn dial_shared(&self, member: Member) -> Option<Stream> {
        let hello = Hello { purpose: Purpose::Shared, to: Some(member), ..self.hello };
        let greeted = self.dialler.greet_around(&self.address_of(member)?, &hello, &[], DIAL_TIMEOUT).await;
        greeted.ok().map(|(stream, _)| stream)
    }

    /// `None` when the cluster map no longer lists the process.
    fn address_of(&self, member: Member) -> Option<String> {
        let map = self.map();
        Some(map.node(member.node).filter(|node| node.incarnation == member.incarnation)?.addresses.peer.clone())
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

    /// Makes the raft leader test all links. Its pulses are small and dialled by itself, so they pass many faults.
    pub(crate) fn report_forward_end(&self) {
        // The control thread outlives the workers, so this send succeeds.
        let _ = self.to_control.send(FromWorker::ForwardEnded);
    }

    pub(crate) fn set_map(&self, map: Arc<ClusterMap>) {
        *self.map.borrow_mut() = map;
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

    /// Carries out the actions of the shard that concern timers and the control plane.
    pub(crate) fn dispatch(&self, outbox: &mut Outbox) {
        if std::mem::take(&mut outbox.has_late_notices) {
            self.has_late_notices.notify_one();
        }
        take_each(&mut outbox.link_notices, |notice| {
            if let Some(event) = self.notices.handle(notice, &self.map()) {
                drop(self.to_control.send(event));
            }
        });
        if !outbox.proposals.is_empty() {
            for command in std::mem::take(&mut outbox.proposals).into_commands(self.me) {
                drop(self.to_control.send(FromWorker::Propose { command }));
            }
        }
    }
}

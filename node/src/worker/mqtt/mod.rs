//! Drives the worker's [`Broker`], which makes all decisions about MQTT. The driver passes inputs to it, and carries out its
//! [`actions`]. Without MQTT clients, only a new cluster map wakes the driver.

mod actions;
mod links;
mod notes;
mod traffic;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use atomic_refcell::{AtomicRef, AtomicRefCell};
use broky_host::mqtt::ShardNode;
use broky_host::shard_view::MappedShard;
use broky_mqtt::{
    Broker, Cluster, ConnectionId, Figures, LinkId, Node, Selection, SessionCursor, SessionReport, Settings, Ticket,
};
use broky_proto::id::UserId;
use broky_records::WorkerAddress;
use broky_shard::ShardConfig;
use bytes::Bytes;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

pub(crate) use self::traffic::Traffic;
use super::records::Polls;
use super::{Worker, WorkerConfig};
use crate::threads::{OwnedTask, give_way};

/// The broker of a worker, with its connections, subscriptions, calls and links.
pub(super) struct Mqtt {
    broker: AtomicRefCell<Broker>,
    has_work: Notify,
    /// By the index of the connection.
    wakers: AtomicRefCell<Vec<Option<Waker>>>,
    pub(super) polls: Polls<Ticket>,
    /// The credit of a member bounds its requests.
    calls: AtomicRefCell<BTreeMap<Ticket, mpsc::UnboundedSender<Bytes>>>,
    links: AtomicRefCell<BTreeMap<LinkId, Served>>,
    traffic: Arc<Traffic>,
}

/// A task that works when the broker asks for it.
struct Served {
    is_asked: Arc<Notify>,
    _task: OwnedTask,
}

/// The access to a worker's broker.
#[derive(Clone)]
pub(super) struct Driver(pub(super) Arc<Worker>);

impl Mqtt {
    pub(super) fn new(config: &WorkerConfig) -> Self {
        let ShardConfig { cluster, vbuckets, me, shard, .. } = config.shard;
        let broker = Broker::new(Settings {
            cluster,
            vbuckets,
            me: WorkerAddress { member: me, worker: shard.0 },
            workers: config.inboxes.len(),
            packet_bytes_max: config.message_bytes_max,
            queue_bytes_max: config.mqtt_queue_bytes_max,
            session_expiry_max: config.mqtt_session_max,
            order: config.mqtt_order.clone(),
        });
        Self {
            broker: broker.into(),
            has_work: Notify::new(),
            wakers: AtomicRefCell::default(),
            polls: Polls::new(),
            calls: AtomicRefCell::default(),
            links: AtomicRefCell::default(),
            traffic: config.mqtt_traffic.clone(),
        }
    }

    pub(super) fn of(worker: &Arc<Worker>) -> Driver {
        Driver(worker.clone())
    }

    pub(super) fn broker(&self) -> AtomicRef<'_, Broker> {
        self.broker.borrow()
    }

    /// Sets the task that serves a connection.
    pub(super) fn set_waker(&self, id: ConnectionId, waker: Option<Waker>) {
        let mut wakers = self.wakers.borrow_mut();
        match wakers.get_mut(id.index()) {
            Some(known) => *known = waker,
            None => {
                wakers.resize(id.index(), None);
                wakers.push(waker);
            }
        }
    }
}

impl Driver {
    /// Gives the broker its turns. Each follows the tasks that were ready before it. Never returns.
    pub(super) async fn run(self) {
        let mqtt = &self.0.mqtt;
        let _reading = mqtt.polls.start(self.clone());
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        let mut armed = None;
        let worker = usize::from(self.0.id().0);
        loop {
            mqtt.traffic.publish(worker, mqtt.broker().traffic());
            self.tell(Broker::turn);
            let next = mqtt.broker().next_timeout();
            // The turn has left work for the next one. The timer would delay each such step by a millisecond.
            if next.is_some_and(|next| next <= self.0.peers.now()) {
                tokio::task::yield_now().await;
                continue;
            }
            if let Some(next) = next.filter(|next| armed.is_none_or(|armed| *next < armed)) {
                armed = Some(next);
                timer.as_mut().reset(Instant::now() + next.since(self.0.peers.now()));
            }
            tokio::select! {
                biased;
                () = mqtt.has_work.notified() => tokio::task::consume_budget().await,
                () = &mut timer, if armed.is_some() => armed = None,
            }
        }
    }

    /// The number of the selected sessions, and the `max` largest ones.
    pub(super) async fn sessions(self, selection: Arc<Selection>, max: usize) -> (usize, Vec<SessionReport>) {
        const SESSIONS_PER_STEP: usize = 128;
        let mut count = 0;
        let mut largest = BTreeMap::new();
        let mut next = Some(SessionCursor::default());
        while let Some(first) = next {
            give_way().await;
            let broker = self.0.mqtt.broker();
            let mut places = broker.sessions_from(first, self.0.cluster_time.now_ns(), &selection);
            for session in places.by_ref().take(SESSIONS_PER_STEP).filter_map(|(_, report)| report) {
                count += 1;
                largest.insert((Reverse(session.bytes), count), session);
                if largest.len() > max {
                    largest.pop_last();
                }
            }
            next = places.next().map(|(cursor, _)| cursor);
        }
        (count, largest.into_values().collect())
    }

    pub(super) fn handle_map(&self) {
        self.tell(Broker::handle_map);
    }

    /// Passes an input to the broker, and carries out the resulting actions.
    pub(super) fn tell<T>(&self, input: impl FnOnce(&mut Broker, &dyn Node) -> T) -> T {
        let result = self.tell_only(input);
        let actions = std::mem::take(self.0.mqtt.broker.borrow_mut().actions());
        actions.into_iter().for_each(|action| self.carry_out(action));
        result
    }

    /// Leaves the actions to the next turn. So it starts no task, and works in a `drop`.
    pub(super) fn tell_only<T>(&self, input: impl FnOnce(&mut Broker, &dyn Node) -> T) -> T {
        let Worker { mqtt, peers, shard, cluster_time, .. } = &*self.0;
        let mut broker = mqtt.broker.borrow_mut();
        let shard = shard.read();
        let map = peers.borrowed_map();
        let node = ShardNode {
            shard: &MappedShard(&shard, &map),
            map: &map,
            cluster: self,
            now: peers.now(),
            cluster_ns: &|| cluster_time.now_ns(),
        };
        let result = input(&mut broker, &node);
        if broker.has_work() {
            mqtt.has_work.notify_one();
        }
        result
    }
}

impl Cluster for Driver {
    fn figures(&self) -> Figures {
        self.0.mqtt.traffic.figures()
    }

    fn removed_for(&self, user: (UserId, &str)) -> Option<Duration> {
        self.0.clients.access.removed_for(user)
    }
}

impl Served {
    fn start<F: Future<Output = ()> + Send + 'static>(serve: impl FnOnce(Arc<Notify>) -> F) -> Self {
        let is_asked = Arc::new(Notify::new());
        Self { _task: OwnedTask(crate::threads::spawn(serve(is_asked.clone()))), is_asked }
    }
}

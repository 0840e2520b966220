//! The start and the end of a worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use broky_control::{ClusterTime, Dialler};
use broky_proto::v1::TopologyResponse;
use broky_ring::map::ClusterMap;
use broky_shard::{Outbox, Shard, ShardConfig};
use tokio::sync::{mpsc, watch};

use super::inbox::{Inbox, ToWorker};
use super::mqtt::Mqtt;
use super::{FromWorker, Gateway, Groups, InTransit, SharedLinks, Worker};
use crate::access::Access;
use crate::allowances::Allowances;
use crate::chaos::Harness;
use crate::facts::Facts;
use crate::memory::account::Account;
use crate::threads::{Task, spawn};

/// The settings and channels of a worker.
pub(crate) struct WorkerConfig {
    /// The settings of the worker's shard.
    pub shard: ShardConfig,
    /// The requests that the node's workers hold.
    pub in_transit: InTransit,
    /// The memory that the node's clients cause.
    pub account: Arc<Account>,
    /// The number of workers that may still have open calls. Each worker subtracts itself when the node stops.
    pub serving: Arc<AtomicUsize>,
    /// When the node stops, the worker waits at most this long for open calls to end.
    pub stop_timeout: Duration,
    /// The size limit of one message.
    pub message_bytes_max: usize,
    /// The inboxes of all workers, including this one.
    pub inboxes: Vec<Inbox>,
    /// The cluster map in the form that clients receive.
    pub topology: watch::Receiver<TopologyResponse>,
    /// The cluster map with which the worker starts.
    pub map: Arc<ClusterMap>,
    /// The channel to the control thread.
    pub to_control: mpsc::UnboundedSender<FromWorker>,
    /// The worker warns of a consumer group after this time without members.
    pub group_idle: Duration,
    /// The limits of an MQTT session.
    pub mqtt_queue_bytes_max: usize,
    pub mqtt_session_max: Duration,
    /// The topics that share key_partitions.
    pub mqtt_order: Vec<broky_mqtt::OrderFilter>,
    /// The MQTT counters of all workers.
    pub mqtt_traffic: Arc<super::MqttTraffic>,
    /// Opens connections to other nodes.
    pub dialler: Dialler,
    /// The connections to other nodes that all workers share.
    pub shared_links: SharedLinks,
    /// The clock that measures times to live.
    pub cluster_time: Arc<ClusterTime>,
    /// The users and their permissions.
    pub access: Arc<Access>,
    pub harness: Option<Arc<Harness>>,
    /// The state that coordinators share with the control thread.
    pub facts: Arc<Facts>,
    pub allowances: Arc<Allowances>,
    pub errands: super::Errands,
}

/// The parts of a worker that is about to start.
pub(crate) struct Start<G> {
    pub config: WorkerConfig,
    /// The shard, which has had no cluster map yet, and the actions that it has requested.
    pub shard: Shard,
    pub out: Outbox,
    pub gateway: G,
    pub inbox: crate::threads::mailbox::Receiver<ToWorker>,
}

/// A worker whose main task has ended.
pub(crate) struct Ended(Arc<Worker>);

impl Ended {
    /// Call this after the worker's other tasks were dropped, so that all its links are closed.
    pub(crate) fn into_shard(self) -> Shard {
        self.0.shard.take()
    }
}

/// The main task of a worker.
pub(crate) async fn run(Start { config, shard, out, gateway, mut inbox }: Start<impl Gateway>) -> Ended {
    let worker = Arc::new(Worker::new(&config, shard, out));
    worker.take_map(config.map.clone());
    let tasks = [
        spawn(worker.clone().keep_flushing()),
        spawn(worker.clone().keep_heartbeats()),
        spawn(worker.clone().keep_expiring()),
        spawn(worker.clone().keep_aging_retries()),
        spawn(worker.clone().keep_giving_room()),
        spawn(worker.clone().keep_compacting()),
        spawn(worker.clone().keep_closing_slow_readers()),
        spawn(worker.clone().keep_rerouting()),
        spawn(worker.clone().keep_noticing()),
        spawn(worker.clone().keep_ticking()),
        spawn(Groups::of(&worker).run()),
        spawn(Mqtt::of(&worker).run()),
        spawn(worker.clone().keep_checking_users()),
    ];
    worker.with_flushes(std::pin::pin!(worker.keep_receiving(&mut inbox, &Arc::new(gateway)))).await;
    worker.clients.service.stop();
    Groups::of(&worker).stop();
    worker.end_subscriptions();
    let ending = async {
        until(|| worker.clients.connections() == 0 && !worker.mqtt.broker().has_connections()).await;
        config.serving.fetch_sub(1, Ordering::Relaxed);
        // The open calls of other workers still need this worker's shard.
        until(|| config.serving.load(Ordering::Relaxed) == 0).await;
    };
    tokio::select! {
        _ = tokio::time::timeout(config.stop_timeout, ending) => {}
        () = worker.keep_serving_calls(&mut inbox) => {}
    }
    tasks.iter().for_each(Task::abort);
    Ended(worker)
}

async fn until(is_so: impl Fn() -> bool) {
    while !is_so() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

//! A worker's thread.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broky_endpoints::StandardServices;
use broky_proto::v1::TopologyResponse;
use broky_ring::map::ClusterMap;
use broky_shard::{Shard, ShardConfig};
use broky_tls::NodeTls;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, LocalSet};

use super::inbox::{Inbox, ToWorker};
use super::{FromWorker, Worker};
use crate::access::Access;
use crate::config::StartError;

/// When the node stops, the worker waits at most this long for open calls to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings and channels of a worker.
pub(crate) struct WorkerConfig {
    pub(crate) shard: ShardConfig,
    pub(crate) message_bytes_max: usize,
    pub(crate) inboxes: Vec<Inbox>,
    pub(crate) topology: watch::Receiver<TopologyResponse>,
    /// The cluster map with which the worker starts.
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) to_control: mpsc::UnboundedSender<FromWorker>,
    pub(crate) standard: StandardServices,
    /// The worker deletes a consumer group after this time without members.
    pub(crate) group_idle: Duration,
    /// The certificate of this node. `None` without TLS.
    pub(crate) tls: Option<Arc<NodeTls>>,
    pub(crate) access: Arc<Access>,
}

/// Starts a worker's thread.
pub(crate) fn spawn(
    config: WorkerConfig,
    inbox: mpsc::UnboundedReceiver<ToWorker>,
) -> Result<std::thread::JoinHandle<()>, StartError> {
    let system = |what| move |source| StartError::System { what, source };
    let workers = config.shard.shards;
    config.shard.validate().map_err(|source| StartError::Memory { workers, source })?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system("a runtime"))?;
    std::thread::Builder::new()
        .name(format!("broky-shard-{}", config.shard.shard.0))
        .spawn(move || {
            LocalSet::new().block_on(&runtime, run(config, inbox));
            // Dropping the `LocalSet` has closed all remaining connections. Do not wait for the runtime's blocking
            // tasks, such as DNS lookups.
            runtime.shutdown_background();
        })
        .map_err(system("a worker thread"))
}

async fn run(config: WorkerConfig, mut inbox: mpsc::UnboundedReceiver<ToWorker>) {
    let shard = match Shard::new(config.shard.clone()) {
        Ok(shard) => shard,
        // This error cannot occur, because `spawn` has validated the same settings.
        Err(error) => return tracing::error!(%error, "a shard cannot start"),
    };
    let worker = Rc::new(Worker::new(&config, shard));
    worker.take_map(config.map.clone());
    let awake = worker.clone();
    let tasks = [
        tokio::task::spawn_local(worker.clone().keep_flushing()),
        tokio::task::spawn_local(async move { awake.spin.keep_awake().await }),
        tokio::task::spawn_local(worker.clone().keep_heartbeats()),
        tokio::task::spawn_local(worker.clone().keep_rerouting()),
        tokio::task::spawn_local(worker.clone().keep_noticing()),
        tokio::task::spawn_local(worker.clone().keep_ticking()),
        tokio::task::spawn_local(worker.clone().keep_ending_groups(config.group_idle)),
        tokio::task::spawn_local(worker.clone().keep_checking_users()),
    ];
    worker.keep_receiving(&mut inbox).await;
    worker.clients.stop.stop();
    worker.end_groups();
    worker.end_subscriptions();
    let _ = tokio::time::timeout(STOP_TIMEOUT, async {
        while worker.clients.connections() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    tasks.iter().for_each(JoinHandle::abort);
}

//! A worker without a thread and without sockets, for tests.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::{ClusterId, Member, VBucketCount};
use broky_proto::v1::TopologyResponse;
use broky_ring::command::{Command, Outcome};
use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
use broky_ring::placement::Placement;
use broky_ring::state::ClusterState;
use broky_shard::{Budget, ShardConfig, ShardId};
use tokio::sync::{mpsc, watch};

use super::{InTransit, Worker, WorkerConfig};
use crate::access::Access;
use crate::facts::Facts;
use crate::threads::spawn;
use crate::worker::Errands;

pub(super) fn apply(state: &mut ClusterState, command: Command) -> Outcome {
    state.apply(LogIndex(state.applied().0 + 1), command)
}

/// Registers a new process of the only node.
pub(super) fn register(state: &mut ClusterState, boot: BootId) -> Member {
    let (name, addresses, zone) = ("a".to_owned(), Addresses::default(), Zone::default());
    let Outcome::Register(registration) = apply(state, Command::Register { name, boot, addresses, zone }) else {
        panic!("the outcome belongs to another command");
    };
    registration.unwrap().member
}

/// Founds a cluster of one node, and returns its only worker.
pub(super) fn found(state: &mut ClusterState, access: Access) -> Arc<Worker> {
    let (cluster, vbuckets) = (ClusterId([5; 16]), VBucketCount::new(16).unwrap());
    let copies = Copies { replicas: 1, min_isr: 1 };
    apply(state, Command::Found { cluster, vbuckets, shards: NonZeroU16::MIN, copies, expect: 1 });
    let me = register(state, BootId([1; 16]));
    let targets = vbuckets.iter().map(|vbucket| (vbucket, Placement(vec![me.node]))).collect();
    apply(state, Command::Reassign { targets });
    let (memory, block_bytes_max) = (Budget::new(Budget::SHARD_BYTES_MIN, 1).unwrap(), 1 << 16);
    let config = WorkerConfig {
        shard: ShardConfig { shard: ShardId(0), shards: 1, me, cluster, vbuckets, memory, block_bytes_max },
        serving: Arc::default(),
        stop_timeout: Duration::MAX,
        in_transit: InTransit::new(Budget::SHARD_BYTES_MIN),
        account: crate::memory::account::Account::new(Budget::SHARD_BYTES_MIN, 1 << 20, Arc::default()),
        message_bytes_max: 1 << 20,
        inboxes: vec![crate::threads::mailbox::open().0],
        topology: watch::channel(TopologyResponse::default()).1,
        map: Arc::new(state.map().clone()),
        to_control: mpsc::unbounded_channel().0,
        group_idle: Duration::MAX,
        mqtt_queue_bytes_max: 1 << 20,
        mqtt_session_max: Duration::MAX,
        mqtt_order: Vec::new(),
        mqtt_traffic: Arc::new(super::MqttTraffic::new(1)),
        shared_links: super::SharedLinks::default(),
        dialler: broky_control::Dialler::default(),
        cluster_time: Arc::default(),
        access: Arc::new(access),
        harness: None,
        facts: Facts::open(None),
        allowances: Arc::default(),
        errands: Errands::open().0,
    };
    crate::threads::enter_worker();
    let worker =
        Arc::new(Worker::new(&config, broky_shard::Shard::new(config.shard.clone()), broky_shard::Outbox::default()));
    worker.take_map(config.map);
    spawn(worker.clone().keep_flushing());
    worker
}

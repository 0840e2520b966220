//! Tests of groups, on a worker without connections.

use std::num::NonZeroU16;
use std::sync::Arc;

use crate::access::Access;
use crate::gateway::grpc::standard::StandardServices;
use broky_group::{Outbox, Roster};
use broky_proto::id::{ClusterId, VBucketCount};
use broky_proto::v1::{self, TopologyResponse, consume_request};
use broky_ring::command::{Command, Outcome};
use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
use broky_ring::placement::Placement;
use broky_ring::state::ClusterState;
use broky_shard::{Shard, ShardConfig, ValueLimit};
use tokio::sync::watch;
use tokio::task::LocalSet;

use super::records::Positions;
use super::*;
use crate::worker::WorkerConfig;

fn apply(state: &mut ClusterState, command: Command) -> Outcome {
    state.apply(LogIndex(state.applied().0 + 1), command)
}

/// Registers a new process of the only node.
fn register(state: &mut ClusterState, boot: BootId) -> Member {
    let (name, addresses, zone) = ("a".to_owned(), Addresses::default(), Zone::default());
    let Outcome::Register(registration) = apply(state, Command::Register { name, boot, addresses, zone }) else {
        panic!("the outcome belongs to another command");
    };
    registration.unwrap().member
}

/// Founds a cluster of one node, and returns its only worker.
fn found(state: &mut ClusterState) -> Rc<Worker> {
    let (cluster, vbuckets) = (ClusterId([5; 16]), VBucketCount::new(16).unwrap());
    let copies = Copies { replicas: 1, min_isr: 1 };
    apply(state, Command::Found { cluster, vbuckets, shards: NonZeroU16::MIN, copies, expect: 1 });
    let me = register(state, BootId([1; 16]));
    let targets = vbuckets.iter().map(|vbucket| (vbucket, Placement(vec![me.node]))).collect();
    apply(state, Command::Reassign { targets });
    let (memory_bytes, block_bytes_max) = (ShardConfig::MEMORY_BYTES_MIN, 1 << 16);
    let config = WorkerConfig {
        shard: ShardConfig { shard: ShardId(0), shards: 1, me, cluster, vbuckets, memory_bytes, block_bytes_max },
        message_bytes_max: 1 << 20,
        inboxes: vec![mpsc::unbounded_channel().0],
        topology: watch::channel(TopologyResponse::default()).1,
        map: Arc::new(state.map().clone()),
        to_control: mpsc::unbounded_channel().0,
        standard: StandardServices::default(),
        group_idle: Duration::MAX,
        tls: None,
        access: Arc::new(Access::open()),
    };
    let worker = Rc::new(Worker::new(&config, Shard::new(config.shard.clone()).unwrap()));
    worker.take_map(config.map);
    tokio::task::spawn_local(worker.clone().keep_flushing());
    worker
}

/// Runs `test` with a worker that has stored a consumer group. The group's idle timer is already running.
async fn with_idle_group(test: impl AsyncFnOnce(ClusterState, Rc<Worker>, GroupName)) {
    let run = async {
        let (mut state, name) = (ClusterState::new(), GroupName::new("g").unwrap());
        let worker = found(&mut state);
        let mut out = Outbox { roster: Some(Roster::default()), ..Outbox::default() };
        let request = Positions::default().take_request(&name, &mut out).unwrap();
        let epoch = worker.led_epoch(worker.vbucket_of_group(&name)).unwrap();
        worker.store_records(request, epoch, ValueLimit::Ignored).await.unwrap();
        worker.idle_time(&name);
        test(state, worker, name).await;
    };
    LocalSet::new().run_until(tokio::time::timeout(Duration::from_secs(30), run)).await.unwrap();
}

#[tokio::test]
async fn idle_time_ends_when_the_group_is_deleted() {
    with_idle_group(async |_, worker, name| {
        assert_eq!(worker.delete_group(&name).await, Deletion::Deleted);
        assert!(worker.groups.idle_since.borrow().is_empty());
    })
    .await;
}

#[tokio::test]
async fn idle_time_ends_when_the_lead_moves() {
    with_idle_group(async |mut state, worker, name| {
        worker.take_map(Arc::new(state.map().clone()));
        assert!(worker.groups.idle_since.borrow().contains_key(&name), "the epoch is the same");
        register(&mut state, BootId([2; 16]));
        worker.take_map(Arc::new(state.map().clone()));
        assert!(worker.groups.idle_since.borrow().is_empty());
    })
    .await;
}

#[tokio::test]
async fn requests_of_a_replaced_call_have_no_effect() {
    with_idle_group(async |_, worker, _| {
        let encode = |request| prost::Message::encode_to_vec(&v1::ConsumeRequest { request: Some(request) }).into();
        let join =
            v1::Join { group: "h".into(), patterns: vec!["k".into()], member_id: 1, credit: 1, ..v1::Join::default() };
        let connect = async || {
            let ((call, requests, mut responses), worker) = (MemberCall::new(0), worker.clone());
            let task = tokio::task::spawn_local(async move { worker.run_member(call.requests, call.responses).await });
            requests.send(encode(consume_request::Request::Join(join.clone()))).await.unwrap();
            std::future::poll_fn(|cx| responses.poll_next(cx)).await.unwrap().unwrap();
            (task, requests, responses)
        };
        let ((task, replaced, _), _current) = (connect().await, connect().await);
        replaced.send(encode(consume_request::Request::Credit(5))).await.unwrap();
        drop(replaced);
        task.await.unwrap().unwrap();
        let group = worker.group_of(&Joining::parse(join.clone(), 16).unwrap()).await.unwrap();
        assert_eq!(group.look(|group, _| group.members().next().unwrap().credit), 1);
    })
    .await;
}

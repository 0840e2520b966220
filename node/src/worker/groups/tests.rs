//! Tests of groups, on a worker without connections.

use std::sync::Arc;

use broky_group::{Outbox, Roster};
use broky_proto::v1::{self, consume_request};
use broky_ring::member::BootId;
use broky_ring::state::ClusterState;
use broky_shard::ValueLimit;
use tokio::task::LocalSet;

use super::records::Positions;
use super::*;
use crate::access::Access;
use crate::worker::testing::{found, register};

/// Runs `test` with a worker that has stored a consumer group.
async fn with_idle_group(test: impl AsyncFnOnce(ClusterState, Rc<Worker>, GroupName)) {
    let run = async {
        let (mut state, name) = (ClusterState::new(), GroupName::new("g").unwrap());
        let worker = found(&mut state, Access::open());
        let mut out = Outbox { roster: Some(Roster::default()), ..Outbox::default() };
        let request = Positions::default().take_requests(&name, &mut out).remove(0);
        let epoch = worker.led_epoch(worker.vbucket_of_group(&name)).unwrap();
        worker.store_records(request, epoch, ValueLimit::Ignored).await.unwrap();
        test(state, worker, name).await;
    };
    LocalSet::new().run_until(tokio::time::timeout(Duration::from_secs(30), run)).await.unwrap();
}

#[tokio::test]
async fn deletion_removes_all_records() {
    with_idle_group(async |_, worker, name| {
        worker.existing_group(&name).await.ok().unwrap();
        assert_eq!(worker.delete_group(&name).await, Deletion::Deleted);
        assert!(worker.record_names(&name).is_empty() && worker.groups.running().is_empty());
        assert_eq!(worker.delete_group(&name).await, Deletion::Unknown);
    })
    .await;
}

#[tokio::test]
async fn group_ends_when_the_lead_moves() {
    with_idle_group(async |mut state, worker, name| {
        let group = worker.existing_group(&name).await.ok().unwrap();
        worker.take_map(Arc::new(state.map().clone()));
        assert!(!group.is_over(), "the epoch is the same");
        register(&mut state, BootId([2; 16]));
        worker.take_map(Arc::new(state.map().clone()));
        assert_eq!(group.check_running().unwrap_err().code, ErrorCode::NotLeader);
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
        let group = worker.groups.find(&GroupName::new("h").unwrap()).unwrap();
        assert_eq!(group.look(|state| state.group.members().next().unwrap().credit), 1);
    })
    .await;
}

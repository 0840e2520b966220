//! A subscription never gets more messages than the client has allowed by its credit.

use broky_client::{Message, SubscribeOptions};
use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::ledger::Ledger;
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;
use broky_proto::v1::subscribe_request::Request;
use broky_proto::v1::{Delivery, Open, SubscribeRequest};

with_one_and_three_workers!(
    no_more_is_sent_than_was_allowed,
    client_renews_its_credit_by_itself,
    credit_without_end_does_not_overflow,
);

fn request(request: Request) -> SubscribeRequest {
    SubscribeRequest { request: Some(request) }
}

/// Opens a subscription with this credit, and waits for the confirmation.
async fn open(node: &TestNode, credit: u64) -> (Connection, Call) {
    let mut connection = Connection::open(node.address()).await;
    let mut call = connection.call("Subscribe").await;
    call.send_message(&request(Request::Open(Open { patterns: vec!["*".into()], credit, ..Open::default() })));
    assert!(call.next::<Delivery>().await.unwrap().confirmed.is_some());
    (connection, call)
}

/// Asserts that exactly `count` messages arrive. Two heartbeats after them show that the node sends no more.
async fn assert_sent(call: &mut Call, count: usize) {
    let (mut messages, mut heartbeats) = (0, 0);
    let reading = async {
        while heartbeats < 2 {
            let delivery: Delivery = call.next().await.unwrap();
            assert!(delivery.gaps.is_empty());
            messages += delivery.messages.len();
            heartbeats = if delivery.heartbeat.is_some() && messages >= count { heartbeats + 1 } else { 0 };
        }
    };
    in_time("the allowed messages", reading).await;
    assert_eq!(messages, count);
}

async fn push(node: &TestNode, count: usize) {
    let client = node.client().await;
    let messages: Vec<_> = (0..count).map(|number| Message::new(format!("k{number}"), "x")).collect();
    assert_all_ok(&client.push(&messages).await.unwrap());
    client.close().await;
}

async fn no_more_is_sent_than_was_allowed(workers: u16) {
    let node = TestNode::start(workers);
    let (connection, mut call) = open(&node, 3).await;
    push(&node, 100).await;
    assert_sent(&mut call, 3).await;
    call.send_message(&request(Request::Credit(10)));
    call.send_message(&request(Request::Credit(1)));
    assert_sent(&mut call, 11).await;
    call.send_message(&request(Request::Credit(1000)));
    assert_sent(&mut call, 86).await;
    drop((call, connection));
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn client_renews_its_credit_by_itself(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let mut subscription = client.subscribe(SubscribeOptions::new(["*"]).credit(7)).await.unwrap();
    push(&node, 500).await;
    let ledger = Ledger::of(&mut subscription, 500).await;
    assert_eq!(ledger.missed, 0);
    client.close().await;
    node.stop().await;
}

async fn credit_without_end_does_not_overflow(workers: u16) {
    let node = TestNode::start(workers);
    let (connection, mut call) = open(&node, u64::MAX).await;
    call.send_message(&request(Request::Credit(u64::MAX)));
    call.send_message(&request(Request::Credit(1)));
    push(&node, 10).await;
    assert_sent(&mut call, 10).await;
    drop((call, connection));
    node.until_nothing_is_left().await;
    node.stop().await;
}

//! The lag of a named subscriber of `PubSub` follows its resumes.

use std::time::Duration;

use broky_cluster_tests::http::get;
use broky_cluster_tests::launch::embedded::{TestNode, use_few_vbuckets};
use broky_cluster_tests::wait::{in_time, until};
use broky_proto::pubsub_v1::{Batch, SubscribeRequest};
use serde_json::Value;
use tonic::{Request, Streaming};

use crate::pubsub::{Client, after, next_with_messages};

const DEADLINE: Duration = Duration::from_secs(60);

async fn subscribe(client: &Client, name: &str, token: &str, deadline: Option<Duration>) -> Streaming<Batch> {
    let mut request = Request::new(SubscribeRequest { name: name.into(), ..after(token) });
    deadline.into_iter().for_each(|deadline| request.set_timeout(deadline));
    client.subscribe(request).await.unwrap()
}

async fn push(node: &TestNode, count: usize) {
    node.client().await.push(&vec![broky_client::Message::new("orders", "chair"); count]).await.unwrap();
}

async fn subscribers(node: &TestNode) -> Vec<Value> {
    get(node.admin(), "/subscribers").await.json()["subscribers"].as_array().unwrap().clone()
}

/// Waits until the cluster lists one subscriber, with this lag.
async fn until_lag(node: &TestNode, lag: u64, is_absent: bool) -> Value {
    let is_met = |all: &Vec<Value>| matches!(&all[..], [it] if it["lag_messages"] == lag && it["absent_seconds"].is_number() == is_absent);
    until(&format!("a lag of {lag}"), async || subscribers(node).await, is_met).await.remove(0)
}

#[tokio::test]
async fn messages_count_as_lag_until_a_resume_passes_them() {
    let nodes = TestNode::start_cluster(&["a", "b", "c"], 2, use_few_vbuckets).await;
    let first = Client::of(&nodes[0]).await;
    let mut unread = subscribe(&first, "billing", "", Some(DEADLINE)).await;
    let old_token = in_time("a batch", unread.message()).await.unwrap().unwrap().resume_token;
    push(&nodes[0], 2_000).await;
    nodes[0].until("broky_delivery_messages_total", |sent| sent == 2_000.0).await;
    until_lag(&nodes[2], 2_000, false).await;

    drop(unread);
    let absent = until_lag(&nodes[2], 2_000, true).await;
    assert_eq!((&absent["name"], &absent["node"]), (&"billing".into(), &"a".into()));
    push(&nodes[0], 500).await;
    let later = until_lag(&nodes[2], 2_500, true).await;
    assert!(later["lag_seconds"].as_f64() > absent["lag_seconds"].as_f64(), "{absent}, and then {later}");
    assert_eq!(later["delivered_messages"], absent["delivered_messages"]);
    nodes[0].until("broky_delivery_lag_messages", |lag| lag == 2_500.0).await;

    let second = Client::of(&nodes[1]).await;
    let mut batches = subscribe(&second, "billing", &old_token, Some(DEADLINE)).await;
    let mut count = 0;
    let mut token = String::new();
    while count < 2_500 {
        let batch = next_with_messages(&mut batches).await;
        count += batch.messages.len();
        token = batch.resume_token;
    }
    let resumed = until_lag(&nodes[2], 2_500, false).await;
    assert!(resumed["lag_seconds"].as_f64() > later["lag_seconds"].as_f64(), "{later}, and then {resumed}");
    nodes[0].until("broky_delivery_subscriptions", |count| count == 0.0).await;

    // The resume overtakes the end of the previous call.
    let third = Client::of(&nodes[2]).await;
    let _caught_up = subscribe(&third, "billing", &token, Some(DEADLINE)).await;
    drop(batches);
    until_lag(&nodes[2], 0, false).await;
}

#[tokio::test]
async fn subscriber_without_a_name_or_regular_resumes_takes_each_sent_message_and_leaves_the_list() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    for (name, deadline) in [("", Some(DEADLINE)), ("billing", None), ("billing", Some(2 * DEADLINE))] {
        let mut batches = subscribe(&client, name, "", deadline).await;
        push(&node, 1).await;
        next_with_messages(&mut batches).await;
        until_lag(&node, 0, false).await;
        drop(batches);
        until("an empty list", async || subscribers(&node).await, Vec::is_empty).await;
    }
    node.stop().await;
}

#[tokio::test]
async fn worker_keeps_a_bounded_number_of_absent_subscribers() {
    let node = TestNode::start(1);
    let client = Client::of(&node).await;
    for number in 0..300 {
        subscribe(&client, &number.to_string(), "", Some(DEADLINE)).await;
    }
    let is_full = |all: &Vec<Value>| all.len() == 256 && all.iter().all(|it| it["absent_seconds"].is_number());
    until("256 absent subscribers", async || subscribers(&node).await, is_full).await;
    node.stop().await;
}

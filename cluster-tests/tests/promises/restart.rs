//! A node without a disk restarts. It forms a new cluster, because its memory is lost.

use broky_client::{Message, Start, SubscribeError, SubscribeOptions};
use broky_cluster_tests::launch::embedded::{TestNode, client_of};
use broky_cluster_tests::ledger::Ledger;
use broky_cluster_tests::relay::Relay;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;

with_one_and_three_workers!(
    producer_goes_on_with_the_new_node,
    subscriber_is_refused_by_the_new_node_and_may_restart,
    idle_subscriber_is_refused_by_the_new_node,
);

async fn producer_goes_on_with_the_new_node(workers: u16) {
    let node = TestNode::start_on_own_port(workers);
    let relay = Relay::start(node.address()).await;
    let client = client_of(relay.address()).await;
    let producer = client.producer().unwrap();
    for number in 0..100 {
        producer.send(Message::new("k", format!("{number}"))).await.unwrap();
    }
    let replacement = TestNode::start(workers);
    relay.lead_to(replacement.address());
    // These messages are pushed while the old node stops. The client sends the unacknowledged ones to the new node.
    let (_, tickets) = tokio::join!(node.stop(), async {
        let mut tickets = Vec::new();
        for number in 100..200 {
            tickets.push(producer.push(Message::new("k", format!("{number}"))).await.unwrap());
        }
        tickets
    });
    relay.cut();
    for ticket in tickets {
        in_time("an outcome", ticket).await.unwrap();
    }
    let summary = producer.close().await;
    assert_eq!((summary.committed, summary.rejected, summary.unknown), (200, 0, 0));
    // The new node does not have the messages that the old node had acknowledged: the first hundred, and perhaps some
    // of the others.
    let stored = replacement.metrics().await.get("broky_push_messages_total");
    assert!(stored <= 100.0, "{stored}");
    client.close().await;
    replacement.until_nothing_is_left().await;
    replacement.stop().await;
}

async fn subscriber_is_refused_by_the_new_node_and_may_restart(workers: u16) {
    let node = TestNode::start_on_own_port(workers);
    let relay = Relay::start(node.address()).await;
    let client = client_of(relay.address()).await;
    let mut subscription = client.subscribe(SubscribeOptions::new(["*"])).await.unwrap();
    client.push(&[Message::new("k", "old")]).await.unwrap();
    Ledger::of(&mut subscription, 1).await;
    let replacement = TestNode::start(workers);
    relay.lead_to(replacement.address());
    node.stop().await;
    relay.cut();
    let refused = in_time("the refusal", subscription.next_batch()).await.unwrap().unwrap_err();
    assert!(matches!(refused, SubscribeError::ForeignCluster(_)), "{refused:?}");
    assert!(in_time("the end", subscription.next_batch()).await.is_none());
    let fresh = client_of(relay.address()).await;
    fresh.push(&[Message::new("k", "new")]).await.unwrap();
    subscription.restart(Start::Earliest).await.unwrap();
    let ledger = Ledger::of(&mut subscription, 1).await;
    assert_eq!(ledger.payloads(), [b"new"]);
    client.close().await;
    fresh.close().await;
    replacement.stop().await;
}

async fn idle_subscriber_is_refused_by_the_new_node(workers: u16) {
    // The old node keeps running in this test. It advertises an unusable address, so that the client can reach it only
    // through the relay.
    let node = TestNode::start_with(workers, |config| config.advertise = Some("127.0.0.1:1".to_owned()));
    let relay = Relay::start(node.address()).await;
    let client = client_of(relay.address()).await;
    let mut subscription = client.subscribe(SubscribeOptions::new(["never"])).await.unwrap();
    let replacement = TestNode::start(workers);
    relay.lead_to(replacement.address());
    // The old node does not shut down, so the client gets no error code, only a broken connection.
    relay.cut();
    let refused = in_time("the refusal", subscription.next_batch()).await.unwrap().unwrap_err();
    assert!(matches!(refused, SubscribeError::ForeignCluster(_)), "{refused:?}");
    client.close().await;
    node.stop().await;
    replacement.until_nothing_is_left().await;
    replacement.stop().await;
}

//! Locks. Each lease lasts a day, so no test passes because of a periodic renewal.

use std::time::Duration;

use broky_client::{Client, Lock, Message};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::{in_time, until};

const KEY: &str = "lock.report";
const DAY: Duration = Duration::from_secs(86_400);

/// Takes the lock, and waits for the renewal that follows the start of the holder's subscription.
async fn take(node: &TestNode, client: &Client) -> Lock {
    let lock = client.lock(KEY).lease(DAY).await.unwrap();
    node.until("broky_delivery_subscriptions", |count| count > 0.0).await;
    let offset = async || client.value(KEY).await.unwrap().unwrap().offset().0;
    until("the lock is renewed", offset, |offset| *offset > lock.fence()).await;
    lock
}

#[tokio::test]
async fn holder_learns_of_a_restart_and_the_next_fence_is_higher() {
    let old = TestNode::start_on_own_port(1);
    let address = old.address();
    // Without the lock, this client would not reconnect during the test.
    let holder = Client::builder().address(address.to_string()).backoff(DAY, DAY).connect().await.unwrap();
    let first = take(&old, &holder).await;
    old.stop().await;
    let new = TestNode::start_with(1, |config| config.listen = address);
    let second = new.client().await.lock(KEY).await.unwrap();
    in_time("the loss of the lock", first.lost()).await;
    assert!(!first.is_held() && second.is_held());
    assert!(second.fence() > first.fence());
}

#[tokio::test]
async fn holder_learns_that_its_value_is_removed_or_replaced() {
    let node = TestNode::start(1);
    let client = node.client().await;
    for payload in ["", "another holder"] {
        let lock = take(&node, &client).await;
        client.set_value(Message::new(KEY, payload)).await.unwrap();
        in_time("the loss of the lock", lock.lost()).await;
    }
}

#[tokio::test]
async fn holder_keeps_its_lock_when_the_values_are_full() {
    let node = TestNode::start(1);
    let client = node.client().await;
    let mut offset = client.set_value(Message::new(KEY, "holder").ttl_ms(600_000).if_absent()).await.unwrap();
    let mut keys = (0..).map(|number| format!("cache.{number}"));
    for bytes in [1 << 20, 1 << 15, 1 << 10, 1] {
        while client.set_value(Message::new(keys.next().unwrap(), vec![1; bytes])).await.is_ok() {}
    }
    for _ in 0..3 {
        offset = client.set_value(Message::new(KEY, "holder").ttl_ms(600_000).if_offset(offset)).await.unwrap();
    }
}

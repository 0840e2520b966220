//! A node with many workers holds as much as a node with one.

use broky_client::{Client, Message, Start, SubscribeOptions};
use broky_cluster_tests::launch::embedded::{TestNode, first_offset};
use broky_cluster_tests::wait::{in_time, until};

const MEMORY_BYTES: usize = 96 << 20;
const PAYLOAD_BYTES: usize = 8_000;
/// The number of payloads that have the size of the memory.
const PAYLOADS: usize = MEMORY_BYTES / PAYLOAD_BYTES;

fn start(workers: u16) -> TestNode {
    TestNode::start_with(workers, |config| config.memory_bytes = MEMORY_BYTES)
}

/// Pushes the messages, and returns how many are committed.
async fn push(client: &Client, messages: impl Iterator<Item = Message>) -> usize {
    let producer = client.producer().unwrap();
    for message in messages {
        producer.push_detached(message).await.unwrap();
    }
    producer.close().await.committed as usize
}

#[tokio::test]
async fn one_key_fills_three_quarters_of_the_memory_with_31_workers() {
    let node = start(31);
    let client = node.client().await;
    // Expired messages fill the memory first, so the key must take it from all shards.
    let others = (0..PAYLOADS).map(|at| Message::new(format!("other.{at}"), vec![0; PAYLOAD_BYTES]).ttl_ms(1));
    assert_eq!(push(&client, others).await, PAYLOADS);
    // While another shard waits for a core, the key's shard evicts its own messages. So the scheduler decides how many
    // pushes the key needs. The tests of `shard` check that number.
    let mut pushed = 0;
    let first = first_offset(node.address()).await;
    let push_more = async || {
        pushed += push(&client, (0..PAYLOADS / 8).map(|_| Message::new("k", vec![0; PAYLOAD_BYTES]))).await;
        pushed - evicted(&client, first).await
    };
    let kept = until("the key has three quarters", push_more, |kept| *kept >= PAYLOADS / 4 * 3).await;
    assert!(kept < PAYLOADS, "{kept} messages");
    node.until("broky_memory_used_bytes", |bytes| bytes as usize <= MEMORY_BYTES).await;
    client.close().await;
    node.stop().await;
}

/// The number of evicted messages with the key `k`, whose first message had the offset `first`.
async fn evicted(client: &Client, first: u64) -> usize {
    let options = SubscribeOptions::new(["k"]).start(Start::Earliest).credit(1);
    let mut subscription = client.subscribe(options).await.unwrap();
    loop {
        let batch = in_time("the oldest message", subscription.next_batch()).await.unwrap().unwrap();
        if let Some(oldest) = batch.messages().next() {
            return (oldest.offset().0 - first) as usize;
        }
    }
}

#[tokio::test]
async fn as_many_retained_values_fit_with_31_workers_as_with_one() {
    for partitions in [1, 5_000] {
        let (one, many) = (retained_capacity(1, partitions).await, retained_capacity(31, partitions).await);
        assert!((PAYLOADS / 5..PAYLOADS / 4).contains(&one), "a quarter of the memory, but {one} values");
        assert!(many.abs_diff(one) <= one / 10, "{partitions} partitions: {many} values, but {one} with one worker");
    }
}

/// The number of retained values that a node accepts.
async fn retained_capacity(workers: u16, partitions: usize) -> usize {
    let node = start(workers);
    let client = node.client().await;
    let value = |at: usize| {
        let message = Message::new(format!("k{at}"), vec![0; PAYLOAD_BYTES]);
        message.key_partition(format!("p{}", at % partitions)).retain(true)
    };
    let accepted = push(&client, (0..PAYLOADS / 3).map(value)).await;
    client.close().await;
    node.stop().await;
    accepted
}

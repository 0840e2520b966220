//! Slow subscribers get an exact notice of every missed message, and do not affect other clients.

use std::time::Duration;

use broky_client::{Client, GapReason, Message, OnSlow, SubscribeError, SubscribeOptions, Subscription};
use broky_cluster_tests::launch::embedded::{TestNode, patient};
use broky_cluster_tests::ledger::Ledger;
use broky_cluster_tests::outcomes::assert_all_ok;
use broky_cluster_tests::wait::in_time;
use broky_cluster_tests::with_one_and_three_workers;

with_one_and_three_workers!(
    stopped_subscriber_accounts_for_everything_and_harms_nobody,
    subscriber_that_asked_not_to_skip_is_disconnected_with_the_reason,
    slow_subscriber_of_a_part_is_told_of_no_other_vbucket,
    late_reader_of_many_tiny_deliveries_keeps_its_connection,
);

const PAYLOAD_BYTES: usize = 16 << 10;
const BATCH_MESSAGES: u64 = 60;
const PARTITIONS: u64 = 40;

fn small_node(workers: u16) -> TestNode {
    TestNode::start_with(workers, |config| {
        config.memory_bytes = (16 << 20) * usize::from(workers);
        // The event `subscriber-missed` is a message too, and would change the counts of these tests.
        config.publishes_events = false;
    })
}

/// A client with small receive windows, so that a subscription falls behind soon when it is not read.
async fn narrow_client(node: &TestNode) -> Client {
    let builder = Client::builder().address(node.address().to_string()).stream_window_bytes(65_535);
    builder.backoff(Duration::from_millis(1), Duration::from_millis(50)).connect().await.unwrap()
}

/// Pushes about twice as much as the node's memory holds, in batches. `reader`, if any, reads each batch before the
/// next one is pushed. Returns the number of pushed messages.
///
/// Each batch has messages for every worker, and the next batch waits until it is committed. So no worker falls far
/// behind the others.
async fn push_much(client: &Client, workers: u16, mut reader: Option<(&mut Subscription, &mut Ledger)>) -> u64 {
    let payload = vec![b'x'; PAYLOAD_BYTES];
    let mut pushed = 0;
    for _ in 0..34 * u64::from(workers) {
        let message = |number: u64| {
            Message::new("k", payload.clone()).key_partition(format!("part-{}", (pushed + number) % PARTITIONS))
        };
        let batch: Vec<_> = (0..BATCH_MESSAGES).map(message).collect();
        assert_all_ok(&client.push(&batch).await.unwrap());
        pushed += BATCH_MESSAGES;
        if let Some((reader, ledger)) = &mut reader {
            ledger.read(reader, pushed).await;
        }
    }
    pushed
}

async fn stopped_subscriber_accounts_for_everything_and_harms_nobody(workers: u16) {
    let node = small_node(workers);
    let (client, narrow) = (node.client().await, narrow_client(&node).await);
    let mut stopped = narrow.subscribe(SubscribeOptions::new(["*"])).await.unwrap();
    let mut keen = client.subscribe(SubscribeOptions::new(["*"])).await.unwrap();
    let mut others = Ledger::new();
    let pushed = push_much(&client, workers, Some((&mut keen, &mut others))).await;
    assert_eq!((others.messages, others.missed), (pushed, 0));
    let mut ledger = Ledger::of(&mut stopped, pushed).await;
    assert!(ledger.missed > 0, "the load was too small to show anything");
    assert!(ledger.messages > 0);
    let metrics = node.metrics().await;
    assert_eq!(metrics.get("broky_push_messages_total") as u64, pushed);
    let (used, max) = (metrics.get("broky_memory_used_bytes"), metrics.get("broky_memory_max_bytes"));
    // The node can exceed its memory limit for a moment. After one worker evicts a block, the other workers hold the
    // block until they learn of the eviction.
    assert!(used <= max * 1.25, "{used} of {max} bytes");
    // After the gap, the subscription continues normally.
    client.push(&[Message::new("k", "after")]).await.unwrap();
    ledger.read(&mut stopped, pushed + 1).await;
    assert_eq!(stopped.stats().skipped, 0);
    drop((keen, stopped));
    client.close().await;
    narrow.close().await;
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn subscriber_that_asked_not_to_skip_is_disconnected_with_the_reason(workers: u16) {
    let node = small_node(workers);
    let client = node.client().await;
    let options = patient("*").on_slow(OnSlow::Disconnect);
    // The credit stops the subscription. A full connection would hold evicted blocks, and the node may close such a
    // connection before the client gets the reason.
    let mut stopped = client.subscribe(options.clone().credit(1)).await.unwrap();
    let pushed = push_much(&client, workers, None).await;
    let mut ledger = Ledger::new();
    let mut reasons = Vec::new();
    let error = loop {
        match in_time("the end", stopped.next_batch()).await.unwrap() {
            Ok(batch) => {
                reasons.extend(batch.gaps().map(|gap| gap.reason));
                ledger.add(&batch);
            }
            Err(error) => break error,
        }
    };
    assert!(matches!(&error, SubscribeError::SlowSubscriber(words) if words.contains("slower")), "{error:?}");
    assert!(ledger.missed > 0 && reasons.iter().all(|reason| *reason == GapReason::Slow), "{reasons:?}");
    assert!(in_time("nothing more", stopped.next_batch()).await.is_none());
    // The subscriber may subscribe again to read the remaining messages.
    let start = broky_client::Start::Resume(stopped.resume_token().unwrap());
    let mut again = client.subscribe(options.start(start)).await.unwrap();
    ledger.read(&mut again, pushed).await;
    drop((again, stopped));
    client.close().await;
    node.until_nothing_is_left().await;
    node.stop().await;
}

async fn slow_subscriber_of_a_part_is_told_of_no_other_vbucket(workers: u16) {
    let node = small_node(workers);
    let (client, narrow) = (node.client().await, narrow_client(&node).await);
    let options = SubscribeOptions::new(["*"]).key_partitions(["part-7"]);
    let mut stopped = narrow.subscribe(options).await.unwrap();
    let pushed = push_much(&client, workers, None).await;
    // `part-7` is one of forty key_partitions, and the only one in its vbucket.
    let ledger = Ledger::of(&mut stopped, pushed / PARTITIONS).await;
    assert_eq!(ledger.places.keys().map(|(vbucket, _)| vbucket).collect::<std::collections::BTreeSet<_>>().len(), 1);
    client.close().await;
    narrow.close().await;
    node.stop().await;
}

/// A subscriber keeps its connection when it starts to read late and many small deliveries wait for it.
///
/// The client's HTTP/2 library, h2, closes a connection with too many unread small frames, because each frame costs
/// more memory than its content.
async fn late_reader_of_many_tiny_deliveries_keeps_its_connection(workers: u16) {
    let node = TestNode::start(workers);
    let client = node.client().await;
    let lone = Client::builder().address(node.address().to_string()).streams_per_connection(1);
    let mut late = lone.connect().await.unwrap().subscribe(patient("*")).await.unwrap();
    const MESSAGES: u64 = 10_000;
    for _ in 0..MESSAGES {
        // Push one message at a time, so that each one is a separate delivery.
        client.push(&[Message::new("k", "v")]).await.unwrap();
    }
    let ledger = Ledger::of(&mut late, MESSAGES).await;
    assert_eq!((ledger.messages, ledger.missed, late.stats().reconnects), (MESSAGES, 0, 0));
}

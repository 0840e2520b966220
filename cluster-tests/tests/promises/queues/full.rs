//! A full queue rejects jobs, and names the cause and the cure.

use std::future::IntoFuture as _;

use broky_client::{Cancellation, Client, EnqueueError, JobState, Message, OnBacklogFull, PushError};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::wait::until;

use super::{HOUR, QUEUE, WORKERS, join, queue, until_problem};

const PAYLOAD: [u8; 1_000] = [b'x'; 1_000];

async fn small_queue() -> (TestNode, Client) {
    let (node, client) = queue().await;
    client.update_group(QUEUE).backlog_max(65_536).await.unwrap();
    (node, client)
}

/// Pushes jobs until a node rejects one with these words.
async fn until_push_fails_with(client: &Client, words: &str) {
    let producer = client.producer().unwrap();
    producer.on_backlog_full(OnBacklogFull::FailOne);
    let send = async || producer.send(Message::new(QUEUE, &PAYLOAD[..])).await.err();
    let has_words = |error: &PushError| error.is_backlog_full() && error.to_string().contains(words);
    until(words, send, |error| error.as_ref().is_some_and(has_words)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_full_of_dead_letters_names_a_cure_that_works() {
    const CURE: &str = "most jobs are dead letters: retry or delete them";
    let (node, client) = small_queue().await;
    let mut member = join(&client, 1).await;
    let refused = loop {
        match client.enqueue(QUEUE, &PAYLOAD[..]).await {
            Ok(_) => next(&mut member).await.dead_letter(),
            Err(error) => break error,
        }
    };
    assert!(matches!(&refused, EnqueueError::Full(reason) if reason.contains(CURE)), "{refused:?}");
    until_problem(&node, QUEUE, CURE).await;
    until_push_fails_with(&client, CURE).await;
    assert!(client.jobs(QUEUE).state(JobState::Dead).delete().await.unwrap() > 40);
    client.enqueue(QUEUE, &PAYLOAD[..]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_pushes_to_its_full_queue_before_its_ack_learns_the_cure() {
    const CURE: &str = "ack first, push to another group, or raise backlog_max";
    let (node, client) = small_queue().await;
    let mut member = join(&client, 1).await;
    client.enqueue(QUEUE, "first").await.unwrap();
    let _running = next(&mut member).await;
    until_push_fails_with(&client, CURE).await;
    until_problem(&node, QUEUE, CURE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn windows_of_finished_jobs_count_towards_the_backlog() {
    let (_node, client) = small_queue().await;
    let mut member = join(&client, 1).await;
    for number in 0..65_536 / 256 {
        match client.enqueue(QUEUE, "").name(format!("{number:0256}")).window(HOUR).await {
            Ok(_) => next(&mut member).await.ack(),
            Err(error) => return assert!(error.to_string().contains("shorten their window"), "{error:?}"),
        }
    }
    panic!("the names alone exceed the limit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_fill_a_node_only_up_to_its_memory() {
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let name = |number: u64| format!("{number:0256}");
    let mut backlog_bytes = 0;
    for queue in ["a", "b", "c"] {
        client.create_queue(queue).await.unwrap();
        let mut added = 0;
        for batch in 0.. {
            let numbers = batch * 1_000..(batch + 1) * 1_000;
            let sent: Vec<_> = numbers.map(|it| client.enqueue(queue, "").name(name(it)).into_future()).collect();
            for result in futures_util::future::join_all(sent).await {
                assert!(matches!(result, Ok(_) | Err(EnqueueError::Full(_))), "{result:?}");
                added += u64::from(result.is_ok());
            }
            assert!(added * 256 <= 16 << 20, "the names of {queue} alone exceed a quarter of the memory");
            if added < (batch + 1) * 1_000 {
                break;
            }
        }
        let counts = client.jobs(queue).counts().await.unwrap();
        assert!(counts.waiting == added && counts.backlog_bytes > added * 256, "{added} are added: {counts:?}");
        backlog_bytes += counts.backlog_bytes;
    }
    let used_bytes = node.metrics().await.get("broky_memory_used_bytes") as u64;
    assert!(backlog_bytes <= 32 << 20 && used_bytes <= 64 << 20, "{backlog_bytes} in backlogs, {used_bytes} in all");
    assert_eq!(client.jobs("a").cancel(name(0)).await, Ok(Cancellation::Cancelled));
}

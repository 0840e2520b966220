//! The rate of a group, and its pause.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_cluster_tests::outcomes::next;

use super::{Cluster, Counts, EMPTY, QUEUE, Runs, Worker};
use super::{counts, enqueue_numbers, join, queue, until_counts, until_members};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_workers_share_one_rate_also_across_a_failover() {
    const RATE: f64 = 20.0;
    /// Each worker can begin one job late, and a window has a job at both ends. A slow commit adds one more.
    const SLACK: f64 = 7.0;
    let mut cluster = Cluster::start(|_| ()).await;
    let client = cluster.client().await;
    client.create_queue(QUEUE).rate(RATE).await.unwrap();
    let runs = Runs::default();
    let mut workers = Vec::new();
    for _ in 0..5 {
        workers.push(Worker::noting(&cluster.client().await, &runs));
    }
    until_members(&client, 5).await;
    enqueue_numbers(&client, 0..60).await;
    runs.until_count(20).await;
    cluster.stop(cluster.coordinator().await).await;
    until_counts(&client, EMPTY).await;
    assert_eq!(BTreeSet::from_iter(runs.payloads()).len(), 60);
    let all = runs.all();
    for (at, first) in all.iter().enumerate() {
        for (count, last) in (1_u32..).zip(&all[at..]) {
            let window = last.begun - first.begun;
            assert!(f64::from(count) <= RATE * window.as_secs_f64() + SLACK, "{count} jobs begin in {window:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_recalls_prefetched_jobs_and_delivers_none_until_its_end() {
    let (_node, client) = queue().await;
    let mut member = join(&client, 10).await;
    enqueue_numbers(&client, 0..5).await;
    let running = next(&mut member).await;
    until_counts(&client, Counts { running: 5, ..EMPTY }).await;
    client.update_group(QUEUE).rate(0.0).await.unwrap();
    until_counts(&client, Counts { waiting: 4, running: 1, ..EMPTY }).await;
    running.ack();
    enqueue_numbers(&client, 5..6).await;
    until_counts(&client, Counts { waiting: 5, ..EMPTY }).await;
    assert!(client.jobs(QUEUE).take(Duration::from_millis(300)).await.unwrap().job.is_none());
    assert_eq!(counts(&client.jobs(QUEUE)).await, Counts { waiting: 5, ..EMPTY });

    client.update_group(QUEUE).rate(f64::INFINITY).await.unwrap();
    for number in 1..6 {
        let job = next(&mut member).await;
        assert_eq!((job.payload(), job.attempt()), (number.to_string().as_bytes(), 1));
        job.ack();
    }
}

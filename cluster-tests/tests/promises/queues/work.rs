//! `Client::work` does the duties of a worker for its handler.

use std::time::Duration;

use broky_client::{Client, GroupBuilder, JobState, Verdict};
use broky_cluster_tests::launch::embedded::{TestNode, client_of};
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::relay::Relay;
use broky_cluster_tests::wait::in_time;
use tokio::sync::watch;

use super::{Counts, EMPTY, HOUR, QUEUE, Runs, WORKERS, Worker};
use super::{enqueue_numbers, join, queue, until_counts, until_members};

fn group(client: &Client) -> GroupBuilder {
    client.group(QUEUE, [QUEUE])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_outlasts_the_deadline_runs_once() {
    const ACK_DEADLINE: Duration = Duration::from_secs(2);
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let runs = Runs::default();
    let _workers = [runs.clone(), runs.clone()].map(|runs| {
        Worker::spawn(group(&client).ack_deadline(ACK_DEADLINE).work(1, move |job| {
            runs.note(&job);
            async {
                tokio::time::sleep(2 * ACK_DEADLINE).await;
                Ok(())
            }
        }))
    });
    until_members(&client, 2).await;
    enqueue_numbers(&client, 0..1).await;
    until_counts(&client, EMPTY).await;
    assert_eq!(runs.payloads(), ["0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_or_panic_of_a_handler_fails_only_its_job() {
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let runs = Runs::default();
    let noted = runs.clone();
    let worker = Worker::spawn(group(&client).max_attempts(2).backoff(Duration::from_millis(10)).work(1, move |job| {
        noted.note(&job);
        async move {
            match job.name() {
                Some("panics") => panic!("no template"),
                Some("fails") => Err("no address".into()),
                Some(_) | None => Ok(()),
            }
        }
    }));
    until_members(&client, 1).await;
    for name in ["panics", "fails", "works"] {
        client.enqueue(QUEUE, name).name(name).await.unwrap();
    }
    until_counts(&client, Counts { dead: 2, ..EMPTY }).await;
    assert_eq!(runs.payloads(), ["fails", "fails", "panics", "panics", "works"]);
    for (name, words) in [("panics", "no template"), ("fails", "no address")] {
        let error = client.jobs(QUEUE).get(name).await.unwrap().unwrap().error;
        assert!(error.contains(words), "{error}");
    }
    worker.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verdict_of_a_handler_decides_the_fate_of_its_job() {
    let (_node, client) = queue().await;
    let _worker = Worker::spawn(client.work(QUEUE, 3, async |job| {
        let verdict = match job.name() {
            Some("postponed") => Verdict::Postpone(HOUR),
            Some("retried") => Verdict::RetryAfter(HOUR, "busy".to_owned()),
            Some(_) | None => Verdict::DeadLetter("invalid".to_owned()),
        };
        Err(verdict.into())
    }));
    let fates = [
        ("postponed", JobState::Delayed, 0, ""),
        ("retried", JobState::Delayed, 1, "busy"),
        ("dead", JobState::Dead, 1, "invalid"),
    ];
    for (name, ..) in fates {
        client.enqueue(QUEUE, "").name(name).await.unwrap();
    }
    until_counts(&client, Counts { scheduled: 2, dead: 1, ..EMPTY }).await;
    for (name, state, failures, error) in fates {
        let job = client.jobs(QUEUE).get(name).await.unwrap().unwrap();
        assert_eq!((job.state, job.error.as_str()), (state, error));
        assert!(state == JobState::Dead || job.failures == failures && job.due_in > Some(HOUR / 2), "{job:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_stops_finishes_its_running_jobs_and_returns_the_others() {
    let (_node, client) = queue().await;
    let runs = Runs::default();
    let noted = runs.clone();
    let (finish, may_finish) = watch::channel(false);
    let Worker { stop, task } = Worker::spawn(client.work(QUEUE, 2, move |job| {
        noted.note(&job);
        let mut may_finish = may_finish.clone();
        async move { Ok(may_finish.wait_for(|may| *may).await.map(drop)?) }
    }));
    enqueue_numbers(&client, 0..10).await;
    runs.until_count(2).await;
    until_counts(&client, Counts { waiting: 7, running: 3, ..EMPTY }).await;
    drop(stop);
    until_counts(&client, Counts { waiting: 8, running: 2, ..EMPTY }).await;
    assert!(!task.is_finished());
    finish.send_replace(true);
    in_time("the worker ends", task).await.unwrap().unwrap();
    until_counts(&client, Counts { waiting: 8, ..EMPTY }).await;
    assert_eq!(runs.payloads(), ["0", "1"]);
    let mut member = join(&client, 1).await;
    let returned = next(&mut member).await;
    assert_eq!((returned.payload(), returned.attempt()), (&b"2"[..], 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_returns_to_a_cluster_that_is_founded_anew() {
    let node = TestNode::start_on_own_port(WORKERS);
    let relay = Relay::start(node.address()).await;
    let client = client_of(relay.address()).await;
    let runs = Runs::default();
    let worker = Worker::noting(&client, &runs);
    client.enqueue(QUEUE, "before").create().await.unwrap();
    until_counts(&client, EMPTY).await;
    let replacement = TestNode::start(WORKERS);
    relay.lead_to(replacement.address());
    node.stop().await;
    until_members(&replacement.client().await, 1).await;
    client.enqueue(QUEUE, "after").await.unwrap();
    runs.until_count(2).await;
    assert_eq!(runs.payloads(), ["after", "before"]);
    assert!(runs.all().iter().all(|run| run.attempt == 1));
    worker.stop().await;
}

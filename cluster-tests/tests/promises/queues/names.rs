//! A job with a name: a second one is ignored or replaces it, and a producer finds and cancels it.

use std::future::IntoFuture as _;
use std::time::Duration;

use broky_client::{Cancellation, Client, EnqueueError, EnqueueOutcome, ErrorCode, GroupChangeError, Job, JobState};
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::wait::until;

use super::{Cluster, Counts, EMPTY, HOUR, QUEUE, counts, join, queue, until_counts};

async fn get(client: &Client, name: &str) -> Option<Job> {
    client.jobs(QUEUE).get(name).await.unwrap()
}

async fn cancel(client: &Client, name: &str) -> Cancellation {
    client.jobs(QUEUE).cancel(name).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_is_in_use_until_its_job_is_done_or_dead() {
    let (_node, client) = queue().await;
    let enqueue = async |payload: &'static str| client.enqueue(QUEUE, payload).name("n").await.unwrap();
    let first = enqueue("first").await;
    let second = enqueue("second").await;
    assert_eq!((first.outcome, second.outcome, second.id), (EnqueueOutcome::Added, EnqueueOutcome::Ignored, first.id));
    let found = get(&client, "n").await.unwrap();
    assert_eq!((found.id, found.state, found.name.as_deref()), (first.id, JobState::Waiting, Some("n")));

    let mut member = join(&client, 1).await;
    let job = next(&mut member).await;
    assert_eq!((job.payload(), job.name()), (&b"first"[..], Some("n")));
    assert_eq!(get(&client, "n").await.unwrap().state, JobState::Running);
    assert_eq!(enqueue("while it runs").await.outcome, EnqueueOutcome::Ignored);
    job.ack();
    until("the job is done", async || get(&client, "n").await, Option::is_none).await;

    assert_eq!(enqueue("dies").await.outcome, EnqueueOutcome::Added);
    next(&mut member).await.with_error("no address").dead_letter();
    until_counts(&client, Counts { dead: 1, ..EMPTY }).await;
    let dead = get(&client, "n").await.unwrap();
    assert_eq!((dead.state, dead.error.as_str()), (JobState::Dead, "no address"));
    assert_eq!(enqueue("after the dead one").await.outcome, EnqueueOutcome::Added);
    until_counts(&client, Counts { running: 1, dead: 1, ..EMPTY }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_takes_the_place_of_a_scheduled_or_prefetched_job() {
    let (_node, client) = queue().await;
    let replace = |payload: &'static str| client.enqueue(QUEUE, payload).name("n").replace();
    assert_eq!(replace("tomorrow").delay(HOUR).await.unwrap().outcome, EnqueueOutcome::Added);
    let mut member = join(&client, 10).await;
    assert_eq!(replace("prefetched").await.unwrap().outcome, EnqueueOutcome::Replaced);
    until_counts(&client, Counts { running: 1, ..EMPTY }).await;
    let last = replace("last").delay(HOUR).await.unwrap();
    assert_eq!((last.outcome, get(&client, "n").await.unwrap().id), (EnqueueOutcome::Replaced, last.id));
    until_counts(&client, Counts { scheduled: 1, ..EMPTY }).await;
    client.jobs(QUEUE).only(last.id).retry().await.unwrap();
    assert_eq!(next(&mut member).await.payload(), b"last");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_job_that_runs_continues_without_a_retry() {
    let (_node, client) = queue().await;
    let mut member = join(&client, 10).await;
    let old = client.enqueue(QUEUE, "old").name("n").await.unwrap();
    let running = next(&mut member).await;
    let new = client.enqueue(QUEUE, "new").name("n").replace().delay(HOUR).await.unwrap();
    assert_eq!((new.outcome, get(&client, "n").await.unwrap().id), (EnqueueOutcome::Replaced, new.id));
    let listed = client.jobs(QUEUE).only(old.id).page(None, 1).await.unwrap().jobs.remove(0);
    assert!(listed.state == JobState::Running && listed.is_replaced && listed.name.is_none(), "{listed:?}");
    running.nack();
    until_counts(&client, Counts { scheduled: 1, ..EMPTY }).await;
    assert_eq!(get(&client, "n").await.unwrap().id, new.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_keeps_the_name_of_a_finished_job_until_it_ends() {
    let (_node, client) = queue().await;
    let mut member = join(&client, 1).await;
    for (name, window) in [("long", HOUR), ("short", Duration::from_millis(300))] {
        client.enqueue(QUEUE, "").name(name).window(window).await.unwrap();
        next(&mut member).await.ack();
    }
    until_counts(&client, EMPTY).await;
    let outcome = async |name: &str| client.enqueue(QUEUE, "").name(name).delay(HOUR).await.unwrap().outcome;
    let done = get(&client, "long").await.unwrap();
    assert!(done.state == JobState::Done && done.window_left > Some(HOUR / 2), "{done:?}");
    assert_eq!(outcome("long").await, EnqueueOutcome::Ignored);
    assert_eq!(client.jobs(QUEUE).page(None, 10).await.unwrap().jobs.len(), 0);
    until("the short window ends", async || outcome("short").await, |it| *it == EnqueueOutcome::Added).await;
    assert_eq!(cancel(&client, "long").await, Cancellation::Missing);
    assert_eq!(outcome("long").await, EnqueueOutcome::Added, "the cancellation has ended the window");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancellation_says_whether_a_worker_has_had_the_job() {
    let (_node, client) = queue().await;
    let enqueue =
        async || assert_eq!(client.enqueue(QUEUE, "").name("n").await.unwrap().outcome, EnqueueOutcome::Added);
    assert_eq!(cancel(&client, "n").await, Cancellation::Missing);
    enqueue().await;
    assert_eq!(cancel(&client, "n").await, Cancellation::Cancelled);

    let mut member = join(&client, 10).await;
    enqueue().await;
    until_counts(&client, Counts { running: 1, ..EMPTY }).await;
    assert_eq!(cancel(&client, "n").await, Cancellation::Cancelled, "the member has not begun the job");

    enqueue().await;
    next(&mut member).await.nack_after(HOUR);
    until_counts(&client, Counts { scheduled: 1, ..EMPTY }).await;
    assert_eq!(cancel(&client, "n").await, Cancellation::Stopped);

    enqueue().await;
    let running = next(&mut member).await;
    assert_eq!(cancel(&client, "n").await, Cancellation::Running);
    assert!(get(&client, "n").await.is_none());
    running.nack();
    until_counts(&client, EMPTY).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_producers_add_each_name_once_also_across_a_failover() {
    let mut cluster = Cluster::start(|_| ()).await;
    let producers = [cluster.client().await, cluster.client().await];
    producers[0].create_queue(QUEUE).await.unwrap();
    let (progress, mut reached) = tokio::sync::watch::channel(0);
    let race = async {
        for number in 0..200 {
            let sent = producers.each_ref().map(|it| it.enqueue(QUEUE, "").name(number.to_string()).into_future());
            let [first, second] = sent;
            let (first, second) = tokio::try_join!(first, second).unwrap();
            let mut outcomes = [first.outcome.name(), second.outcome.name()];
            outcomes.sort_unstable();
            assert_eq!((outcomes, first.id), (["added", "ignored"], second.id), "name {number}");
            progress.send_replace(number);
        }
    };
    let failover = async {
        let at = cluster.coordinator().await;
        reached.wait_for(|number| *number >= 20).await.unwrap();
        cluster.stop(at).await;
    };
    tokio::join!(race, failover);
    assert_eq!(counts(&producers[0].jobs(QUEUE)).await, Counts { waiting: 200, ..EMPTY });
    assert_eq!(cancel(&producers[1], "0").await, Cancellation::Cancelled);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_has_one_to_256_bytes_of_any_text() {
    let (_node, client) = queue().await;
    for name in [String::new(), "x".repeat(257), "é".repeat(129), "x".repeat(2 << 20)] {
        // The job behind it shares its request, and must not share its fate.
        let [refused, other] = [&name, "other"].map(|it| client.enqueue(QUEUE, "").name(it).into_future());
        let refused = refused.await.unwrap_err();
        assert!(matches!(refused, EnqueueError::Rejected { code: ErrorCode::LimitExceeded, .. }), "{refused:?}");
        assert!(refused.to_string().contains("1 to 256 bytes"), "{refused}");
        other.await.unwrap();
        let jobs = client.jobs(QUEUE);
        for refused in [jobs.get(&name).await.unwrap_err(), jobs.cancel(&name).await.unwrap_err()] {
            assert!(matches!(refused, GroupChangeError::Refused { .. }), "{refused:?}");
        }
    }
    for name in ["é".repeat(128), "\0 */\n".to_owned()] {
        client.enqueue(QUEUE, "").name(&name).await.unwrap();
        assert_eq!(get(&client, &name).await.unwrap().name, Some(name));
    }
    assert_eq!(counts(&client.jobs(QUEUE)).await, Counts { waiting: 3, ..EMPTY });
}

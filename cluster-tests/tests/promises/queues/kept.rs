//! Jobs that wait on purpose stay in their group, and a job that is deleted does not run.

use std::time::Duration;

use broky_client::{
    EnqueueError, EnqueueOutcome, GroupEvent, GroupSeek, JobState, Message, SubscribeOptions, WhenFull,
};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::wait::{in_time, until};
use serde_json::Value;

use super::{Cluster, Counts, EMPTY, HOUR, QUEUE, WORKERS, counts, join, push, report, until_counts, until_problem};

fn job(key: &'static str, bytes: usize) -> Message {
    Message::new(key, vec![b'x'; bytes])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neighbours_that_fill_the_node_cost_a_group_no_scheduled_job() {
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let create = async |name: &'static str| client.create_group(name, [name]).when_full(WhenFull::DropOldest).await;
    create(QUEUE).await.unwrap();
    push(&client, (0..900).map(|_| job(QUEUE, 10_000).delay(HOUR))).await;
    let reminders = Counts { scheduled: 900, ..EMPTY };
    until_counts(&client, reminders).await;
    for name in ["a", "b", "c", "d", "e", "f"] {
        // The records of the jobs that the previous neighbour has dropped can still take the room.
        until("the neighbour exists", async || create(name).await, Result::is_ok).await.unwrap();
        // The log could evict a larger burst before the group reads it.
        for pushed in (52..=260).step_by(52) {
            push(&client, (0..52).map(|_| job(name, 50_000))).await;
            let has_read = |it: &Value| it["received_messages"] == pushed && it["is_stored"] == true;
            until("the neighbour has its jobs", async || report(&node, name).await, has_read).await;
        }
    }
    until_problem(&node, "f", "raise --memory").await;
    // Backlogs stop at 45 % of the memory, and each group keeps a little room beyond that.
    let share = async || node.metrics().await.get("broky_backlogs_bytes") / f64::from(64 << 20);
    until("the groups stay within their room", share, |share| *share < 0.47).await;
    let mut member = join(&client, 1).await;
    for _ in 0..200 {
        push(&client, [job(QUEUE, 10_000)]).await;
        next(&mut member).await.ack();
    }
    until_counts(&client, reminders).await;
    assert_eq!(report(&node, QUEUE).await["lost_messages"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_seek_keeps_scheduled_jobs_and_dead_letters_and_counts_the_rest() {
    let mut cluster = Cluster::start(|_| ()).await;
    let client = cluster.client().await;
    client.create_group(QUEUE, [QUEUE]).await.unwrap();
    let mut member = join(&client, 1).await;
    push(&client, [job(QUEUE, 1)]).await;
    next(&mut member).await.dead_letter();
    member.leave().await;
    push(&client, [job(QUEUE, 1).delay(HOUR), job(QUEUE, 1), job(QUEUE, 1)]).await;
    client.enqueue(QUEUE, "reminder").name("reminder").delay(HOUR).await.unwrap();
    client.enqueue(QUEUE, "report").name("report").every(HOUR).await.unwrap();
    let kept = Counts { scheduled: 3, dead: 1, ..EMPTY };
    until_counts(&client, Counts { waiting: 2, ..kept }).await;
    let changed = client.seek_group(QUEUE, GroupSeek::Live).await.unwrap();
    assert!(changed.dropped == 2 && changed.note.contains('2'), "{changed:?}");
    assert_eq!(counts(&client.jobs(QUEUE)).await, kept);
    client.seek_group(QUEUE, GroupSeek::Ago(Duration::from_millis(1))).await.unwrap();
    until_counts(&client, kept).await;
    // The log still has the pushed jobs. The two dropped ones return, and the kept ones do not double.
    assert_eq!(client.seek_group(QUEUE, GroupSeek::Earliest).await.unwrap().dropped, 0);
    until_counts(&client, Counts { waiting: 2, ..kept }).await;
    cluster.stop(cluster.coordinator().await).await;
    until_counts(&client, Counts { waiting: 2, ..kept }).await;
    assert!(client.jobs(QUEUE).get("report").await.unwrap().unwrap().schedule.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_group_stays_with_a_warning_unless_it_is_temporary() {
    let node = TestNode::start_with(WORKERS, |config| config.group_idle = Duration::from_secs(3));
    let client = node.client().await;
    client.enqueue(QUEUE, "waits").create().await.unwrap();
    client.create_group("later", ["later"]).await.unwrap();
    client.create_group("temporary", ["later"]).idle(Duration::from_secs(3)).await.unwrap();
    push(&client, [job("later", 1).delay(HOUR)]).await;
    client.create_group("unused", ["unused"]).await.unwrap();
    until("the group ends", async || report(&node, "temporary").await, Value::is_null).await;
    for group in [QUEUE, "later", "unused"] {
        until_problem(&node, group, "start a member; if the group is unused").await;
    }
    assert_eq!(counts(&client.jobs(QUEUE)).await, Counts { waiting: 1, ..EMPTY });
    assert_eq!(counts(&client.jobs("later")).await, Counts { scheduled: 1, ..EMPTY });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_group_drops_dead_letters_first_and_keeps_its_scheduled_job() {
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let mut member = client.group(QUEUE, [QUEUE]).backlog_max(65_536).when_full(WhenFull::DropOldest).await.unwrap();
    push(&client, [job(QUEUE, 1).delay(HOUR).priority(9)]).await;
    for _ in 0..80 {
        push(&client, [job(QUEUE, 1_000)]).await;
        loop {
            if let GroupEvent::Message(job) = in_time("a job", member.next()).await.unwrap().unwrap() {
                break job.dead_letter();
            }
        }
    }
    member.leave().await;
    let look = async || counts(&client.jobs(QUEUE)).await;
    let full = until("the last job is dead", look, |seen| seen.running == 0).await;
    assert!(full.scheduled == 1 && (40..80).contains(&full.dead), "{full:?}");
    push(&client, (0..30).map(|_| job(QUEUE, 1_000))).await;
    until("waiting jobs displace dead ones", look, |seen| seen.waiting == 30 && seen.dead < full.dead).await;
    push(&client, (0..100).map(|_| job(QUEUE, 1_000))).await;
    assert_eq!(until("no dead letter is left", look, |seen| seen.dead == 0).await.scheduled, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enqueue_succeeds_only_when_a_group_takes_the_job() {
    let cluster = Cluster::start(|_| ()).await;
    let client = cluster.client().await;
    let mut everything = client.subscribe(SubscribeOptions::new(["*"])).await.unwrap();
    client.create_group("other", [QUEUE]).await.unwrap();
    let refused = client.enqueue(QUEUE, "lost").delay(HOUR).await.unwrap_err();
    assert!(matches!(refused, EnqueueError::NoQueue(_)) && refused.to_string().contains(QUEUE), "{refused:?}");
    assert!(client.jobs(QUEUE).counts().await.is_err(), "the refused call has created the group");

    assert_eq!(client.enqueue(QUEUE, "kept").create().await.unwrap().outcome, EnqueueOutcome::Added);
    let mut member = join(&client, 1).await;
    assert_eq!(next(&mut member).await.payload(), b"kept");
    let options = member.definition().options;
    assert_eq!((options["when_full"].as_str(), options["max_attempts"].as_str()), ("reject", "20"));

    push(&client, [Message::new(QUEUE, "pushed")]).await;
    let batch = in_time("the push", everything.next_batch()).await.unwrap().unwrap();
    assert_eq!(batch.messages().next().unwrap().payload(), b"pushed");
    assert_eq!(client.jobs("other").page(None, 10).await.unwrap().jobs.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_recalls_the_jobs_that_a_member_has_not_begun() {
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let mut member = client.group(QUEUE, [QUEUE]).await.unwrap();
    push(&client, (0..100).map(|number| Message::new(QUEUE, number.to_string()))).await;
    let begun = next(&mut member).await;
    until_counts(&client, Counts { running: 100, ..EMPTY }).await;
    let jobs = client.jobs(QUEUE);
    let listed = jobs.page(None, 2).await.unwrap().jobs;
    assert_eq!(jobs.clone().only(listed[0].id).delete().await, Ok(0), "the member has begun this job");
    assert_eq!(jobs.clone().only(listed[1].id).delete().await, Ok(1));
    assert_eq!(jobs.clone().state(JobState::Waiting).delete().await, Ok(98));
    begun.ack();
    push(&client, [Message::new(QUEUE, "later")]).await;
    assert_eq!(next(&mut member).await.payload(), b"later");
}

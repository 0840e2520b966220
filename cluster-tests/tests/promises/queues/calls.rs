//! The calls that adapters need: counts, temporary groups, the deletion of a group, a member's credit, and single jobs.

use std::time::Duration;

use broky_client::GroupChangeError;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::wait::{DEADLINE, until};

use super::{Counts, EMPTY, HOUR, QUEUE, WORKERS, counts, enqueue_numbers, join, queue, until_counts};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_have_each_job_in_one_state() {
    let (_node, client) = queue().await;
    enqueue_numbers(&client, 0..8).await;
    client.enqueue(QUEUE, "").delay(HOUR).await.unwrap();
    let mut member = join(&client, 3).await;
    next(&mut member).await.dead_letter();
    next(&mut member).await.nack_after(HOUR);
    next(&mut member).await.ack();
    until_counts(&client, Counts { waiting: 2, scheduled: 2, running: 3, dead: 1 }).await;
    let all = client.jobs(QUEUE).counts().await.unwrap();
    assert!(all.members == 1 && (1..all.backlog_max_bytes).contains(&all.backlog_bytes), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_group_ends_with_its_jobs_only_after_its_last_member() {
    const IDLE: Duration = Duration::from_secs(1);
    let node = TestNode::start(WORKERS);
    let client = node.client().await;
    let member = client.group(QUEUE, [QUEUE]).idle(IDLE).await.unwrap();
    client.enqueue(QUEUE, "").delay(HOUR).await.unwrap();
    tokio::time::sleep(2 * IDLE).await;
    assert_eq!(counts(&client.jobs(QUEUE)).await, Counts { scheduled: 1, ..EMPTY });
    member.leave().await;
    until("the group ends", async || super::report(&node, QUEUE).await, serde_json::Value::is_null).await;
    let count = async || client.jobs(QUEUE).counts().await;
    until("the name is free", count, |result| matches!(result, Err(GroupChangeError::Mismatch(_)))).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_of_a_group_waits_for_its_members_and_counts_its_jobs() {
    let (_node, client) = queue().await;
    enqueue_numbers(&client, 0..2).await;
    client.enqueue(QUEUE, "").name("n").window(HOUR).delay(HOUR).await.unwrap();
    let member = join(&client, 1).await;
    let refused = client.delete_group(QUEUE).await.unwrap_err();
    let this_process = format!("[{}]@", std::process::id());
    assert!(matches!(&refused, GroupChangeError::Mismatch(why) if why.contains(&this_process)), "{refused:?}");
    member.leave().await;
    let delete = async || client.delete_group(QUEUE).await;
    assert_eq!(until("the member has left", delete, Result::is_ok).await, Ok(Some(3)));
    assert_eq!(delete().await, Ok(None));
    client.create_queue(QUEUE).await.unwrap();
    assert!(client.jobs(QUEUE).get("n").await.unwrap().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_gets_as_many_jobs_as_its_latest_credit() {
    let (_node, client) = queue().await;
    enqueue_numbers(&client, 0..10).await;
    let mut member = join(&client, 1).await;
    until_counts(&client, Counts { waiting: 9, running: 1, ..EMPTY }).await;
    member.set_credit(4);
    until_counts(&client, Counts { waiting: 6, running: 4, ..EMPTY }).await;
    member.set_credit(2);
    for _ in 0..4 {
        next(&mut member).await.ack();
    }
    until_counts(&client, Counts { waiting: 4, running: 2, ..EMPTY }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn taken_job_is_settled_by_its_latest_receipt() {
    let (_node, client) = queue().await;
    let jobs = client.jobs(QUEUE);
    assert!(jobs.take(Duration::ZERO).await.unwrap().job.is_none());
    let take = async || jobs.take(DEADLINE).await.unwrap().job.unwrap();
    let (first, _) = tokio::join!(take(), async { client.enqueue(QUEUE, "one").name("n").await.unwrap() });
    assert_eq!((first.job().message.payload(), first.job().name.as_deref()), (&b"one"[..], Some("n")));
    assert_eq!(first.extend().await, Ok(true));
    assert_eq!(first.nack(Duration::from_millis(1), "busy").await, Ok(true));
    let second = take().await;
    assert_eq!((second.job().attempt, second.job().error.as_str()), (2, "busy"));
    assert_eq!(first.dead_letter("too late").await, Ok(false));
    assert_eq!(second.postpone(Duration::from_millis(1)).await, Ok(true));
    let third = take().await;
    assert_eq!(third.job().failures, 1);
    assert_eq!(third.ack().await, Ok(true));
    assert_eq!(counts(&jobs).await, EMPTY);
}

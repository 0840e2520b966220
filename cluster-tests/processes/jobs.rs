//! Tests of groups as job queues, with the Rust client and default settings: the order of work, retries, fair shares, expiry,
//! and nodes that pause.

use std::time::{Duration, Instant};

use broky_client::{Client, GroupEvent, GroupMember, GroupMessage, GroupMode, Message};
use broky_cluster_tests::http::call;
use broky_cluster_tests::outcomes::{next, push};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::admin::report;
use crate::cluster::Cluster;
use crate::coordinator::coordinator;
use crate::node::ServedNode;
use crate::process::until;

/// Jobs with these numbers, all of one key.
fn jobs(numbers: std::ops::Range<u32>) -> impl Iterator<Item = Message> {
    numbers.map(|number| Message::new("job", number.to_string()))
}

fn number(job: &GroupMessage) -> u32 {
    std::str::from_utf8(job.payload()).unwrap().parse().unwrap()
}

/// Acknowledges this many jobs, and returns their numbers.
async fn work(member: &mut GroupMember, count: usize) -> Vec<u32> {
    let mut numbers = Vec::new();
    for _ in 0..count {
        let job = next(member).await;
        numbers.push(number(&job));
        job.ack();
    }
    numbers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nack_keeps_the_order_of_work() {
    let node = ServedNode::start();
    let client = node.client().await;
    for (index, mode) in [GroupMode::KeyAffinity, GroupMode::Exclusive].into_iter().enumerate() {
        let mut member = client.group(format!("g{index}"), ["job"]).mode(mode).await.unwrap();
        for delay in [Duration::ZERO, Duration::from_millis(200)] {
            push(&client, jobs(1..6)).await;
            next(&mut member).await.nack_after(delay);
            assert_eq!(work(&mut member, 5).await, [1, 2, 3, 4, 5], "{mode:?}, {delay:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_key_of_an_exclusive_group_delays_no_other() {
    let node = ServedNode::start();
    let client = node.client().await;
    let mut member = client.group("g", ["job*"]).mode(GroupMode::Exclusive).await.unwrap();
    push(&client, jobs(1..3)).await;
    next(&mut member).await.nack_after(Duration::from_secs(3_600));
    push(&client, jobs(3..4).chain([Message::new("job.other", "9")])).await;
    assert_eq!(work(&mut member, 1).await, [9]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_member_does_not_begin_the_jobs_that_another_one_has_got() {
    let node = ServedNode::start();
    let client = node.client().await;
    let join = || client.group("g", ["job"]).mode(GroupMode::KeyAffinity).ack_deadline(Duration::from_secs(1));
    let mut late = join().await.unwrap();
    push(&client, jobs(1..6)).await;
    let stuck = next(&mut late).await;
    let mut other = join().await.unwrap();
    assert_eq!(work(&mut other, 5).await, [1, 2, 3, 4, 5]);
    other.leave().await;
    stuck.ack();
    push(&client, jobs(6..7)).await;
    assert_eq!(work(&mut late, 1).await, [6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_always_fails_backs_off_and_starves_no_other() {
    let node = ServedNode::start();
    let client = node.client().await;
    let mut member = client.group("g", ["job"]).credit(1).await.unwrap();
    push(&client, jobs(0..21)).await;
    let (begun, mut failures, mut done) = (Instant::now(), 0, 0);
    while done < 20 || failures < 5 {
        let job = next(&mut member).await;
        if number(&job) == 0 {
            failures += 1;
            assert!(failures < 12, "only {done} good jobs are done");
        } else {
            done += 1;
            job.ack();
        }
    }
    assert!(
        begun.elapsed() >= Duration::from_millis(525),
        "five attempts wait for at least 3/4 of 100, 200 and 400 ms"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_members_get_the_jobs_that_wait_in_a_busy_one() {
    let node = ServedNode::start();
    let client = node.client().await;
    let mut busy = client.group("g", ["job"]).await.unwrap();
    push(&client, jobs(0..40)).await;
    let running = next(&mut busy).await;
    node.until_group("outstanding_messages", 40);
    let mut idle = client.group("g", ["job"]).await.unwrap();
    let mut numbers = Vec::new();
    for _ in 1..40 {
        let job = next(&mut idle).await;
        assert_eq!(job.attempt(), 1);
        numbers.push(number(&job));
        job.ack();
    }
    numbers.sort_unstable();
    assert_eq!((number(&running), numbers), (0, (1..40).collect()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_skips_the_jobs_that_expire_while_they_wait_in_it() {
    let node = ServedNode::start();
    let client = node.client().await;
    let mut member = client.group("g", ["job"]).await.unwrap();
    let life = Duration::from_secs(2);
    push(&client, jobs(0..20).map(|job| job.ttl_ms(2_000)).chain(jobs(20..21))).await;
    // On a slow machine, some jobs expire before they reach the member.
    until("the group has handed out its jobs", || {
        let group = report(&node.admin, "/groups")?["groups"][0].take();
        (group["outstanding_messages"].as_u64()? + group["expired_messages"].as_u64()? == 21).then_some(())
    });
    sleep(life).await;
    assert_eq!(work(&mut member, 1).await, [20]);
    assert_eq!(node.until_group("backlog_messages", 0)["expired_messages"], 20);
}

/// Eight members take one job each. Then the coordinator pauses until `resume_when` returns, and they acknowledge meanwhile.
/// They also acknowledge each further job. Another member receives a job when its ack is lost with the connection, or when
/// the pause comes before its holder is in the stored roster.
async fn ack_during_a_pause(coordinator: &ServedNode, resume_when: impl AsyncFnOnce()) -> (Client, JoinSet<()>) {
    let client = coordinator.client().await;
    let mut members = Vec::new();
    for _ in 0..8 {
        let group = client.group("workers", ["job"]).ack_deadline(Duration::from_secs(2));
        members.push(group.max_attempts(1).dead_letter_key("dead").await.unwrap());
    }
    push(&client, jobs(0..8)).await;
    let mut running = Vec::new();
    for member in &mut members {
        running.push(next(member).await);
    }
    coordinator.process.stop();
    running.into_iter().for_each(GroupMessage::ack);
    let keep_working = |mut member: GroupMember| async move {
        while let Some(Ok(event)) = member.next().await {
            if let GroupEvent::Message(job) = event {
                job.ack();
            }
        }
    };
    let working = members.into_iter().map(keep_working).collect();
    resume_when().await;
    coordinator.process.signal(Signal::CONT);
    (client, working)
}

/// Waits until the group has settled all jobs. Then checks that the log has no dead letter.
fn assert_no_dead_letter(node: &ServedNode) {
    node.until_group("backlog_messages", 0);
    node.push_lines("dead", b"end\n");
    assert_eq!(node.run(&["sub", "dead", "--from", "earliest", "--count", "1"]).read_line().trim_end(), "end");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_of_a_node_uses_no_attempt() {
    // After 3 s, the members also give up their connections.
    for pause in [Duration::from_millis(2_500), Duration::from_millis(4_500)] {
        let node = ServedNode::start();
        let _members = ack_during_a_pause(&node, async || sleep(pause).await).await;
        assert_no_dead_letter(&node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_coordinator_uses_no_attempt_and_rejects_new_jobs() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let survivor = &cluster.nodes[coordinator(&cluster)];
    let others = || cluster.nodes.iter().filter(|node| node.address != survivor.address);
    let client = survivor.client().await;
    let mut member = client.group("workers", ["job"]).await.unwrap();
    push(&client, jobs(0..1)).await;
    let job = next(&mut member).await;
    others().for_each(|node| node.process.signal(Signal::STOP));
    survivor.process.until_said("sends its clients away");
    // An absent member usually loses its jobs after 3 s.
    sleep(Duration::from_secs(5)).await;
    let groups = until("a report", || report(&survivor.admin, "/groups"));
    assert_eq!(groups["groups"][0]["outstanding_messages"], 1, "{groups}");
    for line in ["POST /v1/groups/workers/enqueue", "POST /v1/groups/workers/cancel?name=a"] {
        let answer = call(survivor.address.parse().unwrap(), line, "", "").await;
        assert!(answer.status == 503 && answer.body.contains(r#""outcome":"rejected""#), "{answer:?}");
    }
    others().for_each(|node| node.process.signal(Signal::CONT));
    job.ack();
    survivor.until_group("backlog_messages", 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deposed_coordinator_pushes_no_dead_letter() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let paused = coordinator(&cluster);
    let other = &cluster.nodes[(paused + 1) % 3];
    let successor_has_counted = async || {
        until("the successor has counted the acks", || {
            let groups = report(&other.admin, "/groups")?;
            (groups["groups"][0]["acked_messages"] == 8 && groups["groups"][0]["is_stored"] == true).then_some(())
        });
    };
    let _members = ack_during_a_pause(&cluster.nodes[paused], successor_has_counted).await;
    cluster.until_replicated();
    assert_no_dead_letter(&cluster.nodes[paused]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_job_and_hung_member_show_with_their_cures() {
    let node = ServedNode::start();
    let client = node.client().await;
    let mut member = client.group("g", ["job"]).await.unwrap();
    let until_shown = |words: &str| {
        until(words, || {
            report(&node.admin, "/groups")?["groups"][0]["problems"].to_string().contains(words).then_some(())
        });
        node.process.until_said(words);
    };
    push(&client, jobs(0..1)).await;
    for _ in 0..5 {
        next(&mut member).await.nack();
    }
    let stuck = next(&mut member).await;
    until_shown("has failed 5 times, and is retried without an end; correct the handler");
    client.update_group("g").ack_deadline(Duration::from_secs(1)).await.unwrap();
    until_shown("has settled nothing since; restart it");
    stuck.ack();
    node.until_group("problems", Vec::<String>::new());
}

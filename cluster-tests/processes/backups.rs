//! Tests of `broky backup` and `broky restore`: under load, during and after a loss, and with limits that are reached.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use broky_client::{Client, GroupEvent, GroupMember, Job, JobState, Message, WhenFull};
use broky_cluster_tests::http::call;
use broky_cluster_tests::launch::NodeSpec;
use broky_cluster_tests::mqtt_client::{Hello, MqttClient};
use broky_cluster_tests::outcomes::next;
use broky_cluster_tests::wait;
use tokio::task::{JoinSet, block_in_place};

use crate::cluster::Cluster;
use crate::folder::folder;
use crate::node::{ServedNode, small_node};
use crate::process::{Ended, Process, command_after};

pub(crate) const DAY: Duration = Duration::from_secs(86_400);
const CHAINS: usize = 20;
/// With [`reminders`], more than two pages of jobs, and far more than a pipe holds.
pub(crate) const MANY: usize = 600;

pub(crate) fn with_folder() -> NodeSpec {
    NodeSpec { data_dir: Some(folder("data")), ..small_node("a") }
}

pub(crate) fn new_file() -> PathBuf {
    folder("backup").join("shop")
}

pub(crate) fn run(node: &ServedNode, command: &str, file: &Path, flags: &[&str]) -> Ended {
    block_in_place(|| node.run(&[&[command, file.to_str().unwrap()], flags].concat()).finish(b""))
}

/// Backs `source` up, and restores the backup into a new node.
fn restored_copy(source: &ServedNode, spec: &NodeSpec) -> ServedNode {
    let file = new_file();
    run(source, "backup", &file, &[]).with_code(0);
    let target = ServedNode::start_from(spec);
    run(&target, "restore", &file, &[]).with_code(0);
    target
}

async fn push(client: &Client, messages: impl IntoIterator<Item = Message>) {
    let producer = client.producer().unwrap();
    let mut tickets = Vec::new();
    for message in messages {
        tickets.push(producer.push(message).await.unwrap());
    }
    for ticket in tickets {
        ticket.await.unwrap();
    }
}

fn reminders(count: usize) -> impl Iterator<Item = Message> {
    (0..count).map(|number| Message::new(format!("mail.{number}"), vec![b'x'; 4_000]).delay(DAY))
}

fn prices(count: usize) -> impl Iterator<Item = Message> {
    (0..count).map(|number| Message::new(format!("price.{number}"), "17").retain(true))
}

pub(crate) async fn fill(node: &ServedNode, count: usize) -> Client {
    let client = node.client().await;
    client.create_group("mail", ["mail.*"]).await.unwrap();
    push(&client, reminders(count).chain(prices(count))).await;
    until_jobs(&client, "mail", count).await;
    client
}

pub(crate) async fn jobs(client: &Client, group: &str) -> Vec<Job> {
    let mut all = Vec::new();
    let mut from = None;
    loop {
        let look = async || client.jobs(group).page(from, 10_000).await;
        let page = wait::until("the group answers", look, Result::is_ok).await.unwrap();
        all.extend(page.jobs);
        from = page.next;
        if from.is_none() {
            return all;
        }
    }
}

async fn until_jobs(client: &Client, group: &str, count: usize) {
    wait::until("the group has its jobs", async || jobs(client, group).await.len(), |len| *len == count).await;
}

async fn count_values(node: &ServedNode, pattern: &str) -> usize {
    let answer = call(node.address.parse().unwrap(), &format!("GET /v1/values?pattern={pattern}"), "", "").await;
    answer.json().as_array().unwrap().len()
}

/// The chain and the step of a chained job.
pub(crate) fn link(payload: &[u8]) -> (usize, u32) {
    let (chain, step) = std::str::from_utf8(payload).unwrap().split_once(' ').unwrap();
    (chain.parse().unwrap(), step.parse().unwrap())
}

/// Each job stores its step as a value, and pushes its successor to the other group, before it is acknowledged.
async fn work_on_chains(client: Client, mut member: GroupMember, other: &str, steps: Arc<[AtomicU32; CHAINS]>) {
    while let Some(Ok(GroupEvent::Message(job))) = member.next().await {
        let (chain, step) = link(job.payload());
        let done = Message::new(format!("step.{chain}"), format!("{chain} {step}")).retain(true);
        let successor = Message::new(format!("{other}.{chain}.{step}"), format!("{chain} {}", step + 1));
        push(&client, [done, successor]).await;
        job.ack();
        steps[chain].store(step, Relaxed);
    }
}

/// Gives the group `states` a dead, a postponed, a running and a waiting job. Returns the holder of the running one.
async fn add_jobs_in_each_state(client: &Client) -> impl Sized + use<> {
    let mut member = client.group("states", ["state.*"]).credit(1).ack_deadline(DAY).await.unwrap();
    push(client, [Message::new("state.dead", "1")]).await;
    next(&mut member).await.with_error("broken").dead_letter();
    push(client, [Message::new("state.postponed", "2")]).await;
    next(&mut member).await.postpone(DAY);
    push(client, [Message::new("state.running", "3")]).await;
    let running = next(&mut member).await;
    push(client, [Message::new("state.waiting", "4")]).await;
    until_jobs(client, "states", 4).await;
    (running, member)
}

async fn assert_jobs_in_each_state(client: &Client) {
    until_jobs(client, "states", 4).await;
    let mut all = jobs(client, "states").await;
    all.sort_by_key(|job| job.message.payload().to_vec());
    let states: Vec<_> = all.iter().map(|job| job.state).collect();
    assert_eq!(states, [JobState::Dead, JobState::Delayed, JobState::Waiting, JobState::Waiting]);
    assert_eq!(all[0].error, "broken");
    assert!(all[0].failed_by.contains('@') && all[0].failed_at.is_some(), "{:?}", all[0]);
    assert!(all[1].due_in.is_some_and(|rest| DAY / 2 < rest && rest < DAY), "{:?}", all[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_a_mixed_load_restores_without_a_lost_job_or_value() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let client = fill(&cluster.nodes[0], MANY).await;
    let _held = add_jobs_in_each_state(&client).await;
    let _lock = client.lock("lock.report").lease(DAY).await.unwrap();
    let hello = Hello { client_id: "lamp", session_expiry_s: 3_600, ..Hello::default() };
    let mut lamp = MqttClient::connect(cluster.nodes[1].address.parse().unwrap(), hello).await;
    lamp.subscribe("#").await;
    let steps = Arc::new([const { AtomicU32::new(0) }; CHAINS]);
    let mut workers = JoinSet::new();
    // The backup lists `mail` between these two groups.
    for (own, other) in [("even", "odd"), ("odd", "even")] {
        let member = client.group(own, [format!("{own}.*")]).await.unwrap();
        workers.spawn(work_on_chains(client.clone(), member, other, steps.clone()));
    }
    push(&client, (0..CHAINS).map(|chain| Message::new(format!("even.{chain}"), format!("{chain} 0")))).await;
    let slowest = async || steps.iter().map(|step| step.load(Relaxed)).min().unwrap();

    // While the backup waits for its reader, each chain takes several steps.
    let mut backup = cluster.nodes[2].run(&["backup", "-"]);
    let mut content = Vec::new();
    for _ in 0..3 {
        content.extend(block_in_place(|| backup.read(600_000)));
        let before = slowest().await;
        wait::until("the chains advance", slowest, |step| *step > before + 2).await;
    }
    content.extend(block_in_place(|| backup.wait()).with_code(0).stdout);
    workers.shutdown().await;
    drop(cluster);

    let file = new_file();
    fs::write(&file, content).unwrap();
    let target = ServedNode::start_from(&small_node("z"));
    run(&target, "restore", &file, &[]).with_code(0);
    let client = target.client().await;
    until_jobs(&client, "mail", MANY).await;
    assert_jobs_in_each_state(&client).await;
    assert_eq!(count_values(&target, "price.*").await, MANY);
    assert!(client.lock("lock.report").await.is_err());
    let chained = [jobs(&client, "even").await, jobs(&client, "odd").await].concat();
    let links: BTreeSet<_> = chained.iter().map(|job| link(job.message.payload())).collect();
    for chain in 0..CHAINS {
        let (_, stored) = link(client.value(format!("step.{chain}")).await.unwrap().unwrap().payload());
        // A job continues the chain from the stored step, or repeats steps before it.
        assert!(links.range((chain, 0)..=(chain, stored + 1)).next().is_some(), "chain {chain} at {stored}: {links:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_fails_when_the_cluster_loses_its_data_meanwhile() {
    // With a data directory, the cluster stays the same, and only its lineages change.
    for spec in [with_folder(), small_node("a")] {
        let node = ServedNode::start_from(&spec);
        fill(&node, MANY).await;
        let mut backup = node.run(&["backup", "-"]);
        let mut content = backup.read(200_000);
        drop(node);
        let node = ServedNode::start_from(&spec);
        let ended = backup.wait().with_code(1).saying("has lost data during the run");
        content.extend(ended.stdout);
        let file = new_file();
        fs::write(&file, content).unwrap();
        run(&node, "restore", &file, &[]).with_code(65);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_after_a_loss_keeps_the_earlier_file() {
    let spec = with_folder();
    let node = ServedNode::start_from(&spec);
    let client = fill(&node, 10).await;
    let file = new_file();
    let names = || fs::read_dir(file.parent().unwrap()).unwrap().count();
    run(&node, "backup", &file, &[]).with_code(0);
    // Without a loss, a much smaller backup replaces the file.
    client.jobs("mail").state(JobState::Delayed).delete().await.unwrap();
    run(&node, "backup", &file, &["--pattern", "price.1"]).with_code(0);
    run(&node, "backup", &file, &[]).with_code(0);
    assert_eq!(names(), 1);
    let good = fs::read(&file).unwrap();

    drop(node);
    let node = ServedNode::start_from(&spec);
    let said = run(&node, "backup", &file, &[]).with_code(1).stderr;
    assert!(said.contains("is not replaced") && file.with_extension("after-loss").exists(), "{said}");
    assert_eq!(fs::read(&file).unwrap(), good);
    run(&node, "backup", &file, &["--replace"]).with_code(0);
    run(&node, "backup", &file, &[]).with_code(0);
    assert_eq!(fs::read(file.with_extension("before-loss-1")).unwrap(), good);
    assert_eq!(names(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_that_cannot_be_written_keeps_the_earlier_file() {
    let node = ServedNode::start_from(&small_node("a"));
    fill(&node, 100).await;
    let file = new_file();
    run(&node, "backup", &file, &[]).with_code(0);
    let good = fs::read(&file).unwrap();
    let args = ["backup", file.to_str().unwrap(), "--server", &node.address];
    // A limit for the size of files makes a write fail, as a full disk does.
    Process::start(&mut command_after("trap '' XFSZ && ulimit -f 100", &args)).finish(b"").with_code(74);
    assert_eq!(fs::read(&file).unwrap(), good);
    assert_eq!(fs::read_dir(file.parent().unwrap()).unwrap().count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_value_is_no_job() {
    let source = ServedNode::start_from(&small_node("a"));
    push(&source.client().await, prices(3)).await;
    let file = new_file();
    run(&source, "backup", &file, &[]).with_code(0);
    let target = ServedNode::start_from(&small_node("z"));
    let client = target.client().await;
    client.create_group("prices", ["price.*"]).await.unwrap();
    run(&target, "restore", &file, &[]).with_code(0);
    // These messages follow the values in their logs.
    push(&client, (0..3).map(|number| Message::new(format!("price.{number}"), "job"))).await;
    let count = async || jobs(&client, "prices").await.iter().filter(|job| job.message.payload() == b"job").count();
    wait::until("the group has read the logs", count, |count| *count == 3).await;
    assert_eq!(jobs(&client, "prices").await.len(), 3);
    assert_eq!(count_values(&target, "price.*").await, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_backlogs_fit_into_equal_settings() {
    let source = ServedNode::start_from(&small_node("a"));
    let client = source.client().await;
    let mut counts = Vec::new();
    for (name, when_full) in [("dropping", WhenFull::DropOldest), ("rejecting", WhenFull::Reject)] {
        client.create_group(name, [name]).backlog_max(1 << 20).when_full(WhenFull::DropOldest).await.unwrap();
        let last = Message::new(name, "last");
        push(&client, std::iter::repeat_n(Message::new(name, "hello"), 6_000).chain([last])).await;
        let has_last = async || jobs(&client, name).await.last().is_some_and(|job| job.message.payload() == b"last");
        wait::until("the group has read all jobs", has_last, |has_last| *has_last).await;
        client.update_group(name).when_full(when_full).await.unwrap();
        counts.push((name, jobs(&client, name).await.len()));
    }
    let target = restored_copy(&source, &small_node("z"));
    for (name, count) in counts {
        assert!(count < 6_000, "the backlog is not full");
        until_jobs(&target.client().await, name, count).await;
    }
    let restored = target.client().await.update_group("dropping").await.unwrap();
    assert_eq!(restored.definition.options["when_full"], "drop_oldest");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_with_too_high_a_limit_restores_with_the_default() {
    let source = ServedNode::start_from(&NodeSpec { memory: Some("256MiB".to_owned()), ..small_node("a") });
    let client = fill(&source, 10).await;
    client.create_group("archive", ["mail.*"]).backlog_max(50 << 20).await.unwrap();
    push(&client, reminders(1)).await;
    let target = restored_copy(&source, &small_node("z"));
    let client = target.client().await;
    until_jobs(&client, "archive", 1).await;
    until_jobs(&client, "mail", 11).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_the_only_survivor_is_partial_and_has_its_data() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let client = fill(&cluster.nodes[0], MANY).await;
    let held = add_jobs_in_each_state(&client).await;
    let file = new_file();
    run(&cluster.nodes[0], "backup", &file, &[]).with_code(0);
    let complete = fs::read(&file).unwrap();
    // Only the logs have the newest jobs, and the survivor may not know of their commit.
    push(&client, reminders(20).chain(prices(MANY + 20).skip(MANY))).await;
    cluster.nodes[1..].iter().for_each(|node| node.process.stop());
    drop(held);

    let silent = format!("{},{}", cluster.nodes[1].address, cluster.nodes[2].address);
    let said = run(&cluster.nodes[0], "backup", &file, &["--timeout", "4", "--server", &silent]).with_code(1).stderr;
    assert!(said.contains("shop.partial is partial") && said.contains("1 of 3 nodes"), "{said}");
    assert_eq!(fs::read(&file).unwrap(), complete);
    let target = ServedNode::start_from(&small_node("z"));
    let said = run(&target, "restore", &file.with_extension("partial"), &[]).with_code(0).stderr;
    assert!(said.contains("the backup is partial"), "{said}");
    let client = target.client().await;
    until_jobs(&client, "mail", MANY + 20).await;
    assert_jobs_in_each_state(&client).await;
    assert_eq!(count_values(&target, "price.*").await, MANY + 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delays_run_through_a_stop() {
    const STOP: Duration = Duration::from_secs(4);
    const LEASE: Duration = Duration::from_secs(3_600);
    let spec = with_folder().with(&["--save-on-stop"]);
    let node = ServedNode::start_from(&spec);
    let client = node.client().await;
    let mut member = client.group("g", ["job"]).ack_deadline(LEASE).await.unwrap();
    push(&client, [Message::new("job", "failed"), Message::new("job", "postponed")]).await;
    next(&mut member).await.nack_after(DAY);
    next(&mut member).await.postpone(DAY);
    member.leave().await;
    push(&client, [Message::new("job", "leased")]).await;
    let address = node.address.parse().unwrap();
    assert_eq!(call(address, "POST /v1/groups/g/take", "", "").await.json()["jobs"][0]["payload"], "leased");
    node.stop();
    tokio::time::sleep(STOP).await;

    let node = ServedNode::start_from(&spec);
    let all = jobs(&node.client().await, "g").await;
    assert_eq!(
        all.iter().map(|job| job.state).collect::<Vec<_>>(),
        [JobState::Delayed, JobState::Delayed, JobState::Running]
    );
    // The group allows a second for clocks that lag.
    assert!(all[..2].iter().all(|job| job.due_in.unwrap() < DAY - STOP / 2), "{all:?}");
}

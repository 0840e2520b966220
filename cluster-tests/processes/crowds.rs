//! Tests of many idle groups: the records that other keys cause, their memory, and their failover.

use broky_client::{Client, Message};
use broky_cluster_tests::outcomes::{next, push};
use serde_json::Value;

use crate::admin::{metric, report, until_nodes};
use crate::cluster::{Cluster, founders};
use crate::node::ServedNode;
use crate::process::until;

const FLAGS: [&str; 4] = ["--workers", "4", "--memory", "64MiB"];

async fn with_groups(node: &ServedNode, count: usize) -> Client {
    let client = node.client().await;
    let mut tasks = tokio::task::JoinSet::new();
    for first in 0..8 {
        let client = client.clone();
        tasks.spawn(async move {
            for number in (first..count).step_by(8) {
                client.create_group(format!("g{number}"), [format!("order.{number}")]).await.unwrap();
            }
        });
    }
    tasks.join_all().await;
    client
}

/// Waits until this many running groups fulfil a condition, and returns their reports.
fn until_all(admin: &str, count: usize, condition: impl Fn(&Value) -> bool) -> Vec<Value> {
    until("all groups are ready", || {
        let groups = report(admin, "/groups")?["groups"].as_array()?.clone();
        (groups.iter().filter(|it| it["is_running"] == true && condition(it)).count() == count).then_some(groups)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_pushes_make_idle_groups_store_almost_nothing() {
    let node = ServedNode::start_with(&FLAGS);
    let client = with_groups(&node, 60).await;
    until_all(&node.admin, 60, |group| group["is_stored"] == true);
    let before = metric(&node.admin, "broky_log_block_bytes_total ");
    for number in 0..20 {
        push(&client, [Message::new(format!("other.{number}"), "x")]).await;
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    let bytes = metric(&node.admin, "broky_log_block_bytes_total ") - before;
    assert!(bytes < 60.0 * 2_000.0, "20 pushes have stored {bytes} bytes, more than one record per group");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_groups_are_small_and_count_towards_the_memory() {
    let node = ServedNode::start_with(&FLAGS);
    let before = metric(&node.admin, "broky_memory_used_bytes ");
    let _client = with_groups(&node, 400).await;
    until_all(&node.admin, 400, |group| group["is_stored"] == true);
    let each = (metric(&node.admin, "broky_memory_used_bytes ") - before) / 400.0;
    assert!((8.0 * 1024.0..24.0 * 1024.0).contains(&each), "a group counts with {each} bytes");
    #[cfg(target_os = "linux")]
    {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id())).unwrap();
        let anonymous = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB")).unwrap();
        assert!(anonymous.trim().parse::<u64>().unwrap() < 100 << 10, "the node takes {anonymous} KiB");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_patterns_of_an_idle_group_match_no_earlier_message() {
    let node = ServedNode::start_with(&FLAGS);
    let client = with_groups(&node, 30).await;
    push(&client, (0..20).map(|number| Message::new(format!("refund.{number}"), "old"))).await;
    client.update_group("g1").patterns(["order.1", "refund.*"]).await.unwrap();
    push(&client, [Message::new("refund.new", "new")]).await;
    let mut member = client.join_group("g1").await.unwrap();
    assert_eq!(next(&mut member).await.payload(), b"new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_that_wait_for_a_dead_node_do_not_hold_up_another_group() {
    let mut specs = founders(&["a", "b", "c"], &["--replicas", "1", "--min-isr", "1"]);
    specs.iter_mut().for_each(|spec| spec.workers = Some(1));
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    let client = with_groups(&cluster.nodes[0], 1_100).await;
    let groups = until_all(cluster.admin(0), 1_100, |_| true);
    let at_a = groups.iter().filter(|group| group["node"] == "a");
    let names: Vec<_> = at_a.map(|group| group["name"].as_str().unwrap().to_owned()).collect();
    assert!(names.len() > 257, "the groups use up the permits");
    // This group reads only the vbucket of its own records.
    let (healthy, partition) = (&names[0], format!("!system/group/{}", names[0]));
    client.delete_group(healthy).await.unwrap();
    client.create_group(healthy, ["pay"]).key_partitions([partition.clone()]).await.unwrap();
    cluster.kill(2);
    until_nodes(cluster.admin(0), &[("a", "alive"), ("b", "alive"), ("c", "fenced")]);
    let group_has = |condition: &dyn Fn(&Value) -> bool| {
        report(cluster.admin(0), "/groups")?["groups"].as_array()?.iter().any(condition).then_some(())
    };
    until("the cause shows", || group_has(&|group| group["problems"].to_string().contains("not available")));
    client.update_group(healthy).patterns(["pay", "refund"]).await.unwrap();
    push(&client, [Message::new("pay", "job").key_partition(partition)]).await;
    until("the job is read", || group_has(&|group| group["backlog_messages"] == 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_groups_report_no_gap_after_a_flood_and_a_failover() {
    check_failover_after_flood(Cluster::start(&["a", "b", "c"])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_groups_report_no_gap_when_they_continue_at_a_smaller_node() {
    let mut specs = founders(&["a", "b", "c"], &[]);
    specs[..2].iter_mut().for_each(|spec| spec.memory = Some("384MiB".to_owned()));
    check_failover_after_flood(Cluster::start_from(&specs, ServedNode::spawn)).await;
}

/// The restarted node copies only the ends of the logs, because all vbuckets have evicted messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_groups_report_no_gap_when_they_return_to_a_restarted_node() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let client = with_groups(&cluster.nodes[1], 60).await;
    let admin = cluster.admin(1).to_owned();
    let at_a = until_all(&admin, 60, |_| true).iter().filter(|group| group["node"] == "a").count();
    let payload = bytes::Bytes::from(vec![b'x'; 10_000]);
    for round in 0..40 {
        push(&client, (0..200).map(|number| Message::new(format!("other.{round}.{number}"), payload.clone()))).await;
    }
    assert!(metric(&cluster.nodes[1].admin, "broky_log_evicted_messages_total ") > 0.0);
    until_all(&admin, 60, |group| group["is_stored"] == true);
    cluster.stop(0);
    until_all(&admin, 60, |group| group["node"] != "a");
    cluster.join("a");
    until_all(&admin, at_a, |group| group["node"] == "a");
    check_jobs_without_gaps(&client, &admin).await;
}

async fn check_failover_after_flood(mut cluster: Cluster) {
    cluster.until_replicated();
    let client = with_groups(&cluster.nodes[1], 60).await;
    let payload = bytes::Bytes::from(vec![b'x'; 100_000]);
    for round in 0..40 {
        push(&client, (0..20).map(|number| Message::new(format!("other.{round}.{number}"), payload.clone()))).await;
    }
    let admin = cluster.admin(1).to_owned();
    assert!(metric(&cluster.nodes[2].admin, "broky_log_evicted_messages_total ") > 0.0);
    until_all(&admin, 60, |group| group["is_stored"] == true);
    cluster.kill(0);
    until_all(&admin, 60, |group| group["node"] != "a");
    check_jobs_without_gaps(&client, &admin).await;
}

async fn check_jobs_without_gaps(client: &Client, admin: &str) {
    push(client, (0..60).map(|number| Message::new(format!("order.{number}"), "job"))).await;
    let groups = until_all(admin, 60, |group| group["backlog_messages"] == 1);
    assert!(groups.iter().all(|group| group["lost_messages"] == 0 && group["uncounted_gaps"] == 0), "{groups:?}");
}

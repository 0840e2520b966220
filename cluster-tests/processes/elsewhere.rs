//! Tests of subscriptions at nodes that lack the requested messages.

use broky_client::{Message, Start, SubscribeOptions};
use broky_cluster_tests::ledger::{Ledger, assert_once_and_in_order};
use broky_cluster_tests::outcomes::assert_all_ok;

use crate::admin::{metric, until_nodes};
use crate::cluster::{Cluster, founders};
use crate::node::ServedNode;

const KEYS: usize = 16;

/// Starts four nodes with two copies of each vbucket. Each has another number of workers.
fn start() -> Vec<ServedNode> {
    let mut specs = founders(&["n0", "n1", "n2", "n3"], &["--replicas", "2", "--vbuckets", "64", "--memory", "80MiB"]);
    specs.iter_mut().zip(2..).for_each(|(spec, workers)| spec.workers = Some(workers));
    let cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.nodes
}

fn lines_of(key: usize, numbers: std::ops::Range<usize>) -> Vec<u8> {
    numbers.flat_map(|number| format!("k{key} {number}\n").into_bytes()).collect()
}

fn push(node: &ServedNode, numbers: &std::ops::Range<usize>) {
    (0..KEYS).for_each(|key| node.push_lines(&format!("k{key}"), &lines_of(key, numbers.clone())));
}

/// The key and the number in each line.
fn messages(lines: &[u8]) -> impl Iterator<Item = (&str, &str)> {
    str::from_utf8(lines).unwrap().lines().map(|line| line.split_once(' ').unwrap())
}

#[test]
fn every_node_gives_everything_once_and_in_order() {
    let nodes = start();
    let workers = |node: &ServedNode| node.status()["workers"].as_u64().unwrap();
    let all_workers: Vec<_> = nodes.iter().map(workers).collect();
    assert_eq!(all_workers, [2, 3, 4, 5]);
    push(&nodes[0], &(0..40));
    let count = (2 * 40 * KEYS).to_string();
    let all: Vec<_> =
        nodes.iter().map(|node| node.run(&["sub", "k*", "--from", "earliest", "--count", &count])).collect();
    let one: Vec<_> =
        nodes.iter().map(|node| node.run(&["sub", "k3", "--from", "earliest", "--count", "80"])).collect();
    push(&nodes[1], &(40..80));
    let expected: Vec<_> = (0..KEYS).flat_map(|key| lines_of(key, 0..80)).collect();
    for sub in all {
        assert_once_and_in_order(messages(&sub.wait().with_code(0).stdout), messages(&expected));
    }
    for sub in one {
        assert_eq!(sub.wait().with_code(0).stdout, lines_of(3, 0..80));
    }
    for node in nodes {
        assert!(metric(&node.admin, "broky_relay_received_messages_total ") > 0.0, "a node holds all of it");
    }
}

/// The orders share the vbucket of a later flood. The restarted node is too small for both, unlike the other nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_resumes_at_a_restarted_node_that_has_evicted_recent_messages() {
    let mut specs = founders(&["a", "b", "c"], &[]);
    specs[1..].iter_mut().for_each(|spec| spec.memory = Some("256MiB".to_owned()));
    let mut cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.until_replicated();
    let client = cluster.nodes[1].client().await;
    let orders = || SubscribeOptions::new(["order.*"]);
    let token = client.subscribe(orders()).await.unwrap().resume_token().unwrap();
    let recent: Vec<_> =
        (0..100).map(|number| Message::new(format!("order.{number}"), "x").key_partition("busy")).collect();
    assert_all_ok(&client.push(&recent).await.unwrap());
    let busy = vec![Message::new("busy", vec![b'x'; 100_000]); 20];
    for _ in 0..60 {
        assert_all_ok(&client.push(&busy).await.unwrap());
    }

    cluster.kill(0);
    until_nodes(cluster.admin(0), &[("a", "fenced"), ("b", "alive"), ("c", "alive")]);
    let restarted = cluster.join("a");
    cluster.until_ready();
    cluster.until_replicated();
    let client = cluster.nodes[restarted].client().await;
    let mut subscription = client.subscribe(orders().start(Start::Resume(token))).await.unwrap();
    let ledger = Ledger::of(&mut subscription, 100).await;
    assert_eq!((ledger.messages, ledger.missed), (100, 0));
}

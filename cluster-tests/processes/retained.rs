//! Tests of retained values: `push --retain` and `sub --from latest`.

use crate::admin::until_ready;
use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{Ended, run, until};

fn push(node: &ServedNode, flags: &[&str], lines: &str) -> Ended {
    node.run(&[&["push", "--quiet"], flags].concat()).finish(lines.as_bytes())
}

/// Pushes more than the memory of a node to all vbuckets, so that the node evicts all earlier messages.
fn evict(node: &ServedNode) {
    let lines: String = (0..15_000).map(|key| format!("filler.{key}={}\n", "x".repeat(2_000))).collect();
    push(node, &["--keyed=="], &lines).with_code(0);
}

#[test]
fn value_of_each_key_outlives_its_eviction_until_it_is_removed() {
    let node = ServedNode::start_with(&["--memory", "16MiB"]);
    let retain = ["--keyed==", "--retain"];
    push(&node, &retain, "price.a=1\nprice.b=2\nstock.a=9\nprice.a=3\n").with_code(0);
    evict(&node);
    assert_eq!(node.values("price.*", "%k=%p"), ["price.a=3", "price.b=2"]);
    push(&node, &retain, "price.a=\n").with_code(0);
    assert_eq!(node.values("*", "%k=%p"), ["price.b=2", "stock.a=9"]);
    node.stop();
}

#[test]
fn expired_values_make_room_for_new_ones() {
    let node = ServedNode::start_with(&["--memory", "16MiB"]);
    // Each round fills three quarters of the memory for retained values.
    for round in 0..2 {
        let lines: String = (0..30).map(|key| format!("{round}.{key}={}\n", "x".repeat(100_000))).collect();
        push(&node, &["--keyed==", "--retain", "--ttl", "500ms"], &lines).with_code(0);
        until("the values expire", || node.values("*", "%k=%p").is_empty().then_some(()));
    }
    node.stop();
}

#[test]
fn live_messages_follow_the_values() {
    let node = ServedNode::start();
    push(&node, &["--keyed==", "--retain"], "a=1\nb=2\n").with_code(0);
    let reader = node.subscribe(&["--from", "latest", "--count", "3"]);
    push(&node, &["a"], "3\n").with_code(0);
    let text = reader.wait().with_code(0).text();
    let mut lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines.pop(), Some("3"));
    lines.sort_unstable();
    assert_eq!(lines, ["1", "2"]);
    node.stop();
}

#[test]
fn values_over_their_share_of_the_memory_are_rejected_with_the_bytes_in_use() {
    let node = ServedNode::start_with(&["--memory", "16MiB"]);
    let line = |key: u32| format!("{key}={}\n", "x".repeat(100_000));
    let lines: String = (0..60).map(line).collect();
    let ended = push(&node, &["--keyed==", "--retain", "--timeout", "5"], &lines).with_code(1);
    for words in ["RETAINED_FULL", "of 4194304 bytes"] {
        assert!(ended.stderr.contains(words), "{words:?} is not in: {}", ended.stderr);
    }
    push(&node, &["--keyed==", "--retain"], &line(0).replace('x', "y")).with_code(0);
    assert!(node.values("0", "%k=%p")[0].starts_with("0=y"), "a value of the same length replaces the old one");
    push(&node, &["other"], "a message without a value\n").with_code(0);
    push(&node, &["--keyed==", "--retain"], "0=\n1=\n2=\nsmall=1\n").with_code(0);
    assert_eq!(node.values("small", "%k=%p"), ["small=1"]);
    node.stop();
}

#[test]
fn values_are_copied_to_a_node_that_joins_after_their_eviction() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    let lines: String = (0..100).map(|key| format!("{key}={key}\n")).collect();
    push(&cluster.nodes[0], &["--keyed==", "--retain"], &lines).with_code(0);
    evict(&cluster.nodes[0]);
    // Replace all nodes, one by one.
    for name in ["d", "e", "f"] {
        let new = cluster.join(name);
        until_ready(cluster.admin(new));
        let old = cluster.status(0)["name"].as_str().unwrap().to_owned();
        run(&["drain", &old, "--admin", cluster.admin(0)]).with_code(0);
        cluster.stop(0);
        cluster.until_replicated();
    }
    let mut expected: Vec<String> = (0..100).map(|key| format!("{key}={key}")).collect();
    expected.sort();
    assert_eq!(cluster.nodes[0].values("*", "%k=%p"), expected);
}

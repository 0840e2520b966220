//! Tests of `broky status`.

use std::fs::File;

use broky_cluster_tests::launch::VBUCKETS;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Process, Signal, command, run, until};

#[test]
fn status_tells_of_the_node() {
    let node = ServedNode::start_with(&["--name", "nancy", "--memory", "64MiB", "--workers", "2"]);
    let reader = node.subscribe(&["--count", "2"]);
    node.push_lines("k", b"one\n");
    let text = Process::start(&mut command(&["status", "--admin", &node.admin])).wait().with_code(0).text();
    let expected = [
        "nancy",
        &node.address,
        "2 worker(s)",
        "1 subscriptions",
        "1 pushed",
        "of 64.0 MiB",
        "time zones     20",
        "vbuckets led   1024",
        "replicas       1 of each of 1024 vbuckets, 1 to commit; 3 once there are as many nodes",
    ];
    for word in expected {
        assert!(text.contains(word), "{word:?} is not in: {text}");
    }
    node.push_lines("k", b"two\n");
    reader.wait().with_code(0);
    node.stop();
}

#[test]
fn status_as_json_is_one_object() {
    let node = ServedNode::start();
    let out = Process::start(&mut command(&["status", "--json", "--admin", &node.admin])).wait().with_code(0).stdout;
    let status: Value = serde_json::from_slice(&out).unwrap();
    assert_eq!(status["address"], node.address);
    assert_eq!(status["cluster_id"].as_str().unwrap().len(), 32);
    assert_eq!(status["vbuckets_led"], VBUCKETS);
    node.stop();
}

#[test]
fn status_of_any_node_shows_all_of_them() {
    let cluster = Cluster::start(&["a", "b", "c"]);
    let status = |flags: &[&str]| {
        let out = run(&[&["status", "--admin", cluster.admin(1)], flags].concat()).with_code(0).stdout;
        String::from_utf8(out).unwrap()
    };
    let nodes = |text: &str| -> Vec<Value> {
        let status: Value = serde_json::from_str(text).unwrap();
        status["cluster"]["nodes"].as_array().unwrap().clone()
    };
    until("every node answers and holds everything", || {
        let is_good = |node: &Value| {
            node["state"] == "alive" && node["answers"] == true && node["lag_messages"] == 0 && node["in_sync"] == 16
        };
        let nodes = nodes(&status(&["--json"]));
        (nodes.len() == 3 && nodes.iter().all(is_good)).then_some(())
    });
    let words =
        ["  a ", "* b ", "  c ", "to copy", "copying", " 0 vbuckets under-replicated", " 0 vbuckets being copied"];
    until(&format!("the text has {words:?}"), || {
        let text = status(&[]);
        words.iter().all(|word| text.contains(word)).then_some(())
    });
}

#[test]
fn status_shows_who_is_dead_and_what_lacks_copies() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.kill(2);
    until("it counts as dead", || {
        let text = run(&["status", "--admin", cluster.admin(0)]).with_code(0).text();
        let node = text.lines().find(|line| line.starts_with("  c "))?;
        (node.contains("dead") && text.contains("16 vbuckets under-replicated")).then_some(())
    });
}

#[test]
fn status_after_one_death_says_that_nothing_is_lost_and_what_to_do() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    until_says(&cluster, &["state          well", "next failure   a crash of any one node would lose nothing"]);
    cluster.kill(2);
    let lines = [
        "state          degraded: c is dead; all vbuckets take pushes",
        "data           nothing is lost since the founding at 20",
        "next failure   a crash of a or b would stop pushes, but lose nothing",
        "to do          start c again",
    ];
    until_says(&cluster, &lines);
    cluster.kill(1);
    until_says(
        &cluster,
        &["the majority is lost: the cluster waits for b and c", "to do          start b and c again"],
    );
}

#[test]
fn status_names_the_dead_node_with_the_only_complete_copies() {
    let mut cluster = Cluster::start_with(&["a", "b", "c"], &["--replicas", "1", "--min-isr", "1"]);
    until_says(&cluster, &["next failure   a crash of a, b or c can lose data"]);
    cluster.kill(2);
    until_says(
        &cluster,
        &["state          waiting", "wait for the complete copies of c\n", "`broky forget c` ends the wait"],
    );
}

fn until_says(cluster: &Cluster, parts: &[&str]) {
    until(&format!("the status has {parts:?}"), || {
        let text = run(&["status", "--admin", cluster.admin(0)]).with_code(0).text();
        parts.iter().all(|part| text.contains(part)).then_some(())
    });
}

#[test]
fn status_names_the_node_with_another_access_file() {
    let file = folder("status").join("access.toml");
    std::fs::write(&file, "[anonymous]\npush = [\"*\"]\n").unwrap();
    let mut cluster = Cluster::start(&["a", "b"]);
    cluster.join_with("c", &["--access", file.to_str().unwrap()]);
    let text = until("it is named", || {
        let text = run(&["status", "--admin", cluster.admin(0)]).with_code(0).text();
        text.contains("c has another access file than other nodes").then_some(text)
    });
    assert_eq!(text.matches("access file").count(), 1, "{text}");
    let json = run(&["status", "--json", "--admin", cluster.admin(0)]).with_code(0).stdout;
    let status: Value = serde_json::from_slice(&json).unwrap();
    let nodes = status["cluster"]["nodes"].as_array().unwrap();
    let marked: Vec<_> = nodes.iter().filter(|node| node["access_differs"] == true).map(|node| &node["name"]).collect();
    assert_eq!(marked, ["c"], "{status}");
}

#[test]
fn status_of_something_else_fails() {
    let node = ServedNode::start();
    // Ask the client port, which does not answer admin requests.
    Process::start(&mut command(&["status", "--admin", &node.address])).wait().with_code(69).saying(&node.address);
    node.stop();
}

#[test]
fn status_takes_the_name_of_a_host() {
    let node = ServedNode::start();
    let admin = node.admin.replace("127.0.0.1", "localhost");
    run(&["status", "--admin", &admin]).with_code(0);
    node.stop();
}

#[test]
fn status_takes_a_name_that_the_node_does_not_know() {
    let node = ServedNode::start();
    // The system reads this name as the loopback address, without a lookup.
    let admin = node.admin.replace("127.0.0.1", "127.1");
    run(&["status", "--admin", &admin]).with_code(0);
    node.stop();
}

#[test]
fn ready_node_says_so_by_its_exit_code() {
    let node = ServedNode::start();
    assert_eq!(run(&["status", "--ready", "--admin", &node.admin]).with_code(0).stdout, b"ready\n");
    // Ask the client port, which does not answer admin requests.
    run(&["status", "--ready", "--admin", &node.address]).with_code(69);
    let admin = node.admin.clone();
    node.stop();
    run(&["status", "--ready", "--admin", &admin]).with_code(69).saying(&admin);
}

#[cfg(target_os = "linux")]
#[test]
fn status_that_cannot_be_written_ends_with_74() {
    let node = ServedNode::start();
    for flags in [&[][..], &["--json"], &["--ready"]] {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut command = command(&[&["status", "--admin", &node.admin], flags].concat());
        let ended = command.stdout(full).output().unwrap();
        assert_eq!(ended.status.code(), Some(74), "{flags:?}: {}", String::from_utf8_lossy(&ended.stderr));
    }
    node.stop();
}

#[test]
fn status_without_a_majority_claims_nothing_about_other_nodes() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    for dead in [cluster.nodes.remove(2).process, cluster.nodes.remove(1).process] {
        dead.end_by(Signal::KILL);
    }
    let text = until("no raft leader is heard", || {
        let text = run(&["status", "--admin", cluster.admin(0)]).with_code(0).text();
        text.contains("health         unknown").then_some(text)
    });
    let dead = text.lines().find(|line| line.starts_with("  b ")).unwrap();
    assert!(dead.contains("unknown") && !dead.contains("alive"), "{text}");
}

#[test]
fn log_names_a_dead_node() {
    let mut cluster = Cluster::start(&["n1", "n2", "n3"]);
    cluster.kill(1);
    let is_named = |process: &Process| {
        let log = process.stderr();
        log.lines().any(|line| line.contains("the node is dead: ") && line.contains("node=\"n2\""))
    };
    until("the raft leader logs the name", || {
        cluster.nodes.iter().map(|node| &node.process).any(is_named).then_some(())
    });
}

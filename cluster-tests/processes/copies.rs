//! Tests of the number of copies: `broky set`, the count of missing copies, and a join while a node is dead.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use broky_cluster_tests::ledger::assert_once_and_in_order;
use serde_json::Value;

use crate::admin::{http, metric, until_gone, until_nodes};
use crate::cluster::Cluster;
use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Ended, Process, command, command_after, quoted, run, until};

const VBUCKETS: u64 = 16;
const KEYS: usize = 32;

fn set(admin: &str, flags: &[&str]) -> Ended {
    run(&[&["set", "--admin", admin], flags].concat())
}

/// The values of `--replicas` and `--min-isr` in a status.
fn settings(status: &Value) -> [u64; 2] {
    ["replicas", "min_isr"].map(|field| status["cluster"][field].as_u64().unwrap())
}

/// The number of in-sync copies in a status.
fn in_sync(status: &Value) -> u64 {
    status["cluster"]["nodes"].as_array().unwrap().iter().map(|node| node["in_sync"].as_u64().unwrap()).sum()
}

fn until_replicas(cluster: &Cluster, replicas: u64) {
    until("all copies are in sync", || (in_sync(&cluster.status(0)) == replicas * VBUCKETS).then_some(()));
}

/// Pushes one message for each key in every round, until `running` is closed. Returns the number of rounds.
fn push_rounds(server: &str, running: &Receiver<()>) -> usize {
    let mut push = Process::start(&mut command(&["push", "--keyed=:", "--server", server]));
    let mut round = 0;
    while running.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
        let lines: Vec<u8> = (0..KEYS).flat_map(|key| format!("{key} is a key:{key} {round}\n").into_bytes()).collect();
        push.write(&lines);
        round += 1;
    }
    push.finish(b"").with_code(0);
    round
}

/// A subscriber that writes all messages to a file.
struct Reader(Process, PathBuf);

impl Reader {
    fn start(server: &str, name: &str) -> Self {
        let file = folder(name).join("messages");
        let args = ["sub", "--from", "earliest", "--server", server];
        Self(Process::start(&mut command_after(&format!("exec >{}", quoted(&file)), &args)), file)
    }

    /// Checks that the subscriber receives every message once, in the order of its key, and no gap.
    fn assert_complete(self, rounds: usize) {
        let is_complete = |text: &String| text.matches('\n').count() >= KEYS * rounds;
        let text = until("all messages arrive", || fs::read_to_string(&self.1).ok().filter(is_complete));
        let number = |text: &str| text.parse::<usize>().unwrap();
        let arrived = text.lines().map(|line| line.split_once(' ').unwrap()).map(|(key, it)| (number(key), number(it)));
        assert_once_and_in_order(arrived, (0..KEYS).flat_map(|key| (0..rounds).map(move |round| (key, round))));
        assert!(!self.0.stderr().contains("gap"));
    }
}

#[test]
fn replicas_go_from_one_to_three_and_back_to_two_under_load() {
    let mut cluster = Cluster::start_with(&["a", "b", "c", "d", "e"], &["--replicas", "1"]);
    until_replicas(&cluster, 1);
    let server = |at: usize| cluster.nodes[at].address.clone();
    let [first, second, last] = [0, 1, 4].map(server);
    let reader = Reader::start(&second, "during-set");
    let (load, running) = mpsc::channel();
    let push = thread::spawn(move || push_rounds(&first, &running));
    let pushed = || (0..5).map(|at| cluster.status(at)["pushed_messages"].as_u64().unwrap()).sum::<u64>();
    for replicas in [3, 2] {
        let before = pushed();
        until("messages flow", || (pushed() > before + 200).then_some(()));
        set(cluster.admin(3), &["--replicas", &replicas.to_string()]).with_code(0);
        let status = cluster.status(3);
        assert_eq!((settings(&status), in_sync(&status)), ([replicas, 2], replicas * VBUCKETS));
    }
    drop(load);
    let rounds = push.join().unwrap();
    reader.assert_complete(rounds);
    // Before the change, this death would have lost messages.
    cluster.kill(0);
    Reader::start(&last, "after-set").assert_complete(rounds);
}

#[test]
fn settings_outlast_the_loss_of_the_majority_and_overrule_the_flags_of_restarted_nodes() {
    let flags = ["--replicas", "1"];
    let mut cluster = Cluster::start_with(&["a", "b", "c"], &flags);
    until_replicas(&cluster, 1);
    set(cluster.admin(0), &["--replicas", "3", "--min-isr", "1"]).with_code(0);
    cluster.nodes.truncate(1);
    until_gone(cluster.admin(0), &["b", "c"]);
    for at in ["b", "c"].map(|name| cluster.join_with(name, &flags)) {
        until("the node has its copies", || {
            let status = cluster.status(at);
            let nodes = status["cluster"]["nodes"].as_array()?;
            nodes.iter().find(|node| node["is_me"] == true && node["in_sync"] == VBUCKETS).map(drop)
        });
        assert_eq!(settings(&cluster.status(at)), [3, 1]);
    }
}

#[test]
fn data_directory_keeps_the_settings() {
    let directory = folder("settings");
    let start = || ServedNode::start_with(&["--name", "a", "--data-dir", directory.to_str().unwrap()]);
    let node = start();
    set(&node.admin, &["--replicas", "5"]).with_code(0).saying("1 replica(s); 5 once there are as many nodes");
    set(&node.admin, &["--replicas", "3", "--min-isr", "3"]).with_code(0);
    let raised = set(&node.admin, &["--replicas", "5"]).with_code(0);
    assert!(raised.stderr.contains("--replicas 5 --min-isr 3"), "more copies keep --min-isr: {}", raised.stderr);
    let wrong: [&[&str]; 5] =
        [&[], &["--replicas", "0"], &["--replicas", "8"], &["--min-isr", "0"], &["--min-isr", "6"]];
    for flags in wrong {
        set(&node.admin, flags).with_code(2);
    }
    for (query, host, status) in [("min-isr=1", "localhost", " 400 "), ("replicas=1", "other.example.com", " 403 ")] {
        let answer = http(&node.admin, &format!("POST /copies?{query} HTTP/1.0\r\nhost: {host}\r\n\r\n"));
        assert!(answer.contains(status), "{answer}");
    }
    node.stop();
    assert_eq!(settings(&start().status()), [5, 3]);
}

#[test]
fn more_copies_are_refused_when_the_retained_values_would_not_fit() {
    let cluster = Cluster::start_with(&["a", "b"], &["--replicas", "1"]);
    until_replicas(&cluster, 1);
    // Each node may hold 16 MiB of values.
    let values: Vec<u8> = (0..300).flat_map(|key| format!("k{key}:{}\n", "v".repeat(64 << 10)).into_bytes()).collect();
    let server = cluster.nodes[0].address.clone();
    Process::start(&mut command(&["push", "--keyed=:", "--retain", "--server", &server])).finish(&values).with_code(0);
    set(cluster.admin(0), &["--replicas", "2"]).with_code(1).saying("the retained values would need 1");
    assert_eq!(settings(&cluster.status(0)), [1, 1]);
}

#[test]
fn dead_node_prevents_a_min_isr_of_all_copies_until_a_new_node_restores_them() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    until_replicas(&cluster, 3);
    cluster.kill(2);
    until_nodes(cluster.admin(0), &[("a", "alive"), ("b", "alive"), ("c", "fenced")]);
    let admin = cluster.admin(0).to_owned();
    let refused = set(&admin, &["--min-isr", "3"]);
    cluster.join("d");
    until_replicas(&cluster, 3);
    assert!(refused.with_code(1).stderr.contains("16 vbuckets would reject pushes"));
    set(&admin, &["--min-isr", "3"]).with_code(0);
}

#[test]
fn copies_of_a_forgotten_node_are_missing_in_every_report() {
    let mut cluster = Cluster::start_with(&["a", "b", "c", "d", "e"], &["--replicas", "4"]);
    until_replicas(&cluster, 4);
    let voters = |cluster: &Cluster| cluster.status(0)["cluster"]["raft"]["voters"].as_array().unwrap().len();
    until("all nodes vote", || (voters(&cluster) == 5).then_some(()));
    let admin = cluster.admin(0).to_owned();
    cluster.nodes.truncate(3);
    until("it is forgotten", || (run(&["forget", "e", "--admin", &admin]).code == Some(0)).then_some(()));
    // Only the dead node `d` could take the fourth copies. It has been a replica of only some vbuckets.
    until_nodes(&admin, &[("a", "alive"), ("b", "alive"), ("c", "alive"), ("d", "fenced")]);
    until_replicas(&cluster, 3);
    assert_eq!(cluster.status(0)["cluster"]["under_replicated"], VBUCKETS);
    assert_eq!(metric(&admin, "broky_cluster_vbuckets{fault=\"under_replicated\"}"), 16.0);
    let text = run(&["status", "--admin", &admin]).with_code(0).text();
    assert!(text.contains("16 vbuckets under-replicated"), "{text}");
    let page = http(&admin, "GET /overview HTTP/1.0\r\nhost: localhost\r\n\r\n");
    let page: Value = serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(page["missing_copies"], Value::from(vec![1; 16]));
}

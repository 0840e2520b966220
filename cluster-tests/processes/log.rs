//! Tests of nodes and commands whose stderr accepts no bytes, because its disk is full or nothing reads its pipe.

use std::fs;

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::{get, until_nodes};
use crate::cluster::{Cluster, founders};
use crate::folder::folder;
use crate::node::{ServedNode, serve, serve_after, small_node};
use crate::process::{Process, Signal, command_after, quoted, until};

const DROPPED: &str = "broky_log_lines_dropped_total ";

fn dropped_lines(node: &ServedNode) -> Option<u64> {
    get(&node.admin, "/metrics").lines().find_map(|line| line.strip_prefix(DROPPED))?.parse().ok()
}

/// Starts a node that a shell prepares with `setup`. Its ports must be known, because a test cannot read its log.
fn spawn_after(setup: &str, spec: &NodeSpec) -> ServedNode {
    ServedNode::of(spec, Process::start(&mut serve_after(setup, spec)))
}

#[cfg(target_os = "linux")]
#[test]
fn node_whose_log_disk_is_full_serves_and_counts_the_lines() {
    let node = spawn_after("exec 2>/dev/full", &small_node("a")).ready();
    until("lines are counted", || dropped_lines(&node).filter(|lines| *lines > 0));
    node.push_lines("k", b"one\n");
    node.stop();
}

#[cfg(target_os = "linux")]
#[test]
fn nodes_with_one_full_log_disk_survive_a_death_and_lose_nothing() {
    let mut cluster =
        Cluster::start_from(&founders(&["a", "b", "c"], &[]), |spec| spawn_after("exec 2>/dev/full", spec));
    let lines = |numbers: std::ops::Range<u32>| numbers.map(|number| format!("{number}\n")).collect::<String>();
    cluster.nodes[0].push_lines("k", lines(0..500).as_bytes());
    cluster.kill(2);
    for node in &cluster.nodes {
        until_nodes(&node.admin, &[("a", "alive"), ("b", "alive"), ("c", "fenced")]);
        until("its lines are counted", || dropped_lines(node).filter(|lines| *lines > 0));
    }
    cluster.nodes[1].push_lines("k", lines(500..1000).as_bytes());
    for node in &cluster.nodes {
        let read = node.run(&["sub", "--from", "earliest", "--count", "1000"]).wait().with_code(0);
        assert!(read.stdout == lines(0..1000).as_bytes(), "messages are missing at {}", node.address);
    }
    cluster.nodes.into_iter().for_each(ServedNode::stop);
}

#[test]
fn node_whose_log_nobody_reads_answers_serves_and_stops() {
    let spec = small_node("a");
    let node = ServedNode::of(&spec, Process::start_unread(serve(&spec).env("BROKY_LOG", "trace"))).ready();
    // Each push over HTTP/2 causes log lines. Once the pipe and the node's queue of lines are full, the node drops lines.
    until("the log is stuck", || {
        Process::start(node.command(&["push", "k", "--quiet"]).env("BROKY_GRPC_ONLY", "1"))
            .finish(&b"line\n".repeat(1000))
            .with_code(0);
        dropped_lines(&node).filter(|lines| *lines > 0)
    });
    assert!(get(&node.admin, "/healthz").contains(" 200 "));
    node.push_lines("k", b"last\n");
    node.stop();
}

#[test]
fn log_file_at_its_size_limit_does_not_end_a_node() {
    let spec = small_node("a");
    let log = folder("limited").join("log");
    // `ulimit -f` counts blocks of 512 bytes, so the log file can have only one block.
    let setup = format!("ulimit -f 1 && exec 2>{}", quoted(&log));
    let node = ServedNode::of(&spec, Process::start(serve_after(&setup, &spec).env("BROKY_LOG", "debug")));
    until("lines are dropped", || dropped_lines(&node).filter(|lines| *lines > 0));
    node.stop();
    assert!((1..=1024).contains(&fs::metadata(&log).unwrap().len()));
}

#[cfg(target_os = "linux")]
#[test]
fn push_and_sub_whose_stderr_is_full_do_their_work() {
    let node = ServedNode::start_with(&["--message-max", "1KiB"]);
    let server = ["--server", &node.address];
    let push = [&["push", "k"], &server[..]].concat();
    let push = Process::start(&mut command_after("exec 2>/dev/full", &push));
    // The second line is too large. Reporting that on stderr fails, but the other lines must still be pushed.
    push.finish(format!("one\n{}\ntwo\n", "x".repeat(2048)).as_bytes()).with_code(1);
    let sub = [&["sub", "--from", "earliest", "--count", "2"], &server[..]].concat();
    let sub = Process::start(&mut command_after("exec 2>/dev/full", &sub)).wait().with_code(0);
    assert_eq!(sub.stdout, b"one\ntwo\n");
    node.stop();
}

#[test]
fn last_lines_of_a_node_arrive_in_order() {
    let node = ServedNode::start().process;
    let said = node.end_by(Signal::TERM).with_code(0).stderr;
    let position = |words| said.find(words).unwrap_or_else(|| panic!("{words:?} is not in: {said}"));
    assert!(position("node started") < position("node stopping"), "{said}");
}

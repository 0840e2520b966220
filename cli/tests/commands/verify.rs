//! Tests of `broky verify`: it passes, fails or gives up for the right reasons.

use serde_json::Value;

use crate::cluster::{Cluster, founders};
use crate::enqueue::{json, output};
use crate::folder::folder;
use crate::node::{ServedNode, free, serve, small_node};
use crate::process::{Process, SHORT_TIMEOUT_FLAG, Signal, run, until};
use crate::tls::{Folder, assert_says};

/// Starts the command, and waits until some of its messages are acknowledged and delivered.
fn start(node: &ServedNode, flags: &[&str]) -> Process {
    let verify = node.run(&[&["verify", "--json"], flags].concat());
    let has_messages = |line: &str| line.contains("so far") && !line.contains(" 0 ");
    until("messages flow", || verify.stderr().lines().any(has_messages).then_some(()));
    verify
}

fn until_says(verify: &Process, words: &str) {
    until(words, || verify.stderr().contains(words).then_some(()));
}

/// Interrupts the command, and returns its verdict.
#[track_caller]
fn verdict(verify: Process, code: i32) -> Value {
    verify.signal(Signal::INT);
    let ended = verify.wait();
    assert_eq!(ended.code, Some(code), "{}{}", ended.stderr, String::from_utf8_lossy(&ended.stdout));
    serde_json::from_slice(&ended.stdout).unwrap()
}

#[track_caller]
fn assert_all_kept(verdict: &Value) {
    assert!(verdict["result"] == "passed" && verdict["kept"] == verdict["acknowledged"], "{verdict}");
}

#[track_caller]
fn assert_reported_loss(verdict: &Value) {
    assert!(verdict["lost"] != 0 && verdict["lost_silently"] == 0 && verdict["loss_reported"] == true, "{verdict}");
}

#[test]
fn run_passes_through_a_kill_and_names_the_node() {
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    let verify = start(&cluster.nodes[0], &[]);
    cluster.until_replicated();
    cluster.kill(0);
    until_says(&verify, "node a is out");
    cluster.join("a");
    until_says(&verify, "node a has restarted");
    let verdict = verdict(verify, 0);
    assert_all_kept(&verdict);
    assert!(verdict["timeline"].to_string().contains("node a is out"), "{verdict}");
}

#[test]
fn wait_above_the_limit_fails_the_run() {
    let node = ServedNode::start_with(&["--vbuckets", "16"]);
    let verify = start(&node, &["--max-wait", "500ms"]);
    node.process.signal(Signal::STOP);
    until_says(&verify, "pushes wait");
    node.process.signal(Signal::CONT);
    let verdict = verdict(verify, 1);
    assert!(verdict["waited_too_long"] == true && verdict["lost"] == 0, "{verdict}");
}

#[test]
fn restart_of_all_nodes_is_a_reported_loss() {
    let specs = founders(&["a", "b", "c"], &[]);
    let cluster = Cluster::start_from(&specs, ServedNode::spawn);
    let verify = start(&cluster.nodes[0], &[]);
    drop(cluster);
    let _cluster = Cluster::start_from(&specs, ServedNode::spawn);
    assert_reported_loss(&verdict(verify, 1));
}

#[test]
fn saving_node_passes_after_a_stop_and_fails_after_a_kill() {
    let data = folder("verify-saved");
    let spec = small_node("a").with(&["--data-dir", data.to_str().unwrap(), "--save-on-stop"]);
    let node = ServedNode::start_as(&mut serve(&spec));
    let [first, second] = [(); 2].map(|()| start(&node, &[]));
    node.stop();
    let node = ServedNode::start_as(&mut serve(&spec));
    assert_all_kept(&verdict(first, 0));
    drop(node);
    let _node = ServedNode::start_as(&mut serve(&spec));
    assert_reported_loss(&verdict(second, 1));
}

#[test]
fn two_runs_pass_and_leave_no_job_value_or_group() {
    let node = ServedNode::start();
    node.groups(&["create", "all", "*"]).with_code(0);
    let first = start(&node, &[]);
    let second = node.run(&["verify", "--duration", "1s"]).wait().with_code(0);
    assert!(String::from_utf8(second.stdout).unwrap().contains("verdict: passed"));
    assert_all_kept(&verdict(first, 0));
    assert_eq!(output(&node, "sub * !system/inbox/* --from latest --until-end"), "");
    assert_eq!(json(&node, "jobs all --counts")["waiting"], 0);
    let table = String::from_utf8(node.groups(&[]).with_code(0).stdout).unwrap();
    assert_eq!(table.lines().skip(1).count(), 1, "{table}");
}

#[test]
fn eviction_from_full_memory_is_no_failure() {
    let node = ServedNode::start_with(&["--memory", "16MiB", "--vbuckets", "1"]);
    let verify = start(&node, &[]);
    node.push_lines("other", ("x".repeat(50_000) + "\n").repeat(800).as_bytes());
    node.run(&["sub", "!system/inbox/*", "--count", "10"]).wait().with_code(0);
    let verdict = verdict(verify, 0);
    assert!(verdict["evicted"] != 0 && verdict["kept"] != 0, "{verdict}");
}

#[test]
fn cluster_that_is_down_never_passes() {
    let address = free();
    assert_says(&run(&["verify", "--timeout", "0.2", "--server", &address]).with_code(69), &address);
    // The short time-out also limits the command's start, which takes longer with many vbuckets.
    let node = ServedNode::start_with(&["--vbuckets", "16"]);
    let verify = start(&node, &[SHORT_TIMEOUT_FLAG]);
    drop(node);
    let verdict = verdict(verify, 75);
    assert!(verdict["result"] == "inconclusive" && verdict["unchecked"] != 0 && verdict["lost"] == 0, "{verdict}");
}

#[test]
fn interrupt_during_a_fault_waits_for_its_end_and_a_second_one_gives_up() {
    let node = ServedNode::start();
    let [patient, hasty] = [(); 2].map(|()| start(&node, &["--timeout", "600"]));
    node.process.stop();
    for verify in [&patient, &hasty] {
        until_says(verify, "pushes wait");
        verify.signal(Signal::INT);
        until_says(verify, "checking");
    }
    assert_eq!(verdict(hasty, 130)["result"], "inconclusive");
    node.process.signal(Signal::CONT);
    let verdict: Value = serde_json::from_slice(&patient.wait().with_code(0).stdout).unwrap();
    assert_all_kept(&verdict);
    assert!(verdict["longest_push_wait_ms"].as_u64() >= Some(1_000), "{verdict}");
}

#[test]
fn user_needs_only_push_and_subscribe_for_the_prefix() {
    let folder = Folder::new();
    let file = folder.file("access.toml");
    let users = "[users.app]\ncertificate = 'app'\npush = ['mine.*']\nsubscribe = ['mine.*', 'read.*']\n";
    std::fs::write(&file, users).unwrap();
    let node = folder.serve(&["--access", &file]);
    let verify = |user, prefix| folder.run_as(user, &node, &["verify", "--duration", "1s", "--prefix", prefix], "");
    verify(Some("app"), "mine.").with_code(0);
    assert_says(&verify(Some("app"), "read.").with_code(77), "may not push");
    assert_says(&verify(Some("app"), "other.").with_code(77), "--prefix");
    assert_says(&verify(Some("app"), "mine.*").with_code(2), "no pattern");
    assert_says(&verify(None, "mine."), "no identity");
}

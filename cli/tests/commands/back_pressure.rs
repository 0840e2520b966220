//! Tests of commands that push to a group whose backlog is full, and which rejects more.

use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Process, SHORT_TIMEOUT, SHORT_TIMEOUT_FLAG, Signal, until};

/// Starts a node with the group `slow`, which reads this pattern and has room for fewer than 64 jobs.
pub(crate) fn node_with_small_backlog(pattern: &str) -> ServedNode {
    let node = ServedNode::start();
    node.groups(&["create", "slow", pattern, "--backlog-max", "64KiB"]).with_code(0);
    node
}

/// Lines of 1 kB.
fn jobs(count: u32) -> String {
    (0..count).map(|n| format!("{n:01000}\n")).collect()
}

/// Waits until the process reports that it waits for the group.
pub(crate) fn until_slowed(process: &Process) {
    let names_group = |line: &str| line.contains("pushes wait for a group") && line.contains("slow");
    until("the notice names the group", || process.stderr().lines().any(names_group).then_some(()));
}

/// Starts a command, writes jobs to it, and waits until it reports the full backlog.
fn slowed(node: &ServedNode, args: &[&str], count: u32) -> Process {
    let mut process = node.run(args);
    process.write(jobs(count).as_bytes());
    process.close_stdin();
    until_slowed(&process);
    process
}

pub(crate) fn take(node: &ServedNode, count: u32) -> String {
    let ended = node.run(&["sub", "--group", "slow", "--count", &count.to_string()]).wait().with_code(0);
    ended.text()
}

#[test]
fn push_waits_for_the_group_and_loses_nothing() {
    let node = node_with_small_backlog("job");
    let push = slowed(&node, &["push", "job"], 1_000);
    node.push_lines("other", b"is not affected\n");
    until("the list names the problem", || node.groups(&[]).stderr.contains("broky: slow: ").then_some(()));
    assert!(take(&node, 1_000) == jobs(1_000));
    push.wait().with_code(0);
}

#[test]
fn interrupted_push_saves_exactly_the_rejected_messages() {
    let (node, file) = (node_with_small_backlog("job"), folder("full-backlog").join("failed"));
    let push = slowed(&node, &["push", "job", "--failed", file.to_str().unwrap()], 300);
    assert!(push.end_by(Signal::INT).with_code(130).stderr.contains(" 0 unknown"));
    let failed = std::fs::read_to_string(file).unwrap();
    let stored = 300 - u32::try_from(failed.lines().count()).unwrap();
    assert!(take(&node, stored) + &failed == jobs(300));
}

#[test]
fn push_with_a_timeout_fails_with_the_name_of_the_group() {
    let node = node_with_small_backlog("job");
    let ended = node.run(&["push", "job", SHORT_TIMEOUT_FLAG, "--quiet"]).finish(jobs(300).as_bytes());
    assert_ne!(ended.code, Some(0));
    assert!(ended.stderr.contains("BACKLOG_FULL") && ended.stderr.contains("slow"), "{}", ended.stderr);
}

#[test]
fn pubmsg_waits_beyond_its_timeout_and_a_signal_ends_it() {
    let node = node_with_small_backlog("baf.*");
    let publisher = slowed(&node, &["pubmsg", "news", SHORT_TIMEOUT_FLAG], 300);
    std::thread::sleep(SHORT_TIMEOUT);
    assert!(take(&node, 300) == jobs(300));
    publisher.wait().with_code(0);
    let publisher = slowed(&node, &["pubmsg", "news"], 300);
    publisher.end_by(Signal::INT).with_code(130);
}

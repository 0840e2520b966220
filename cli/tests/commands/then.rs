//! Tests of `sub --then COMMAND`.

use std::os::unix::process::CommandExt as _;

use rustix::process::{Pid, kill_process_group};

use crate::lines::lines;
use crate::node::ServedNode;
use crate::process::{Platform, Process, Signal, broky, command_after, on_each_platform, quoted, until};

/// The arguments that run a command under a lock. The command follows them.
const LOCK: [&str; 8] = ["sub", "none", "--group", "l", "--exclusive", "--count", "0", "--then"];

on_each_platform!(
    terminated_holder_keeps_the_lock_until_its_command_has_ended,
    holder_keeps_the_lock_for_the_orphans_of_its_command,
    holder_escalates_on_further_signals,
    holder_does_not_stop_children_that_it_inherited,
);

#[test]
fn command_of_then_misses_none_of_its_own_messages() {
    let node = ServedNode::start();
    // The `push` in this command must use the server of `sub`. The output of `echo` must not appear among the messages.
    let command = format!("echo noise; seq 0 49 | {} push k", quoted(broky()));
    for _ in 0..5 {
        let ended = node.run(&["sub", "k", "--count", "50", "--then", &command]).wait().with_code(0);
        assert_eq!(ended.stdout, lines(0..50));
        assert!(ended.stderr.contains("noise\n") && ended.stderr.contains("50 committed"), "{}", ended.stderr);
    }
    node.stop();
}

#[test]
fn command_of_then_that_fails_ends_the_subscription_with_1() {
    let node = ServedNode::start();
    node.run(&["sub", "--then", "exit 3"]).wait().with_code(1).saying("--then failed: exit status: 3");
    node.stop();
}

#[test]
fn signal_does_not_wait_for_the_command_of_then() {
    let node = ServedNode::start();
    // The command reads the stdin of `sub` until the test closes it.
    let mut reader = node.run(&["sub", "--then", "echo started; exec cat"]);
    reader.until_said("started\n");
    reader.signal(Signal::INT);
    until("the subscription ends", || (!reader.is_running()).then_some(()));
    reader.finish(b"").with_code(130);
    node.stop();
}

fn terminated_holder_keeps_the_lock_until_its_command_has_ended(platform: Platform) {
    let node = ServedNode::start();
    let lock = |command| Process::start(node.command(&[&LOCK[..], &[command]].concat()).envs(platform.to_vec()));
    // The signal ends the outer shell at once. The inner shell continues until the test closes stdin.
    let holder =
        lock(r#"sh -c 'trap "echo stopping; cat; exit" TERM; echo started; while :; do sleep .1; done'; true"#);
    holder.until_said("started\n");
    holder.signal(Signal::TERM);
    holder.until_said("stopping\n");
    assert!(lock("true").wait().with_code(1).stderr.contains("in use"));
    holder.finish(b"").with_code(0);
    lock("true").wait().with_code(0);
    node.stop();
}

#[test]
fn prefetched_messages_of_a_leaving_member_become_no_dead_letters() {
    let node = ServedNode::start();
    node.push_lines("k", &lines(0..5));
    let group = ["sub", "k", "--group", "g", "--from", "earliest", "--max-attempts", "1", "--dead-letter", "dk"];
    let member = |flags: &[&str]| node.run(&[&group, flags].concat()).wait().with_code(0).stdout;
    member(&["--count", "0"]);
    assert_eq!(member(&["--count", "1", "--then", "sleep .3"]), lines(0..1));
    assert_eq!(member(&["--count", "4"]), lines(1..5));
    node.stop();
}

fn holder_keeps_the_lock_for_the_orphans_of_its_command(platform: Platform) {
    let node = ServedNode::start();
    let shell = r#"sh -c 'trap "" TERM; echo started; cat'; true"#;
    let mut holder =
        Process::start(node.command(&[&LOCK[..], &[shell]].concat()).envs(platform.to_vec()).process_group(0));
    holder.until_said("started\n");
    // Suspend the holder, so that the outer shell ends first.
    holder.stop();
    kill_process_group(Pid::from_raw(holder.id().try_into().unwrap()).unwrap(), Signal::TERM).unwrap();
    let try_lock = || node.run(&[&LOCK[..], &["true"]].concat()).wait();
    try_lock().with_code(1);
    holder.signal(Signal::CONT);
    until("it waits or ends", || (holder.stderr().contains("waiting for") || !holder.is_running()).then_some(()));
    try_lock().with_code(1);
    holder.finish(b"");
    try_lock().with_code(0);
    node.stop();
}

fn holder_escalates_on_further_signals(platform: Platform) {
    let node = ServedNode::start();
    let holder = Process::start(
        node.command(&[&LOCK[..], &["trap '' INT TERM; echo started; cat"]].concat()).envs(platform.to_vec()),
    );
    for line in ["started\n", "sends SIGTERM", "sends SIGKILL"] {
        holder.until_said(line);
        holder.signal(Signal::INT);
    }
    holder.wait().with_code(130);
    node.stop();
}

fn holder_does_not_stop_children_that_it_inherited(platform: Platform) {
    let node = ServedNode::start();
    let args = [&LOCK[..], &["exit 3", "--server", &node.address]].concat();
    let mut holder = Process::start(command_after("exec 3<&0; { cat <&3 & }", &args).envs(platform.to_vec()));
    until("the holder ends", || (!holder.is_running()).then_some(()));
    assert_eq!(holder.finish(b"alive").with_code(1).stdout, b"alive");
    node.stop();
}

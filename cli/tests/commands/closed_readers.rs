//! Tests of `sub` with a reader that leaves after the last message, as `head` does: that is a success.
//! A reader that leaves earlier loses no message of a group or a position.

use std::fs;
use std::process::Command;

use crate::folder::folder;
use crate::lines::{MANUAL, lines, read_one};
use crate::node::ServedNode;
use crate::process::{Process, Signal, quoted};

/// Pipes `broky sub FLAGS` into a shell loop that reads three lines, runs `each` after each one, and ends. Returns the lines.
fn read_three(node: &ServedNode, flags: &str, each: &str) -> String {
    let script =
        format!(r#""$0" sub --server "$1" {flags} | for n in 1 2 3; do read -r line; echo "$line"; {each}; done"#);
    let mut shell = Command::new("sh");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_broky"), &node.address]);
    Process::start(&mut shell).wait().with_code(0).text()
}

#[test]
fn jobs_in_the_pipe_stay_in_the_group_and_use_no_attempt() {
    let node = ServedNode::start();
    node.groups(&["create", "g", "k", "--max-attempts", "1"]).with_code(0);
    node.push_lines("k", &lines(0..100));
    for (flags, expected) in [("--group g", "0\n1\n2\n"), ("--group g --count 4", "3\n4\n5\n")] {
        assert_eq!(read_three(&node, flags, "sleep .1"), expected);
    }
    let rest = node.run(&["sub", "--group", "g", "--count", "94"]).wait().with_code(0).text();
    let mut numbers: Vec<u32> = rest.lines().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(6..100));
}

#[test]
fn jobs_in_the_pipe_do_not_time_out_behind_a_slow_one() {
    let node = ServedNode::start();
    node.groups(&["create", "g", "k", "--ack-deadline", "1s"]).with_code(0);
    node.push_lines("k", &lines(0..3));
    assert_eq!(read_three(&node, "--group g", "[ $n != 1 ] || sleep 2.5"), "0\n1\n2\n");
    node.until_group("backlog_messages", 0);
    node.until_group("redelivered_messages", 0);
}

#[test]
fn position_skips_no_message_that_was_left_in_the_pipe() {
    let node = ServedNode::start();
    node.push_lines("k", &lines(0..100));
    for (name, end) in [("endless", ""), ("bounded", "--until-end")] {
        let file = folder(&format!("left-in-pipe-{name}")).join("position");
        let flags = format!("k --from earliest --position {} {end}", quoted(&file));
        assert_eq!(read_three(&node, &flags, "sleep .1"), "0\n1\n2\n");
        let rest = node.run(&["sub", "k", "--position", file.to_str().unwrap(), "--until-end"]).wait().with_code(0);
        assert!(rest.stdout.ends_with(&lines(3..100)), "{name}: {}", rest.text());
    }
}

#[test]
fn reader_may_leave_after_the_last_message_of_a_count() {
    let node = ServedNode::start();
    node.push_lines("k", b"1\n");
    for flags in [&[][..], &["--group", "g"]] {
        // The command of `--then` keeps `sub` running until the reader has left.
        let gate = folder(&format!("closed-reader-{}", flags.len())).join("gate");
        let then = format!("while [ ! -e {} ] && kill -0 $PPID; do sleep .05; done; sleep .1", quoted(&gate));
        let mut sub = node.run(&[&["sub", "k", "--from", "earliest", "--count", "1", "--then", &then], flags].concat());
        assert_eq!(sub.read_line(), "1\n");
        sub.close_stdout();
        fs::write(gate, "").unwrap();
        sub.wait().with_code(0);
    }
}

#[test]
fn reader_may_leave_when_nothing_remains_until_the_end() {
    let node = ServedNode::start();
    let read = |code| {
        let mut sub = node.run(&["sub", "k", "--from", "earliest", "--until-end"]);
        sub.close_stdout();
        sub.wait().with_code(code);
    };
    read(0);
    // More than a pipe holds, because a process that another test starts can hold the pipe open for a moment.
    node.push_lines("k", &[b'x'; 100_000]);
    read(141);
}

#[test]
fn worker_may_leave_with_its_last_decision() {
    let node = ServedNode::start();
    node.groups(&["create", "g", "job"]).with_code(0);
    node.push_lines("job", b"1\n");
    let mut worker = node.run(&[&["sub", "--group", "g", "--count", "1"], &MANUAL[..]].concat());
    let (id, _) = read_one(&mut worker);
    // The command finds the decision and the closed pipe at the same time.
    worker.stop();
    worker.close_stdout();
    worker.write(format!("ack {id}\n").as_bytes());
    worker.signal(Signal::CONT);
    worker.wait().with_code(0);
    node.until_group("backlog_messages", 0);
}

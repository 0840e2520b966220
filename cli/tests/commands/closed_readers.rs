//! Tests of `sub` with a reader that leaves after the last message, as `head` does: that is a success.

use std::fs;

use crate::folder::folder;
use crate::lines::{MANUAL, read_one};
use crate::node::ServedNode;
use crate::process::{Signal, quoted};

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

//! Tests of `push` and `sub` when their node starts later than the command, or never.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use crate::ends::nobody;
use crate::node::{ServedNode, free};
use crate::process::{Process, command, run};

#[test]
fn push_and_sub_wait_for_a_node_that_starts_later() {
    let address = free();
    let start = |args: &[&str]| Process::start(&mut command(&[args, &["--server", &address]].concat()));
    // The subscription may start after the push, so read from the earliest message on.
    let sub = start(&["sub", "--from", "earliest", "--count", "1"]);
    let mut push = start(&["push", "k"]);
    push.write(b"one\n");
    push.close_stdin();
    for process in [&sub, &push] {
        process.until_said("retrying");
        assert!(process.stderr().contains(&address), "{}", process.stderr());
    }
    let node = ServedNode::start_with(&["--listen", &address]);
    assert!(push.wait().with_code(0).stderr.contains("1 committed"));
    assert_eq!(sub.wait().with_code(0).stdout, b"one\n");
    node.stop();
}

#[test]
fn address_without_a_node_ends_with_69_after_the_timeout() {
    let (_bound, refusing) = nobody();
    // At this address the kernel accepts connections, but no process answers.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap().to_string();
    let timeout = Duration::from_secs(1);
    let check = |command: &str, address: &String| {
        let started = Instant::now();
        let ended = run(&[command, "k", "--timeout", "1", "--server", address]).with_code(69);
        let elapsed = started.elapsed();
        assert!(elapsed >= timeout, "{command} at {address}: {elapsed:?}");
        assert!(ended.stderr.contains("gave up after 1s"), "{}", ended.stderr);
        assert!(ended.stderr.contains(address.as_str()), "{}", ended.stderr);
    };
    std::thread::scope(|scope| {
        for (command, address) in [("push", &refusing), ("sub", &refusing), ("push", &silent), ("sub", &silent)] {
            scope.spawn(move || check(command, address));
        }
    });
}

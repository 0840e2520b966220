//! Tests of other signals than SIGINT and SIGTERM: from a closed terminal, from logrotate, or from a mistyped `kill`.

use crate::node::ServedNode;
use crate::position::folder;
use crate::process::{Process, Signal, command_after, until};

#[test]
fn node_logs_signals_that_are_not_meant_to_stop_it_and_continues() {
    let node = ServedNode::start();
    let address = node.address.clone();
    let process = node.into_process();
    for (signal, words) in [(Signal::HUP, "SIGHUP"), (Signal::USR1, "SIGUSR1"), (Signal::USR2, "SIGUSR2")] {
        process.signal(signal);
        until(words, || process.stderr().contains(words).then_some(()));
    }
    let mut push = Process::start(&mut crate::process::command(&["push", "k", "--quiet", "--server", &address]));
    push.write(b"one\n");
    push.close_stdin();
    push.wait().with_code(0);
    process.signal(unless_ignored(Signal::QUIT));
    let ended = process.wait().with_code(0);
    assert!(ended.stderr.contains("node stopping"), "{}", ended.stderr);
}

#[test]
fn node_answers_sighup_with_the_files_that_it_reloads() {
    let process = ServedNode::start().into_process();
    process.signal(Signal::HUP);
    until("the node logs the signal", || process.stderr().contains("SIGHUP").then_some(()));
    assert!(process.stderr().contains("reloads its access file and certificates"));
}

/// Returns this signal, or SIGTERM if the test process ignores the signal. A child process also ignores the signals
/// that its parent ignores, so the signal would have no effect on the tested command. Tests under `nohup` ignore
/// SIGHUP, and tests in a shell's background job ignore SIGQUIT.
fn unless_ignored(signal: Signal) -> Signal {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
    let is_ignored = (u64::from_str_radix(mask.trim(), 16).unwrap() >> (signal.as_raw() - 1)) & 1 == 1;
    if is_ignored { Signal::TERM } else { signal }
}

#[test]
fn publisher_whose_terminal_closes_prints_its_summary() {
    let node = ServedNode::start();
    let reader = node.subscribe(&["--count", "1"]);
    let mut push = node.run(&["push", "k"]);
    push.write(b"one\n");
    assert_eq!(reader.wait().with_code(0).stdout, b"one\n");
    push.signal(unless_ignored(Signal::HUP));
    let ended = push.wait().with_code(130);
    assert!(ended.stderr.contains("1 committed, 0 rejected, 0 unknown"), "{}", ended.stderr);
    node.stop();
}

#[test]
fn subscriber_whose_terminal_closes_keeps_its_position() {
    let node = ServedNode::start();
    let file = folder("hang-up").join("position");
    let from = ["--from", file.to_str().unwrap()];
    let mut first = node.subscribe(&from);
    // `sub` also stores its position once a second. Send the signal sooner, so that only the signal can store it.
    node.push_lines("k", b"one\ntwo\n");
    assert_eq!((first.read_line(), first.read_line()), ("one\n".to_owned(), "two\n".to_owned()));
    first.signal(unless_ignored(Signal::HUP));
    first.wait().with_code(0);
    node.push_lines("k", b"three\n");
    let second = node.run(&[&["sub", "--count", "1"], &from[..]].concat());
    assert_eq!(second.wait().with_code(0).stdout, b"three\n");
    node.stop();
}

#[test]
fn nohup_protects_a_publisher() {
    let node = ServedNode::start();
    // Start `push` with SIGHUP ignored, as `nohup` does.
    let mut push = Process::start(&mut command_after("trap '' HUP", &["push", "k", "--server", &node.address]));
    let reader = node.subscribe(&["--count", "2"]);
    push.write(b"one\n");
    until("the message is stored", || (node.status()["pushed_messages"] == 1).then_some(()));
    push.signal(Signal::HUP);
    push.write(b"two\n");
    push.close_stdin();
    push.wait().with_code(0);
    assert_eq!(reader.wait().with_code(0).stdout, b"one\ntwo\n");
    node.stop();
}

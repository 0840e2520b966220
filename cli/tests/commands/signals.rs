//! Tests of other signals than SIGINT and SIGTERM: from a closed terminal, from logrotate, or from a mistyped `kill`.

use crate::folder::folder;
use crate::node::ServedNode;
use crate::process::{Platform, Process, Signal, command_after, on_each_platform, until};

on_each_platform!(publisher_whose_terminal_closes_prints_its_summary, nohup_protects_a_publisher);

#[test]
fn node_logs_signals_that_are_not_meant_to_stop_it_and_continues() {
    let node = ServedNode::start();
    let address = node.address.clone();
    let process = node.process;
    for (signal, words) in [(Signal::HUP, "SIGHUP"), (Signal::USR1, "SIGUSR1"), (Signal::USR2, "SIGUSR2")] {
        process.signal(signal);
        process.until_said(words);
    }
    Process::start(&mut crate::process::command(&["push", "k", "--quiet", "--server", &address]))
        .finish(b"one\n")
        .with_code(0);
    process.end_by(Signal::QUIT).with_code(0).saying("node stopping");
}

#[test]
fn node_answers_sighup_with_the_files_that_it_reloads() {
    let process = ServedNode::start().process;
    process.signal(Signal::HUP);
    process.until_said("SIGHUP");
    assert!(process.stderr().contains("reloads its access file and certificates"));
}

fn publisher_whose_terminal_closes_prints_its_summary(platform: Platform) {
    let node = ServedNode::start();
    let reader = node.subscribe(&["--count", "1"]);
    let mut push = Process::start(node.command(&["push", "k"]).envs(platform.to_vec()));
    push.write(b"one\n");
    assert_eq!(reader.wait().with_code(0).stdout, b"one\n");
    push.end_by(Signal::HUP).with_code(130).saying("1 committed, 0 rejected, 0 unknown");
    node.stop();
}

#[test]
fn subscriber_whose_terminal_closes_keeps_its_position() {
    let node = ServedNode::start();
    let file = folder("hang-up").join("position");
    let position = ["--position", file.to_str().unwrap()];
    let mut first = Process::start(node.command(&["sub"]).args(position));
    first.until_said("subscribed to");
    // `sub` also stores its position once a second. Send the signal sooner, so that only the signal can store it.
    node.push_lines("k", b"one\ntwo\n");
    assert_eq!((first.read_line(), first.read_line()), ("one\n".to_owned(), "two\n".to_owned()));
    first.end_by(Signal::HUP).with_code(0);
    node.push_lines("k", b"three\n");
    let second = node.run(&[&["sub", "--count", "1"], &position[..]].concat());
    assert_eq!(second.wait().with_code(0).stdout, b"three\n");
    node.stop();
}

fn nohup_protects_a_publisher(platform: Platform) {
    let node = ServedNode::start();
    // Start `push` with SIGHUP ignored, as `nohup` does.
    let mut push =
        Process::start(command_after("trap '' HUP", &["push", "k", "--server", &node.address]).envs(platform.to_vec()));
    let reader = node.subscribe(&["--count", "2"]);
    push.write(b"one\n");
    until("the message is stored", || (node.status()["pushed_messages"] == 1).then_some(()));
    push.signal(Signal::HUP);
    push.finish(b"two\n").with_code(0);
    assert_eq!(reader.wait().with_code(0).stdout, b"one\ntwo\n");
    node.stop();
}

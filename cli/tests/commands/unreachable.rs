//! Tests of `push` during failures. It reports failed messages at once, and ends when no node answers.

use std::fs;
use std::thread::sleep;

use crate::node::ServedNode;
use crate::process::{Process, SHORT_TIMEOUT, SHORT_TIMEOUT_FLAG, Signal, until};

/// A timeout beyond the time limit of the tests. So a test fails if the push waits for it.
const NO_TIMEOUT_FLAG: &str = "--timeout=600";

/// Starts a push of lines with the form `key:payload`. Waits until it has committed one line, and rejected a second one.
fn push_that_works(node: &ServedNode, timeout: &str) -> Process {
    let mut push = node.run(&["push", "--keyed=:", timeout]);
    push.write(b"k:one\nno key\n");
    // A push reports failures in the order of its input. So this report shows that it has the first outcome too.
    push.until_said("message 2: ");
    push
}

/// Number of unread bytes at this address, on the connection with the most of them.
fn unread_bytes(address: &str) -> u64 {
    let port: u16 = address.rsplit_once(':').unwrap().1.parse().unwrap();
    let local = format!(":{port:04X}");
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let sockets = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    // `/proc/net/tcp` has the local address in column 1, the state in column 3, and the queues in column 4. `01` is an
    // open connection. Skip listeners, because their queue counts connections and not bytes.
    let connections = sockets.filter(|socket| socket[1].ends_with(&local) && socket[3] == "01");
    let queues = connections.map(|socket| u64::from_str_radix(socket[4].rsplit_once(':').unwrap().1, 16).unwrap());
    queues.max().unwrap_or(0)
}

#[test]
fn node_that_died_ends_a_push_with_69() {
    let node = ServedNode::start();
    let mut push = push_that_works(&node, SHORT_TIMEOUT_FLAG);
    let mut serve = node.process;
    serve.signal(Signal::KILL);
    until("the node is gone", || (!serve.is_running()).then_some(()));
    push.write(b"k:three\nk:four\n");
    // The push ends by itself, although its stdin stays open.
    let ended = push.wait().with_code(69);
    assert!(ended.stderr.contains("1 committed") && ended.stderr.contains("messages 3 to 4: "), "{}", ended.stderr);
    assert!(ended.stderr.contains("no node"), "{}", ended.stderr);
}

#[test]
fn node_that_is_silent_ends_a_push_with_69_and_what_was_sent_is_unknown() {
    let node = ServedNode::start();
    let mut push = push_that_works(&node, SHORT_TIMEOUT_FLAG);
    let serve = node.process;
    serve.stop();
    push.write(b"k:three\nk:four\n");
    push.wait().with_code(69).saying("1 committed, 1 rejected, 2 unknown");
}

#[test]
fn node_that_died_ends_a_push_whose_input_has_ended_with_69() {
    let node = ServedNode::start();
    let push = push_that_works(&node, SHORT_TIMEOUT_FLAG);
    drop(node);
    push.finish(b"k:three\n").with_code(69);
}

#[test]
fn late_line_does_not_prolong_a_push_to_a_silent_node() {
    let node = ServedNode::start();
    let mut push = push_that_works(&node, SHORT_TIMEOUT_FLAG);
    let serve = node.process;
    serve.stop();
    push.write(b"k:three\n");
    sleep(SHORT_TIMEOUT * 2 / 3);
    // The push has not timed out yet, unless this test was slow. Then it has ended without the late line.
    let ended = push.finish(b"k:four\n").with_code(69);
    // A line is named only when it has failed, which the late one does after a timeout of its own.
    assert!(ended.stderr.contains("message 3: ") && !ended.stderr.contains("message 4"), "{}", ended.stderr);
}

#[test]
fn refused_messages_do_not_end_a_push() {
    let node = ServedNode::start_with(&["--message-max", "1KiB"]);
    let mut reader = node.subscribe(&[]);
    let mut push = node.run(&["push", "k", SHORT_TIMEOUT_FLAG]);
    let large = ["x".repeat(2048).as_bytes(), b"\n"].concat();
    // For longer than the delivery timeout, every message is rejected and none is committed.
    for number in 1..=3 {
        push.write(&large);
        push.until_said(&format!("message {number}: "));
        sleep(SHORT_TIMEOUT * 2 / 5);
    }
    assert!(push.is_running());
    push.write(b"last\n");
    assert_eq!(reader.read_line(), "last\n");
    assert!(push.finish(b"").with_code(1).stderr.contains("1 committed, 3 rejected, 0 unknown"));
    reader.signal(Signal::INT);
    node.stop();
}

#[test]
fn failure_is_told_while_no_input_comes() {
    let node = ServedNode::start_with(&["--message-max", "1KiB"]);
    let mut push = node.run(&["push", "k", NO_TIMEOUT_FLAG]);
    push.write(&["x".repeat(2048).as_bytes(), b"\n"].concat());
    push.until_said("message 1: rejected (MESSAGE_TOO_LARGE)");
    assert!(push.is_running());
    push.finish(b"").with_code(1);
    node.stop();
}

#[cfg(target_os = "linux")]
#[test]
fn second_signal_ends_a_push_at_once_and_the_rest_is_unknown() {
    let node = ServedNode::start();
    let mut push = push_that_works(&node, NO_TIMEOUT_FLAG);
    let address = node.address.clone();
    let serve = node.process;
    serve.stop();
    push.write(format!("k:{}\n", "x".repeat(2048)).repeat(2).as_bytes());
    // The stopped node also has unread pings, but these are far fewer bytes than the two messages.
    until("both are sent", || (unread_bytes(&address) > 4096).then_some(()));
    push.signal(Signal::INT);
    push.until_said("once more");
    assert!(push.is_running());
    push.end_by(Signal::INT).with_code(130).saying("1 committed, 1 rejected, 2 unknown");
}

#[test]
fn block_that_cannot_fit_a_message_is_refused_with_words_about_the_limit() {
    let node = ServedNode::start();
    let ended =
        node.run(&["push", "k", "--chunk", "raw", "--block-size", "1MiB"]).finish(&vec![0; 1 << 20]).with_code(1);
    for words in ["MESSAGE_TOO_LARGE", "encoded", "--block-size"] {
        assert!(ended.stderr.contains(words), "{words:?} is not in: {}", ended.stderr);
    }
    node.push_lines("k", b"small\n");
    node.run(&["push", "k", "--chunk", "raw"]).finish(&vec![0; 1 << 20]).with_code(0);
    node.stop();
}

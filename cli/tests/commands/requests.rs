//! Tests of `request` and `reply`.

use std::path::Path;
use std::process::Command;

use crate::folder::folder;
use crate::node::{ServedNode, free};
use crate::process::{Process, SHORT_TIMEOUT, SHORT_TIMEOUT_FLAG, Signal, command, quoted, until};

const BROKY: &str = env!("CARGO_BIN_EXE_broky");

/// Starts a responder with this shell command, and waits until it receives requests.
fn reply(node: &ServedNode, flags: &[&str], shell: &str) -> Process {
    let args = [&["reply", "k*", "--server", &node.address], flags, &["--", "sh", "-c", shell]].concat();
    let responder = Process::start(&mut command(&args));
    responder.until_said("subscribed to");
    responder
}

#[test]
fn example_of_the_manual_works() {
    let page = include_str!("../../../docs/requests.md");
    let example = page.split("```sh\n").nth(1).unwrap().split("```").next().unwrap();
    let node = ServedNode::start();
    let mut shell = Command::new("sh");
    let path = format!("{}:/usr/bin:/bin", Path::new(BROKY).parent().unwrap().display());
    shell.args(["-c", example]).env_clear().env("PATH", path).env("BROKY_SERVER", &node.address);
    assert_eq!(Process::start(&mut shell).wait().with_code(0).stdout, b"TEA");
    node.stop();
}

#[test]
fn command_gets_the_key_and_every_byte_of_the_request() {
    let node = ServedNode::start();
    let responder = reply(&node, &[], "printf '%s ' \"$BROKY_KEY\"; cat");
    // The request is larger than the pipes of the command.
    let payload: Vec<u8> = (0..300_000_u32).map(|n| n.to_le_bytes()[0]).collect();
    let answer = node.run(&["request", "k1", "-"]).finish(&payload).with_code(0).stdout;
    assert!(answer == [b"k1 ", &payload[..]].concat(), "the reply differs");
    responder.end_by(Signal::TERM).with_code(0);
    node.stop();
}

#[test]
fn responders_in_a_group_run_one_command_for_each_request() {
    let node = ServedNode::start();
    let file = folder("requests").join("runs");
    let shell = format!("echo >>{}; cat", quoted(&file));
    let responders = [(), ()].map(|()| reply(&node, &["--group", "g", "--jobs", "4"], &shell));
    let requests: Vec<_> = (0..8).map(|n| node.run(&["request", "k", &n.to_string()])).collect();
    for (n, request) in requests.into_iter().enumerate() {
        assert_eq!(request.wait().with_code(0).stdout, n.to_string().as_bytes());
    }
    for responder in responders {
        responder.end_by(Signal::TERM).with_code(0);
    }
    assert_eq!(std::fs::read(file).unwrap(), b"\n".repeat(8));
    node.stop();
}

#[test]
fn responder_that_is_stopped_still_replies() {
    let node = ServedNode::start();
    let responder = reply(&node, &[], "echo started >&2; sleep 0.3; echo done");
    let request = node.run(&["request", "k"]);
    responder.until_said("started\n");
    responder.signal(Signal::TERM);
    assert_eq!(request.wait().with_code(0).stdout, b"done\n");
    responder.wait().with_code(0);
    node.stop();
}

#[test]
fn requester_learns_why_it_gets_no_reply() {
    let node = ServedNode::start();
    let failed = |args: &[&str], code| node.run(&[&["request"], args].concat()).wait().with_code(code).stderr;
    let absence = failed(&["k"], 75);
    assert!(absence.contains("no subscription or group matches"), "{absence}");
    node.groups(&["create", "idle", "slow"]).with_code(0);
    let silence = failed(&["slow", SHORT_TIMEOUT_FLAG], 75);
    assert!(silence.contains("no reply within 3s"), "{silence}");
    let responder = reply(&node, &[], "exit 3");
    let error = failed(&["k"], 1);
    assert!(error.contains("exit status: 3"), "{error}");
    drop(responder);
    let _responder = reply(&node, &[], "head -c 2000000 /dev/zero");
    let error = failed(&["k"], 1);
    assert!(error.contains("MESSAGE_TOO_LARGE"), "{error}");
    node.stop();
    let unreachable = crate::process::run(&["request", "k", "--server", &free(), "--timeout", "0.2"]);
    unreachable.with_code(69);
}

#[test]
fn payload_over_any_limit_is_reported_as_too_large() {
    let node = ServedNode::start();
    let _responder = reply(&node, &[], "exec head -c 50000000 /dev/zero");
    let error = node.run(&["request", "k"]).wait().with_code(1).stderr;
    assert!(error.contains("output is too large") && error.contains("--message-max"), "{error}");
    let error = node.run(&["request", "k", "-"]).finish(&vec![0; 10 << 20]).with_code(1).stderr;
    assert!(error.contains("request is too large") && error.contains("or more"), "{error}");
}

#[test]
fn responder_skips_a_request_that_expired_while_it_was_busy() {
    let node = ServedNode::start();
    let gate = folder("expired-requests").join("gate");
    let shell = format!("echo ran $BROKY_KEY >&2; until [ -e {} ]; do sleep .05; done", quoted(&gate));
    let responder = reply(&node, &[], &shell);
    let first = node.run(&["request", "k1", "--timeout", "60"]);
    responder.until_said("ran k1");
    node.run(&["request", "k2", SHORT_TIMEOUT_FLAG]).wait().with_code(75);
    // The responder measures the timeout from the arrival of the request, which can be just before its end.
    std::thread::sleep(SHORT_TIMEOUT);
    std::fs::write(gate, "").unwrap();
    first.wait().with_code(0);
    node.run(&["request", "k3"]).wait().with_code(0);
    responder.signal(Signal::TERM);
    assert!(!responder.wait().with_code(0).stderr.contains("ran k2"));
    node.stop();
}

#[test]
fn busy_responder_subscribes_again_at_once_after_a_restart() {
    for flags in [&[][..], &["--group", "g"]] {
        let listen = ["--listen", &free()];
        let node = ServedNode::start_with(&listen);
        let gate = folder(&format!("busy-responder-{}", flags.len())).join("gate");
        let shell = format!("echo ran >&2; while [ ! -e {} ] && kill -0 $PPID; do sleep .05; done; cat", quoted(&gate));
        let responder = reply(&node, flags, &shell);
        let first = node.run(&["request", "k1", "--timeout", "60"]);
        responder.until_said("ran\n");
        drop((first, node));
        let node = ServedNode::start_with(&listen);
        until("it subscribes again", || (responder.stderr().matches("subscribed to").count() == 2).then_some(()));
        let second = node.run(&["request", "k2", "tea", "--timeout", "60"]);
        std::fs::write(gate, "").unwrap();
        assert_eq!(second.wait().with_code(0).stdout, b"tea");
        responder.end_by(Signal::TERM).with_code(0);
        node.stop();
    }
}

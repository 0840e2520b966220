//! Tests of the limit of open files. They need a hard limit of only 1,024.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use crate::node::{ServedNode, lone_node, serve_after};
use crate::process::{DEADLINE, Process, Signal, command_after, until};

/// Connects as an MQTT device. `None` when the node closes the connection.
fn connect(node: &ServedNode, number: usize) -> Option<TcpStream> {
    let mut device = TcpStream::connect(&node.address).unwrap();
    device.set_read_timeout(Some(DEADLINE)).unwrap();
    device.write_all(format!("\x10\x0f\0\x04MQTT\x04\x02\0\0\0\x03{number:03}").as_bytes()).ok()?;
    let mut answer = [0; 4];
    device.read_exact(&mut answer).ok()?;
    assert_eq!(answer, [0x20, 2, 0, 0]);
    Some(device)
}

/// Starts a node with these limits. It reserves at least 128 files for other purposes than clients.
fn start(soft: usize, hard: usize) -> ServedNode {
    let spec = lone_node(&["--workers", "1"]);
    ServedNode::start_as(&mut serve_after(&format!("ulimit -Sn {soft} && ulimit -Hn {hard}"), &spec))
}

#[test]
fn node_raises_its_soft_limit_and_logs_a_low_hard_limit() {
    let node = start(130, 1_024);
    let _devices: Vec<_> = (0..8).map(|number| connect(&node, number).unwrap()).collect();
    let is_notice = |line: &str| ["open files is low", "files=1024", "clients=768"].iter().all(|it| line.contains(it));
    until("the notice", || node.stderr().lines().any(is_notice).then_some(()));
}

#[test]
fn node_at_its_limit_logs_the_cure_once() {
    let node = start(130, 130);
    let devices: Vec<_> = (0..8).filter_map(|number| connect(&node, number)).collect();
    assert_eq!(devices.len(), 2);
    let said = node.process.end_by(Signal::TERM).with_code(0).stderr;
    let warnings: Vec<_> = said.lines().filter(|line| line.contains("open files is reached")).collect();
    assert!(matches!(warnings[..], [line] if line.contains("WARN") && line.contains("ulimit -n")), "{said}");
}

#[test]
fn programs_of_the_user_keep_the_soft_limit() {
    let node = ServedNode::start();
    let limited =
        |args: &[&str]| Process::start(command_after("ulimit -Sn 300", args).env("BROKY_SERVER", &node.address));
    let responder = limited(&["reply", "limit", "--", "/bin/sh", "-c", "ulimit -Sn"]);
    responder.until_said("subscribed");
    assert_eq!(node.run(&["request", "limit", "--timeout", "40"]).wait().with_code(0).stdout, b"300\n");
    let subscriber = limited(&["sub", "k", "--then", "echo files=$(ulimit -Sn)"]);
    subscriber.until_said("files=300\n");
}

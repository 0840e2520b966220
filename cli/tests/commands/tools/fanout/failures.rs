//! Instances, daemons and connections that fail.

use std::io::Write as _;
use std::net::TcpStream;

use super::service::{Daemon, Instance, Service};
use super::{lines, numbers};
use crate::node::ServedNode;
use crate::process::{DEADLINE, Signal, until};

/// An instance that never reads holds no record for longer than the timeout.
#[test]
fn full_socket_delays_no_other_instance() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &["--ack-timeout", "1s"]);
    // Far more than the buffers of a socket hold.
    let large = ["x".repeat(500_000).as_bytes(), b"\n"].concat();
    node.push_lines("t", &large.repeat(40));
    let stuck = Instance::connect(&daemon.address, "stuck");
    // Wait until the daemon sends the records to this instance.
    stuck.0.peek(&mut [0]).unwrap();
    let service = Service::start(&daemon.address, "service");
    for _ in 0..40 {
        assert_eq!(service.next().value.len(), 500_000);
    }
    daemon.process.until_said("stuck: suspended");
}

/// Instances come and go, and each record is acknowledged by one of them.
#[test]
fn killed_instances_lose_nothing() {
    const COUNT: usize = 3000;
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &[]);
    let steady = Service::start(&daemon.address, "steady");
    let mut push = node.run(&["push", "t", "--quiet"]);
    let mut values: Vec<String> = Vec::new();
    for (at, chunk) in numbers(COUNT).chunks(COUNT / 30).enumerate() {
        // This instance takes some records, acknowledges half of them, and closes the connection.
        let mut killed = Instance::connect(&daemon.address, &format!("killed-{at}"));
        push.write((chunk.join("\n") + "\n").as_bytes());
        for number in 0..10 {
            let Some(record) = killed.read() else { break };
            // A probe shows that `killed` is idle, because the other instance got the records.
            if record.is_ack_request {
                break;
            }
            if number % 2 == 0 {
                killed.ack(&record);
                values.push(record.text());
            }
        }
    }
    push.finish(b"").with_code(0);
    until("each record has arrived", || {
        values.extend(steady.taken().iter().map(super::Record::text));
        let different: std::collections::HashSet<&String> = values.iter().collect();
        (different.len() == COUNT).then_some(())
    });
}

/// Two daemons with one id share the records. One of them is killed, and nothing is lost.
#[test]
fn killed_daemon_loses_nothing() {
    let node = ServedNode::start();
    let [one, two] = [Daemon::start_patient(&node), Daemon::start_patient(&node)];
    let (a, b) = (Service::start(&one.address, "a"), Service::start(&two.address, "b"));
    node.until_members(2);
    let mut push = node.run(&["push", "t", "--quiet"]);
    push.write(&lines(1000));
    let before = a.next();
    one.process.signal(Signal::KILL);
    push.finish(b"after\n").with_code(0);
    let mut values = vec![before.text()];
    until("the last record has arrived", || {
        values.extend(b.taken().iter().map(super::Record::text));
        values.iter().any(|value| value == "after").then_some(())
    });
    until("each record has arrived", || {
        values.extend(a.taken().iter().chain(&b.taken()).map(super::Record::text));
        numbers(1000).iter().all(|number| values.contains(number)).then_some(())
    });
    // Without any daemon, the group keeps its position.
    drop((a, b));
    two.process.end_by(Signal::TERM).with_code(0);
    node.push_lines("t", b"while down\n");
    let daemon = Daemon::start(&node, &["--ack-timeout", "1s"]);
    let service = Service::start(&daemon.address, "a");
    // The two instances can have ended before their last acknowledgements arrived. Each held at most 100 records.
    assert!((0..=200).any(|_| service.next().text() == "while down"), "the group has lost its position");
}

/// A wrong frame ends its connection with one line, and no other connection.
#[test]
fn malformed_frame_ends_only_its_connection() {
    let node = ServedNode::start();
    // Without `-v`, because these lines must always appear.
    let args = ["fanout", "--id", "s", "--topic", "t", "--listen", "127.0.0.1:0", "--ack-timeout", "30s"];
    let daemon = Daemon::of(node.run(&args));
    let service = Service::start(&daemon.address, "good");
    let wrong: [(&[u8], &str); 4] = [
        (b"bad\n\xff\xff\xff\xff", "bad: disconnected: it sent a frame of -1 bytes"),
        (b"bad\nGET / HTTP/1.1\r\n", "bad: disconnected: it sent a frame of 542393671 bytes"),
        (b"bad\n\x01\0\0\0\x08", "bad: disconnected: it sent a frame that is no acknowledgement"),
        (b"\n", "disconnected: its first line is empty"),
    ];
    for (bytes, words) in wrong {
        let mut bad = TcpStream::connect(&daemon.address).unwrap();
        bad.set_read_timeout(Some(DEADLINE)).unwrap();
        bad.write_all(bytes).unwrap();
        daemon.process.until_said(words);
        assert_eq!(Instance(bad).read(), None, "the connection ends");
    }
    // Half a frame is no error until the connection ends.
    let mut half = Instance::connect(&daemon.address, "half");
    half.0.write_all(&[4, 0]).unwrap();
    drop(half);
    daemon.process.until_said("half: disconnected: it closed the connection in the middle of a line or frame");
    node.push_lines("t", b"still here\n");
    assert_eq!(service.next().text(), "still here");
}

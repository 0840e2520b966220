//! Tests of `broky kafka`. `scripts/check/kafka` also tests it with a mock cluster of Kafka.

mod fake;

use std::time::{Duration, Instant};

use self::fake::Entry::{Hole, Marker, Record};
use self::fake::Kafka;
use crate::back_pressure::{node_with_small_backlog, take, until_slowed};
use crate::node::ServedNode;
use crate::process::{Process, Signal, run, until};

fn start(node: &ServedNode, address: &str) -> Process {
    node.run(&["kafka", "--topic", "t", "--from", "earliest", "--kafka", address])
}

/// Each record is copied once, across holes in the offsets and a restart after `kill -9`.
#[test]
fn offsets_without_records_are_no_obstacle() {
    let node = ServedNode::start();
    let mut reader = node.subscribe(&["t"]);
    let kafka = Kafka::start(&[Record("a"), Record("b"), Marker, Hole, Record("c"), Hole, Marker]);
    let source = start(&node, &kafka.address);
    assert_eq!([(); 3].map(|()| reader.read_line()), ["a\n", "b\n", "c\n"]);
    kafka.append(&[Record("d"), Marker]);
    assert_eq!(reader.read_line(), "d\n");
    source.signal(Signal::KILL);
    source.wait();
    kafka.append(&[Record("e"), Marker]);
    let _source = start(&node, &kafka.address);
    assert_eq!(reader.read_line(), "e\n");
    // When the log ends with a transaction marker, `broky kafka` waits for new records, without a busy loop of fetches.
    let (before, since) = (kafka.fetches(), Instant::now());
    until("it fetches three times", || (kafka.fetches() >= before + 3).then_some(()));
    assert!(since.elapsed() > Duration::from_millis(100), "three fetches in {:?}", since.elapsed());
}

#[test]
fn source_waits_for_a_group_with_a_full_backlog() {
    let node = node_with_small_backlog("t");
    let records: Vec<_> = (0..600).map(|n| &*format!("{n:040}").leak()).collect();
    let kafka = Kafka::start(&records.iter().map(|record| Record(record)).collect::<Vec<_>>());
    let source = start(&node, &kafka.address);
    until_slowed(&source);
    assert!(take(&node, 600).lines().eq(records));
}

#[test]
fn second_source_takes_over() {
    let node = ServedNode::start();
    let mut reader = node.subscribe(&["t"]);
    let kafka = Kafka::start(&[Record("a")]);
    let first = start(&node, &kafka.address);
    assert_eq!(reader.read_line(), "a\n");
    let second = start(&node, &kafka.address);
    until("it waits", || second.stderr().contains("another source copies this topic").then_some(()));
    first.signal(Signal::TERM);
    first.wait().with_code(0);
    kafka.append(&[Record("b")]);
    assert_eq!(reader.read_line(), "b\n");
}

#[test]
fn unreachable_kafka_is_reported_and_retried() {
    let node = ServedNode::start();
    // Nothing listens on port 1.
    let mut kafka = start(&node, "127.0.0.1:1");
    until("it names the problem", || kafka.stderr().contains("kafka: t: Kafka: ").then_some(()));
    assert!(kafka.stderr().contains("; retrying"), "{}", kafka.stderr());
    assert!(kafka.is_running());
    kafka.signal(Signal::INT);
    kafka.wait().with_code(130);
    node.stop();
}

#[test]
fn kafka_needs_an_address() {
    assert!(run(&["kafka", "--topic", "t"]).with_code(2).stderr.contains("--kafka <ADDR,..>"));
    let wrong = run(&["kafka", "--topic", "t", "--kafka", "broker"]).with_code(2);
    assert!(wrong.stderr.contains("this is not host:port"), "{}", wrong.stderr);
}

//! Tests of `broky kafka`, with a mock of a Kafka cluster. `scripts/check kafka` also tests it with librdkafka's mock.

mod brokers;
mod fanout;
mod leaders;
mod mock;
mod positions;
mod records;
mod recreated;
mod security;
mod target;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

use self::mock::{Api, Batch, Kafka, Marker};
use self::target::Target;
use crate::back_pressure::{node_with_small_backlog, take, until_slowed};
use crate::process::{Process, Signal, run};

/// Each record is copied once, across holes in the offsets and a restart after `kill -9`.
#[test]
fn offsets_without_records_are_no_obstacle() {
    let (kafka, target, marker) = (Kafka::start(), Target::start(), Batch::marker(1, Marker::Commit));
    kafka.log(|log| log.append(&["a", "b"]).append_batch(&marker).append_hole());
    kafka.log(|log| log.append(&["c"]).append_hole().append_batch(&marker));
    let source = target.source(&kafka);
    target.expect(&["a", "b", "c"]);
    kafka.log(|log| log.append(&["d"]).append_batch(&marker));
    target.expect(&["d"]);
    source.end_by(Signal::KILL);
    kafka.log(|log| log.append(&["e"]).append_batch(&marker));
    let _source = target.source(&kafka);
    target.expect(&["e"]);
    // When the log ends with a transaction marker, `broky kafka` waits for new records, without a busy loop of fetches.
    let since = Instant::now();
    kafka.until_asked(0, Api::Fetch, 3);
    assert!(since.elapsed() > Duration::from_millis(100), "three fetches in {:?}", since.elapsed());
}

#[test]
fn source_waits_for_a_group_with_a_full_backlog() {
    let (kafka, target) = (Kafka::start(), Target::start_with(node_with_small_backlog("t"), "%p"));
    let records: Vec<_> = (0..600).map(|n| format!("{n:040}")).collect();
    kafka.append(&records);
    let source = target.source(&kafka);
    until_slowed(&source);
    assert!(take(&target.node, 600).lines().eq(&records));
}

#[test]
fn unreachable_kafka_is_reported_and_retried() {
    // The socket holds a port, but does not listen.
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    let (address, target) = (socket.local_addr().unwrap().as_socket().unwrap(), Target::start());
    let mut source = Process::start(&mut target.command(&address.to_string(), "t"));
    source.until_said("kafka: t: Kafka: ");
    assert!(source.stderr().contains("; retrying"), "{}", source.stderr());
    assert!(source.is_running());
    source.end_by(Signal::INT).with_code(130);
}

#[test]
fn kafka_needs_an_address() {
    assert!(run(&["kafka", "--topic", "t"]).with_code(2).stderr.contains("--kafka <ADDR,..>"));
    run(&["kafka", "--topic", "t", "--kafka", "broker"]).with_code(2).saying("this is not host:port");
    for (address, help) in
        [("me:hunter2@broker:9092", "--kafka-password-file"), ("SSL://broker:9093", "--kafka-tls-ca")]
    {
        let stderr = run(&["kafka", "--topic", "t", "--kafka", address]).with_code(2).stderr;
        assert!(stderr.contains(help) && !stderr.contains("hunter2"), "{stderr}");
    }
}

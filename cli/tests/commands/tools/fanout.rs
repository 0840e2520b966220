//! Tests of `broky fanout`.

mod failures;
mod service;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use self::service::{Daemon, Instance, PATIENT, Record, Service, collect};
use crate::folder::folder;
use crate::node::{ServedNode, free};
use crate::process::{DEADLINE, Process, Signal, command, run, until};

/// The numbers from 1 to `count`, as lines.
fn lines(count: usize) -> Vec<u8> {
    (1..=count).map(|number| format!("{number}\n")).collect::<String>().into_bytes()
}

fn numbers(count: usize) -> Vec<String> {
    (1..=count).map(|number| number.to_string()).collect()
}

/// One instance gets every record, with the partition and the offset of broky.
#[test]
fn one_instance_gets_every_record() {
    let node = ServedNode::start();
    let daemon = Daemon::start_patient(&node);
    let service = Service::start(&daemon.address, "INSTANCE_0");
    node.push_lines("t", &lines(3));
    let records: Vec<Record> = (0..3).map(|_| service.next()).collect();
    assert_eq!(records.iter().map(Record::text).collect::<Vec<_>>(), numbers(3));
    assert_eq!(records.iter().map(|record| record.offset - records[0].offset).collect::<Vec<_>>(), [0, 1, 2]);
    assert!(records.iter().all(|record| record.partition == records[0].partition));
    daemon.process.end_by(Signal::TERM).with_code(0);
    node.stop();
}

/// The protocol has no passwords. A daemon on the default port could disturb other programs, so this test reads the help.
#[test]
fn default_address_is_on_loopback() {
    let help = crate::process::run(&["fanout", "--help"]).with_code(0).text();
    assert!(help.contains("127.0.0.1:4987]"), "{help}");
}

/// An instance sees the partition and the offset of a record that came from Kafka.
#[test]
fn record_from_kafka_keeps_its_partition_and_offset() {
    let node = ServedNode::start();
    let daemon = Daemon::start_patient(&node);
    let service = Service::start(&daemon.address, "a");
    let headers = ["--header", "kafka-partition=7", "--header", "kafka-offset=123456789012"];
    node.run(&[&["push", "t", "--quiet"], &headers[..]].concat()).finish(b"\0\xff\n").with_code(0);
    let record = service.next();
    assert_eq!((record.partition, record.offset, &record.value[..]), (7, 123_456_789_012, &b"\0\xff"[..]));
}

/// The daemon answers `-PING` with `+PONG`, and then closes the connection.
#[test]
fn ping_gets_a_pong_and_the_end() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &[]);
    let mut client = TcpStream::connect(&daemon.address).unwrap();
    client.set_read_timeout(Some(DEADLINE)).unwrap();
    client.write_all(b"-PING\n").unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "+PONG\n");
}

#[test]
fn instances_take_turns() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &["--in-flight", "1000", "--ack-timeout", PATIENT]);
    let services = ["a", "b", "c"].map(|id| Service::start(&daemon.address, id));
    node.until_members(3);
    node.push_lines("t", &lines(301));
    let values = collect(&services.each_ref(), 301);
    let mut counts: Vec<usize> = values.iter().map(Vec::len).collect();
    counts.sort_unstable();
    assert_eq!(counts, [100, 100, 101]);
}

/// An instance's weight sets its share of the records.
#[test]
fn canary_gets_its_share() {
    let node = ServedNode::start();
    let daemon =
        Daemon::start(&node, &["--weight", "canary-*=5,*=95", "--in-flight", "5000", "--ack-timeout", PATIENT]);
    let (old, canary) = (Service::start(&daemon.address, "old"), Service::start(&daemon.address, "canary-1"));
    node.until_members(2);
    node.push_lines("t", &lines(2000));
    let values = collect(&[&old, &canary], 2000);
    assert!((95..=105).contains(&values[1].len()), "{}", values[1].len());
}

/// The daemon keeps the records that arrive before the first instance, in order. It skips records from before its own
/// start.
#[test]
fn records_wait_for_the_first_instance() {
    let node = ServedNode::start();
    node.push_lines("t", b"before the daemon\n");
    let daemon = Daemon::start_patient(&node);
    node.push_lines("t", &lines(500));
    let service = Service::start(&daemon.address, "a");
    assert_eq!((0..500).map(|_| service.next().text()).collect::<Vec<_>>(), numbers(500));
}

/// The records of an instance that acknowledges nothing reach another one after the timeout.
#[test]
fn instance_without_acks_loses_its_records_and_its_turn() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &["--ack-timeout", "2s"]);
    node.push_lines("t", b"1\n");
    let sent = Instant::now();
    let mut dead = Instance::connect(&daemon.address, "INSTANCE_0");
    let record = dead.next_record().unwrap();
    let service = Service::start(&daemon.address, "INSTANCE_1");
    assert_eq!(service.next().text(), "1");
    assert!(sent.elapsed() >= Duration::from_secs(2), "{:?}", sent.elapsed());
    daemon.process.until_said("INSTANCE_0: suspended: no acknowledgement within 2s");
    // The late acknowledgement changes nothing.
    dead.ack(&record);
    node.push_lines("t", &lines(20));
    assert_eq!((0..20).map(|_| service.next().text()).collect::<Vec<_>>(), numbers(20));
    // After a reconnect, the instance gets records again.
    drop(dead);
    let back = Service::start(&daemon.address, "INSTANCE_0");
    node.until_members(2);
    node.push_lines("t", &lines(20));
    assert!(!collect(&[&service, &back], 20)[1].is_empty());
}

/// An acknowledgement does not settle the record of another instance.
#[test]
fn foreign_ack_changes_nothing() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &["--in-flight", "1", "--ack-timeout", PATIENT]);
    let [mut a, mut b] = ["a", "b"].map(|id| Instance::connect(&daemon.address, id));
    node.until_members(2);
    node.push_lines("t", &lines(3));
    let (of_a, of_b) = (a.next_record().unwrap(), b.next_record().unwrap());
    b.ack(&of_a);
    b.ack(&of_b);
    // The third record shows that the daemon has read both acknowledgements.
    let third = b.next_record().unwrap();
    assert_eq!(third.text(), "3");
    b.ack(&third);
    drop(a);
    assert_eq!(b.next_record(), Some(of_a), "the instance a did not acknowledge it");
}

/// An instance at its limit gets no further record, and the remaining records stay in broky.
#[test]
fn instance_holds_no_more_than_its_limit() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &["--in-flight", "2", "--ack-timeout", PATIENT]);
    let mut instance = Instance::connect(&daemon.address, "a");
    node.until_members(1);
    node.push_lines("t", &lines(5));
    let held = [instance.next_record().unwrap(), instance.next_record().unwrap()];
    instance.0.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert!(instance.0.peek(&mut [0]).is_err(), "a third record");
    instance.0.set_read_timeout(Some(DEADLINE)).unwrap();
    instance.ack(&held[0]);
    assert_eq!(instance.next_record().unwrap().text(), "3");
}

/// Probes (ack requests) have the same bytes as in the original fanout, and an instance that does not answer leaves the
/// rotation.
#[test]
fn idle_instance_is_asked_for_an_ack() {
    let node = ServedNode::start();
    let daemon = Daemon::start(&node, &[]);
    let started = Instant::now();
    let mut silent = Instance::connect(&daemon.address, "silent");
    let mut request = [0; 28];
    silent.0.read_exact(&mut request).unwrap();
    assert!(started.elapsed() >= Duration::from_millis(75), "{:?}", started.elapsed());
    let minus_one = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];
    assert_eq!(request[..], [&[24, 0, 0, 0, 8], &minus_one[..], &[16], &minus_one, &[32, 1]].concat());
    daemon.process.until_said("silent: suspended: no acknowledgement within 50ms");
    node.until_members(0);
}

/// An instance id has one slot, and a new connection replaces the older one.
#[test]
fn newest_connection_of_an_id_wins() {
    let node = ServedNode::start();
    let daemon = Daemon::start_patient(&node);
    let mut old = Instance::connect(&daemon.address, "a");
    node.until_members(1);
    let new = Service::start(&daemon.address, "a");
    assert_eq!(old.next_record(), None, "the older connection ends");
    daemon.process.until_said("a: disconnected: a newer connection has its id");
    node.push_lines("t", &lines(10));
    // The group can still send records to the older member. It redelivers them later, so ignore the order.
    assert_eq!(collect(&[&new], 10)[0].len(), 10);
    node.until_members(1);
}

/// A new user needs only one command to start the daemon and a node.
#[test]
fn daemon_without_a_server_starts_a_node() {
    run(&["fanout", "--topic", "t"]).with_code(2).saying("--id <ID>");
    let mut args = vec!["fanout", "--id", "s", "--topic", "t", "--listen", "127.0.0.1:0", "-vvv"];
    let daemon = Daemon::of(Process::start(&mut command(&args)));
    let server = until("it names the node", || {
        let stderr = daemon.process.stderr();
        Some(stderr.split_once("broky is at ")?.1.split_once('\n')?.0.to_owned())
    });
    let service = Service::start(&daemon.address, "a");
    Process::start(&mut command(&["push", "t", "--quiet", "--server", &server])).finish(b"hello\n").with_code(0);
    assert_eq!(service.next().text(), "hello");
    daemon.process.until_said("a: gets partition");
    args[6] = &daemon.address;
    run(&args).with_code(78).saying("cannot listen on");
    daemon.process.end_by(Signal::INT).with_code(130);
}

#[test]
fn only_a_daemon_without_a_server_says_that_it_shares_no_records() {
    let alone = ["fanout", "--id", "s", "--topic", "t", "--listen", "127.0.0.1:0"];
    let stderr = Daemon::of(Process::start(&mut command(&alone))).process.stderr();
    assert!(stderr.starts_with("fanout: without --server, this daemon forms no cluster"), "{stderr}");
    let stderr = Daemon::start(&ServedNode::start(), &[]).process.stderr();
    assert!(stderr.starts_with("fanout: ready"), "{stderr}");
}

#[test]
fn tools_leave_no_rejecting_group_and_fanout_accepts_one() {
    let node = ServedNode::start();
    let daemon = Daemon::of(node.run(&["fanout", "--id", "s", "--topic", "t", "--listen", "127.0.0.1:0"]));
    node.run(&["pubmsg", "--prefix", "", "t"]).finish(b"1\n").with_code(0);
    for group in ["fanout.s.t", "pubmsg.t"] {
        let shown = node.groups(&["show", group]).with_code(0).text();
        assert!(shown.contains("when_full=drop_oldest"), "{shown}");
    }
    node.groups(&["update", "fanout.s.t", "--when-full", "reject"]).with_code(0);
    assert_eq!(Service::start(&daemon.address, "a").next().text().trim_end(), "1");
}

#[test]
fn topic_can_be_longer_than_the_name_of_a_group() {
    let node = ServedNode::start();
    let topics = ["1", "2"].map(|end| "t".repeat(248) + end);
    let start = |topic| Daemon::of(node.run(&["fanout", "--id", "s", "--topic", topic, "--listen", "127.0.0.1:0"]));
    for (topic, daemon) in topics.iter().zip(topics.each_ref().map(|topic| start(topic))) {
        let service = Service::start(&daemon.address, "a");
        node.run(&["pubmsg", "--prefix", "", topic]).finish(topic.as_bytes()).with_code(0);
        assert_eq!(service.next().text().trim_end(), topic);
    }
}

/// A script takes the place of `perf`, which needs special permissions.
#[test]
fn profile_switch_runs_perf_on_the_daemon() {
    let node = ServedNode::start();
    let bin = folder("fanout-perf");
    let args = ["fanout", "--id", "s", "--topic", "t", "--listen", "127.0.0.1:0", "--cpuprofile", "cpu.data"];
    let start = || Process::start(node.command(&args).env("PATH", &bin).current_dir(&bin));
    start().wait().with_code(78).saying("needs the program perf");
    // `perf record ..` becomes `sh record ..`.
    std::os::unix::fs::symlink("/bin/sh", bin.join("perf")).unwrap();
    std::fs::write(bin.join("record"), "echo \"$*\" >&2").unwrap();
    let daemon = Daemon::of(start());
    daemon.process.until_said(&format!("--pid {} --output cpu.data", daemon.process.id()));
}

/// A service with the client library acknowledges before or after its work, or never. The client skips addresses that
/// refuse connections.
#[test]
fn client_library_has_the_modes_of_the_original() {
    use broky_client::{Client, Event, GroupEvent, SubscribeOptions};
    use futures_util::StreamExt as _;

    let node = ServedNode::start();
    let dead = free();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (mut member, mut observer) = runtime.block_on(async {
        let client = Client::connect([dead, node.address.clone()]).await.unwrap();
        (client.group("g", ["t"]).await.unwrap(), client.subscribe(SubscribeOptions::new(["t"])).await.unwrap())
    });
    node.push_lines("t", &lines(2));
    let received = runtime.block_on(async {
        let mut received = Vec::new();
        for is_before in [true, false] {
            let Some(Ok(GroupEvent::Message(message))) = member.next().await else { panic!("no record") };
            let payload = message.payload().to_vec();
            if is_before {
                message.ack();
                received.push(payload);
            } else {
                received.push(payload);
                message.ack();
            }
        }
        for _ in 0..2 {
            let Some(Ok(Event::Message(message))) = observer.next().await else { panic!("no record") };
            received.push(message.view().payload().to_vec());
        }
        member.leave().await;
        received
    });
    assert_eq!(received, [b"1", b"2", b"1", b"2"]);
    node.stop();
}

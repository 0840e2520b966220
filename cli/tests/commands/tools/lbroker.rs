//! Tests of `broky lbroker`. Their clients write the protocol's bytes directly to a socket.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use broky_cluster_tests::ledger::assert_once_and_in_order;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{DEADLINE, Process, Signal, command, run, until};

/// A running `broky lbroker server`.
struct Gateway {
    process: Process,
    address: String,
}

impl Gateway {
    /// Starts a server on a free port. Without `--server` in the flags, it starts a node.
    fn start(flags: &[&str]) -> Self {
        let args = [&["lbroker", "server", "-p", "0"], flags].concat();
        let process = Process::start(&mut command(&args));
        let address = process.until_said("can connect to ").split([';', ' ']).next().unwrap().to_owned();
        Self { process, address }
    }

    fn connect(&self) -> Client {
        let stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_nodelay(true).unwrap();
        Client(stream)
    }

    /// Connects a client, and waits until its subscriptions have an effect.
    fn subscribe(&self, patterns: &[&str]) -> Client {
        let mut client = self.connect();
        // The client sends itself a marker, to learn that its subscriptions are active. The marker has a system topic,
        // so that other clients do not receive it.
        let ready = format!("!system/ready/{}", client.0.local_addr().unwrap().port());
        for pattern in patterns.iter().chain([&&*ready]) {
            client.send(&subscribe(pattern));
        }
        client.send(&publish(&ready, b"\xc3"));
        client.send(&unsubscribe(&ready));
        client.expect(&message(&ready, b"\xc3"));
        client
    }
}

struct Client(TcpStream);

impl Client {
    fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    /// Reads exactly these bytes.
    #[track_caller]
    fn expect(&mut self, expected: &[u8]) {
        let mut bytes = vec![0; expected.len()];
        self.0.read_exact(&mut bytes).unwrap();
        assert!(bytes == expected, "{} instead of {}", bytes.escape_ascii(), expected.escape_ascii());
    }

    /// Reads a message whose value comes from [`number`], and returns the number.
    fn read_number(&mut self, topic: &str) -> u32 {
        let head = message(topic, b"\xce");
        self.expect(&head);
        let mut number = [0; 4];
        self.0.read_exact(&mut number).unwrap();
        u32::from_be_bytes(number) - LONG
    }

    /// Waits until the server closes the connection.
    fn expect_end(&mut self) {
        match self.0.read(&mut [0; 100]) {
            Ok(0) => {}
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            other => panic!("no end: {other:?}"),
        }
    }
}

/// The least number that takes four bytes in msgpack.
const LONG: u32 = 1 << 16;

fn number(value: u32) -> Vec<u8> {
    [&[0xce][..], &(value + LONG).to_be_bytes()].concat()
}

fn text(text: &str) -> Vec<u8> {
    assert!(text.len() < 32);
    [&[0xa0 | u8::try_from(text.len()).unwrap()], text.as_bytes()].concat()
}

fn subscribe(pattern: &str) -> Vec<u8> {
    [b"\x81\xa9Subscribe\x91", &text(pattern)[..]].concat()
}

fn unsubscribe(pattern: &str) -> Vec<u8> {
    [b"\x81\xabUnsubscribe\x91", &text(pattern)[..]].concat()
}

fn publish(topic: &str, value: &[u8]) -> Vec<u8> {
    [b"\x81\xa7Publish\x91\x92", &text(topic)[..], value].concat()
}

fn message(topic: &str, value: &[u8]) -> Vec<u8> {
    [b"\x92", &text(topic)[..], value].concat()
}

/// The client sends the exact bytes of the lbroker protocol, cut at every byte.
#[test]
fn publisher_with_a_subscription_gets_its_own_first_message_once() {
    let gateway = Gateway::start(&[]);
    let mut client = gateway.connect();
    let bytes = b"\x81\xa9Subscribe\x91\xa1*\x81\xa7Publish\x91\x92\xa1t\xc3";
    for byte in bytes {
        client.send(&[*byte]);
    }
    client.expect(b"\x92\xa1t\xc3");
    client.send(
        &[publish("u", b"\xd3\0\0\0\0\0\0\0\x07"), unsubscribe("*"), subscribe("v"), publish("v", b"\x01")].concat(),
    );
    client.expect(&message("u", b"\x07"));
    client.expect(&message("v", b"\x01"));
}

#[test]
fn overlapping_patterns_give_one_copy_and_are_counted() {
    let gateway = Gateway::start(&[]);
    let mut client = gateway.subscribe(&["*", "a*", "ab", "ab", "!system/x"]);
    client.send(&[publish("ab", b"\x01"), publish("!system/x", b"\x02"), publish("!system/y", b"\x03")].concat());
    client.expect(&[message("ab", b"\x01"), message("!system/x", b"\x02")].concat());
    client.send(&[unsubscribe("*"), unsubscribe("a*"), unsubscribe("ab"), unsubscribe("unknown")].concat());
    client.send(&publish("ab", b"\x04"));
    client.expect(&message("ab", b"\x04"));
    client.send(&[unsubscribe("ab"), publish("ab", b"\x05"), publish("!system/x", b"\x06")].concat());
    client.expect(&message("!system/x", b"\x06"));
}

#[test]
fn malformed_input_ends_only_its_connection_and_is_logged() {
    let gateway = Gateway::start(&[]);
    let mut good = gateway.subscribe(&["a"]);
    let cases: [(&[u8], &str); 5] = [
        (b"GET / HTTP/1.1\r\n\r\n", "this is no command"),
        (b"\x81\xa5Hello\x91\xa1a", "unknown command"),
        (b"\x81\xa7Publish\x92\xa1a\x01", "wrong arguments: Publish needs [[topic, value]]"),
        (b"\x81\xa7Publish\x91\x92\xa1a\xc6\x00\x40\x00\x00", "a command of more than 1048576 bytes"),
        (b"\xc1", "the byte 0xc1 is not msgpack"),
    ];
    for (bytes, cause) in cases {
        let mut bad = gateway.connect();
        let peer = bad.0.local_addr().unwrap().to_string();
        bad.send(bytes);
        bad.expect_end();
        until("the log names the cause and the peer", || {
            let stderr = gateway.process.stderr();
            stderr.lines().any(|line| line.contains(cause) && line.contains(&peer)).then_some(())
        });
    }
    // Half a command, and then the end of the connection.
    gateway.connect().send(b"\x81\xa7Publish\x91");
    gateway.process.until_said("in the middle of a command");
    let long = [b"\xc6\0\x0f\0\0", &vec![7; 0xf_0000][..]].concat();
    good.send(&publish("a", &long));
    good.expect(&message("a", &long));
}

#[test]
fn used_port_and_dead_cluster_are_reported() {
    let gateway = Gateway::start(&[]);
    let port = gateway.address.rsplit_once(':').unwrap().1;
    run(&["lbroker", "server", "-p", port]).with_code(78).saying(&format!("cannot listen at 127.0.0.1:{port}"));
    let cut_off = run(&["lbroker", "server", "-p", "0", "--server", "127.0.0.1:1", "--timeout", "0.2"]).with_code(69);
    assert!(cut_off.stderr.contains("127.0.0.1:1"), "{}", cut_off.stderr);
}

#[test]
fn metrics_count_the_commands_and_deliveries_of_the_test_client() {
    let gateway = Gateway::start(&["--metrics-interval", "0.5"]);
    let address = &*gateway.address;
    let mut log = Process::start(&mut command(&["lbroker", "log-metrics", "--address", address]));
    let args = ["lbroker", "test-client", "-a", address, "-n", "30", "-i", "0.02", "-s", "a"];
    let test = Process::start(&mut command(&args));
    let (mut commands, mut sent) = (0.0_f64, 0.0_f64);
    let mut read = |name: &str| -> f64 {
        loop {
            let line = log.read_line();
            let (topic, value) = line.trim().split_once(" - ").unwrap();
            if topic == format!("!system/metrics/{name}") {
                return value.parse().unwrap();
            }
        }
    };
    until("all clients are connected", || (read("connections") == 31.0).then_some(()));
    until("seven commands cause 30 deliveries", || {
        let count = read("commands");
        assert_eq!(read("commands-per-second") > 0.0, count > 0.0);
        commands += count;
        // Subtract the six metrics that each report delivers to `log`.
        sent += read("messages-sent") - 6.0;
        read("messages-sent-per-second");
        assert_eq!(read("messages-missed"), 0.0);
        // Each client publishes to seven topics in turn, and all 30 clients subscribe to one of these topics.
        // Deliveries can count in a later interval than their commands, so the sums need time to agree.
        (sent > 10_000.0 && (sent / commands / (30.0 / 7.0) - 1.0).abs() < 0.1).then_some(())
    });
    let total = test.end_by(Signal::TERM).with_code(0).text();
    assert!(total.contains("published ") && total.contains(" received "), "{total}");
    until("its clients are gone", || (read("connections") == 1.0).then_some(()));
}

#[test]
fn client_that_never_reads_misses_counted_messages_and_slows_nobody() {
    const MESSAGES: u32 = 600;
    let gateway = Gateway::start(&["--buffer", "2MiB", "--metrics-interval", "0.2"]);
    let mut slow = gateway.subscribe(&["a"]);
    let mut fast = gateway.subscribe(&["a"]);
    let mut publisher = gateway.connect();
    let padding = vec![7; 100_000];
    let frame = |at: u32| [&b"\x92"[..], &number(at), b"\xc6\0\x01\x86\xa0", &padding].concat();
    for at in 0..MESSAGES {
        publisher.send(&publish("a", &frame(at)));
        fast.expect(&message("a", &frame(at)));
    }
    let missed = || {
        let stderr = gateway.process.stderr();
        let counts = stderr.lines().filter_map(|line| line.split_once("slow clients missed ")?.1.split(' ').next());
        counts.map(|count| count.parse::<u32>().unwrap()).sum::<u32>()
    };
    until("the log reports the missed messages", || (missed() > 0).then_some(()));
    let mut received = Vec::new();
    while received.last() != Some(&(MESSAGES - 1)) {
        slow.expect(b"\x92\xa1a\x92\xce");
        let mut rest = vec![0; frame(0).len() - 2];
        slow.0.read_exact(&mut rest).unwrap();
        received.push(u32::from_be_bytes(rest[..4].try_into().unwrap()) - LONG);
    }
    assert!(received.is_sorted_by(|one, next| one < next), "{received:?}");
    let received = u32::try_from(received.len()).unwrap();
    until("every message is received or counted", || (missed() + received == MESSAGES).then_some(()));
}

#[cfg(target_os = "linux")]
#[test]
fn disconnected_clients_leave_neither_messages_nor_load() {
    let gateway = Gateway::start(&["--metrics-interval", "0.1"]);
    let mut publisher = gateway.subscribe(&["p"]);
    for at in 0..300 {
        let mut client = gateway.connect();
        client.send(&subscribe(&format!("own/{at}")));
        client.send(&subscribe("a"));
    }
    publisher.send(&[publish("a", b"\x01"), publish("p", b"\x01")].concat());
    publisher.expect(&message("p", b"\x01"));
    let mut back = gateway.subscribe(&["a"]);
    publisher.send(&publish("a", b"\x02"));
    back.expect(&message("a", b"\x02"));
    let mut log = Process::start(&mut command(&["lbroker", "log-metrics", "-a", &gateway.address]));
    until("three clients are left", || log.read_line().ends_with("/connections - 3\n").then_some(()));
    let ticks = || -> u64 {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", gateway.process.id())).unwrap();
        stat.rsplit_once(") ").unwrap().1.split(' ').skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum()
    };
    until("the server is idle", || {
        let before = ticks();
        // This sleep is the interval over which the CPU time is measured.
        std::thread::sleep(Duration::from_millis(500));
        (ticks() - before <= 5).then_some(())
    });
}

#[test]
fn gateways_of_one_cluster_share_all_messages_in_one_order() {
    const MESSAGES: u32 = 5_000;
    let node = ServedNode::start();
    let [one, two] = [(); 2].map(|()| Gateway::start(&["--server", &node.address]));
    let mut readers = [one.subscribe(&["?"]), two.subscribe(&["*"]), two.subscribe(&["x", "y"])];
    let write = |gateway: &Gateway, topics: [&'static str; 2]| {
        let mut client = gateway.connect();
        std::thread::spawn(move || {
            for at in 0..MESSAGES {
                client.send(&publish(topics[at as usize % 2], &number(at)));
            }
            client
        })
    };
    let writers = [write(&one, ["x", "y"]), write(&two, ["y", "x"])];
    let read = |client: &mut Client| {
        let mut bytes = vec![0; 8 * 2 * MESSAGES as usize];
        client.0.read_exact(&mut bytes).unwrap();
        bytes
    };
    let [first, second, third] = readers.each_mut().map(read);
    assert!(first == second && second == third, "all readers see one order");
    let arrived = first.chunks(8).map(|frame| {
        let at = u32::from_be_bytes(frame[4..].try_into().unwrap()) - LONG;
        // The first writer begins with x, the second with y.
        (usize::from((frame[2] == b'x') != at.is_multiple_of(2)), at)
    });
    assert_once_and_in_order(arrived, (0..MESSAGES).flat_map(|at| [(0, at), (1, at)]));
    for (writer, reader) in writers.into_iter().zip(&mut readers) {
        writer.join().unwrap().send(&publish("x", b"\x01"));
        reader.expect(&message("x", b"\x01"));
    }
}

#[test]
fn failure_of_the_leader_repeats_and_loses_no_message() {
    const MESSAGES: u32 = 20_000;
    let mut cluster = Cluster::start(&["a", "b", "c"]);
    cluster.until_replicated();
    cluster.until_ready();
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| node.address.as_str()).collect();
    let gateway = Gateway::start(&["--server", &addresses.join(",")]);
    let mut client = gateway.subscribe(&["a"]);
    let leader = |admin: &str| {
        let args = ["explain", "a", "--partition", "lbroker", "--json", "--admin", admin];
        let explained: Value = serde_json::from_slice(&run(&args).with_code(0).stdout).unwrap();
        explained["leader"].as_str().map(str::to_owned)
    };
    let leader = until("a node leads the messages", || leader(cluster.admin(0)));
    let failed = ["a", "b", "c"].iter().position(|name| *name == leader).unwrap();
    let mut failed = Some(cluster.nodes.remove(failed).process);
    for batch in (0..MESSAGES).step_by(500) {
        let batch = batch..batch + 500;
        let frames: Vec<_> = batch.clone().flat_map(|at| publish("a", &number(at))).collect();
        client.send(&frames);
        if batch.start == MESSAGES / 2 {
            failed.take().unwrap().signal(Signal::KILL);
        }
        for at in batch {
            assert_eq!(client.read_number("a"), at);
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
fn server_and_its_node_end_together() {
    let gateway = Gateway::start(&[]);
    let node = |gateway: &Gateway| {
        let id = gateway.process.id();
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
        children.trim().to_owned()
    };
    let is_running = |id: &str| {
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with('Z'))
    };
    let id = node(&gateway);
    assert!(is_running(&id));
    gateway.process.signal(Signal::KILL);
    until("the node ends", || (!is_running(&id)).then_some(()));

    let gateway = Gateway::start(&[]);
    let id = node(&gateway).parse().unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_raw(id).unwrap(), Signal::KILL).unwrap();
    gateway.process.wait().with_code(69).saying("the node of this gateway has ended");

    let gateway = Gateway::start(&[]);
    gateway.process.end_by(Signal::INT).with_code(130);
}

#[test]
fn clients_beyond_the_limit_are_refused() {
    let gateway = Gateway::start(&["--connections-max", "1"]);
    let first = gateway.subscribe(&["a"]);
    gateway.connect().expect_end();
    gateway.process.until_said("the limit is 1 (--connections-max)");
    drop(first);
    until("there is room again", || {
        let mut client = gateway.connect();
        client.0.write_all(&[subscribe("a"), publish("a", b"\x01")].concat()).ok()?;
        let mut received = [0; 4];
        client.0.read_exact(&mut received).ok()?;
        assert_eq!(&received, b"\x92\xa1a\x01");
        Some(())
    });
}

//! Tests of `broky fanout` with Kafka.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use super::mock::Kafka;
use super::target::Target;
use crate::node::free;
use crate::process::{DEADLINE, Process, until};

fn fanout(target: &Target, listen: &str) -> Command {
    target.node.command(&["fanout", "--id", "service", "--topic", "t", "--listen", listen])
}

/// A broker that answers slowly, and has a record from before the start of fanout.
fn slow_kafka() -> Kafka {
    let kafka = Kafka::start();
    kafka.append(&["too early"]);
    kafka.with(|cluster| cluster.brokers[0].delay = Duration::from_millis(150));
    kafka
}

fn ping(address: &str) -> std::io::Result<String> {
    let (mut stream, mut answer) = (TcpStream::connect(address)?, String::new());
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(b"-PING\n")?;
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn record_right_after_the_pong_arrives() {
    let (kafka, target, address) = (slow_kafka(), Target::start(), free());
    let _fanout = Process::start(fanout(&target, &address).args(["--kafka", &kafka.address(0)]));
    until("fanout answers", || ping(&address).ok().filter(|answer| answer == "+PONG\n"));
    kafka.append(&["a"]);
    target.expect(&["a"]);
}

#[test]
fn record_right_after_the_ready_line_arrives() {
    let (kafka, target) = (slow_kafka(), Target::start());
    let fanout = Process::start(fanout(&target, "127.0.0.1:0").args(["--kafka", &kafka.address(0)]));
    fanout.until_said("fanout: ready");
    kafka.append(&["a"]);
    target.expect(&["a"]);
}

#[test]
fn docker_link_names_the_port_of_a_broker() {
    let (kafka, target) = (Kafka::start(), Target::start());
    let address = kafka.address(0);
    let (host, port) = address.split_once(':').unwrap();
    let link = [("KAFKA_1_PORT_9092_TCP_ADDR", host), ("KAFKA_1_PORT_9092_TCP_PORT", port)];
    let fanout = Process::start(fanout(&target, "127.0.0.1:0").envs(link));
    fanout.until_said("fanout: ready");
    target.expect_only_new_records(&kafka);
}

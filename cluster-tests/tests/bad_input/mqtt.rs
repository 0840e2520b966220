//! Faulty MQTT clients get the reason code of the specification, and end only their own connection.
//!
//! `node/mqtt/tests` has all invalid packets and wrong orders. These tests cover sockets, timers and the limits of a node.

use std::time::Duration;

use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::with_one_and_three_workers;
use tokio::net::TcpSocket;

use broky_cluster_tests::mqtt_client::{
    CONNACK, CONNECT, DISCONNECT, Hello, MqttClient, PUBACK, delivery, packet, publish, subscribe, text,
};

with_one_and_three_workers!(
    invalid_packet_ends_its_connection_with_a_reason,
    invalid_first_packet_is_refused,
    truncated_packet_has_no_effect,
    takeover_ends_the_old_connection_and_publishes_its_will,
);

const MALFORMED: u8 = 0x81;
const PROTOCOL_ERROR: u8 = 0x82;
const BAD_CLIENT_ID: u8 = 0x85;
const NOT_AUTHORIZED: u8 = 0x87;
const KEEP_ALIVE_TIMEOUT: u8 = 0x8d;
const TAKEN_OVER: u8 = 0x8e;
const BAD_TOPIC: u8 = 0x90;
const TOO_LARGE: u8 = 0x95;
const QUOTA_EXCEEDED: u8 = 0x97;

const MIB: usize = 1 << 20;
/// The topic of the bystanders. They fail when they get a message of a faulty client.
const WATCHED: &str = "bystanders";

/// A node with two correct MQTT subscribers. One has a persistent session.
struct Watched {
    victim: TestNode,
    bystanders: Vec<MqttClient>,
}

impl Watched {
    async fn start(workers: u16) -> Self {
        let victim = TestNode::start(workers);
        let mut bystanders = Vec::new();
        for session_expiry_s in [0, 600] {
            let hello = Hello { session_expiry_s, ..Hello::default() };
            let mut client = MqttClient::connect(victim.address(), hello).await;
            client.subscribe(WATCHED).await;
            bystanders.push(client);
        }
        Self { victim, bystanders }
    }

    async fn connect(&self) -> MqttClient {
        MqttClient::connect(self.victim.address(), Hello::default()).await
    }

    async fn dial(&self, bytes: &[u8]) -> MqttClient {
        MqttClient::dial(self.victim.address(), bytes).await
    }

    /// Asserts that the bystanders are the only MQTT clients, and that their first message is a new one.
    async fn assert_unharmed(self) {
        self.victim.until("broky_mqtt_connections_open", |open| open == 2.0).await;
        let mut publisher = self.connect().await;
        publisher.send(&publish(WATCHED, b"last")).await;
        assert_eq!(publisher.next().await.unwrap(), PUBACK);
        drop(publisher);
        for mut client in self.bystanders {
            assert_eq!(client.next().await.unwrap(), delivery(WATCHED, b"last"));
        }
        // Not `until_nothing_is_left`: a worker keeps its subscription for 30 s after the last client.
        for name in ["broky_connections_open", "broky_connections_memory_bytes", "broky_push_inbound_bytes"] {
            self.victim.until(name, |left| left == 0.0).await;
        }
        self.victim.stop().await;
    }
}

fn ended(reason: u8) -> Vec<u8> {
    vec![DISCONNECT, 1, reason]
}

fn refused(reason: u8) -> Vec<u8> {
    vec![CONNACK, 3, 0, reason, 0]
}

/// These bytes, and then a valid publish that the node must ignore.
fn with_forbidden(bytes: &[u8]) -> Vec<u8> {
    [bytes, &publish(WATCHED, b"after a fault")].concat()
}

async fn invalid_packet_ends_its_connection_with_a_reason(workers: u16) {
    let node = Watched::start(workers).await;
    let cases = [
        ("a length of five bytes", b"\x30\xff\xff\xff\xff\x01".to_vec(), MALFORMED),
        ("a wildcard in the middle", subscribe("a/#/b"), MALFORMED),
        ("a second CONNECT", Hello::default().encode(), PROTOCOL_ERROR),
        ("a long topic", publish(&"a".repeat(4_097), b""), BAD_TOPIC),
        ("the head of a packet above --message-max", publish("a", &vec![0; MIB])[..16].to_vec(), TOO_LARGE),
        ("the head of the longest packet", b"\x30\xff\xff\xff\x7f".to_vec(), TOO_LARGE),
    ];
    for (name, bytes, reason) in cases {
        let mut client = node.connect().await;
        client.send(&with_forbidden(&bytes)).await;
        assert_eq!(client.rest().await, ended(reason), "{name}");
    }
    node.assert_unharmed().await;
}

async fn invalid_first_packet_is_refused(workers: u16) {
    let node = Watched::start(workers).await;
    let hello = Hello::default();
    let version_3 = packet(CONNECT, &[&text("MQTT"), b"\x04\x02\0\0", &text("")]);
    let cases = [
        ("U+0000 in the id", Hello { client_id: "a\0b", ..hello }.encode(), refused(MALFORMED)),
        ("a long id", Hello { client_id: &"x".repeat(257), ..hello }.encode(), refused(BAD_CLIENT_ID)),
        ("a reserved will", Hello { will: Some("$broky/gaps"), ..hello }.encode(), refused(NOT_AUTHORIZED)),
        ("a length of 1 MiB", [b"\x10\x80\x80\x40", &hello.encode()[2..]].concat(), refused(TOO_LARGE)),
        ("MQTT 2", packet(CONNECT, &[&text("MQIsdp"), b"\x02\x02\0\0", &text("old")]), vec![CONNACK, 2, 0, 1]),
        // MQTT 3.1.1 has no DISCONNECT from the server.
        ("a fault in MQTT 3.1.1", [version_3, vec![0, 0]].concat(), vec![CONNACK, 2, 0, 0]),
        ("a SUBSCRIBE", subscribe("a"), Vec::new()),
        ("a PUBLISH", Vec::new(), Vec::new()),
    ];
    for (name, bytes, answer) in cases {
        assert_eq!(node.dial(&with_forbidden(&bytes)).await.rest().await, answer, "{name}");
    }
    node.assert_unharmed().await;
}

/// Cuts packets at each byte: by the end of the connection, and a CONNECT also by a shorter length.
async fn truncated_packet_has_no_effect(workers: u16) {
    let node = Watched::start(workers).await;
    let hello = Hello { client_id: "cut", will: Some(WATCHED), ..Hello::default() }.encode();
    for length in 1..hello.len() {
        let mut client = node.dial(&hello[..length]).await;
        client.half_close().await;
        assert_eq!(client.rest().await, b"", "{length} bytes of a CONNECT");
    }
    for length in 2..hello.len() {
        let body = &hello[2..length];
        let answer = if body.starts_with(b"\0\x04MQTT\x05") { refused(MALFORMED) } else { Vec::new() };
        assert_eq!(node.dial(&packet(CONNECT, &[body])).await.rest().await, answer, "{body:02x?}");
    }
    let message = publish(WATCHED, b"cut");
    for length in 1..message.len() {
        let mut client = node.connect().await;
        client.send(&message[..length]).await;
        client.half_close().await;
        assert_eq!(client.rest().await, b"", "{length} bytes of a PUBLISH");
    }
    node.assert_unharmed().await;
}

async fn takeover_ends_the_old_connection_and_publishes_its_will(workers: u16) {
    let node = Watched::start(workers).await;
    let mut watcher = node.connect().await;
    watcher.subscribe("twin").await;
    let hello = Hello { client_id: "twin", will: Some("twin"), ..Hello::default() };
    let old = MqttClient::connect(node.victim.address(), hello).await;
    let mut new = MqttClient::connect(node.victim.address(), hello).await;
    new.send(&publish("twin", b"new")).await;
    assert_eq!(old.rest().await, ended(TAKEN_OVER));
    assert_eq!(watcher.next().await.unwrap(), delivery("twin", b"gone"));
    assert_eq!(watcher.next().await.unwrap(), delivery("twin", b"new"));
    drop((watcher, new));
    node.assert_unharmed().await;
}

#[tokio::test]
async fn half_a_packet_does_not_keep_a_connection_alive() {
    let node = Watched::start(1).await;
    let hello = Hello { keep_alive_s: 1, ..Hello::default() }.encode();
    let mut client = node.dial(&[&hello, &publish(WATCHED, b"half")[..8]].concat()).await;
    client.expect_accepted().await;
    assert_eq!(client.rest().await, ended(KEEP_ALIVE_TIMEOUT));
    node.assert_unharmed().await;
}

/// Large packets lack their last byte. Together they exceed the 32 MiB that a small node buffers.
#[tokio::test]
async fn unfinished_packets_are_bounded() {
    let node = Watched::start(3).await;
    let large = publish("large", &vec![0; MIB - 100]);
    let (most, last) = large.split_at(large.len() - 1);
    let mut clients = Vec::new();
    // A write fails when the node has closed the connection. The node's answer is readable nevertheless.
    for _ in 0..36 {
        let mut client = node.connect().await;
        client.try_send(most).await.ok();
        clients.push(client);
    }
    node.victim.until("broky_mqtt_connections_failed_total", |failed| failed > 0.0).await;
    let mut answers = Vec::new();
    for mut client in clients {
        client.try_send(last).await.ok();
        answers.push(client.next().await.unwrap());
    }
    answers.sort();
    answers.dedup();
    assert_eq!(answers, [PUBACK.to_vec(), ended(QUOTA_EXCEEDED)]);
    node.assert_unharmed().await;
}

#[tokio::test]
async fn node_stops_reading_from_a_client_that_reads_no_answers() {
    /// More than the socket buffers of any system hold.
    const BYTES_MAX: usize = 64 * MIB;
    /// A slow machine can end the writes early, but it cannot fail the test.
    const STALL: Duration = Duration::from_millis(500);
    let node = Watched::start(1).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4 << 10).unwrap();
    socket.set_send_buffer_size(64 << 10).unwrap();
    let mut client = MqttClient::over(socket.connect(node.victim.address()).await.unwrap());
    client.send(&Hello::default().encode()).await;
    client.expect_accepted().await;
    let pings = b"\xc0\0".repeat(16 << 10);
    let mut sent_bytes = 0;
    while tokio::time::timeout(STALL, client.send(&pings)).await.is_ok() {
        sent_bytes += pings.len();
        assert!(sent_bytes < BYTES_MAX, "the node reads all pings");
    }
    drop(client);
    node.assert_unharmed().await;
}

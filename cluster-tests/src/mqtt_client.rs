//! A client of MQTT 5 that sends only the bytes that a test gives it, and functions that make packets.

#![expect(clippy::indexing_slicing, reason = "for tests: a failure here fails the test")]

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::wait::in_time;

/// The first byte of a CONNECT.
pub const CONNECT: u8 = 0x10;
/// The first byte of a CONNACK.
pub const CONNACK: u8 = 0x20;
/// The first byte of a DISCONNECT.
pub const DISCONNECT: u8 = 0xe0;
/// The answer to a [`publish`].
pub const PUBACK: [u8; 4] = [0x40, 2, 0, 1];

/// One connection.
#[derive(Debug)]
pub struct MqttClient(BufReader<TcpStream>);

/// The fields of a CONNECT.
#[derive(Clone, Copy, Default)]
pub struct Hello<'a> {
    /// Empty for an id that the node assigns.
    pub client_id: &'a str,
    /// 0 turns the keep-alive off.
    pub keep_alive_s: u8,
    /// Above 0, the session is persistent.
    pub session_expiry_s: u32,
    /// The topic of a will with the payload `gone`.
    pub will: Option<&'a str>,
}

impl MqttClient {
    /// Connects, and expects that the node accepts the client.
    pub async fn connect(address: SocketAddr, hello: Hello<'_>) -> Self {
        let mut client = Self::dial(address, &hello.encode()).await;
        client.expect_accepted().await;
        client
    }

    /// Opens a connection that begins with these bytes.
    pub async fn dial(address: SocketAddr, bytes: &[u8]) -> Self {
        let mut client = Self::over(TcpStream::connect(address).await.unwrap());
        client.send(bytes).await;
        client
    }

    /// Uses an open connection.
    pub fn over(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        Self(BufReader::new(stream))
    }

    /// Reads a CONNACK with the reason "success".
    pub async fn expect_accepted(&mut self) {
        let connack = self.next().await.unwrap();
        assert_eq!((connack[0], connack[3]), (CONNACK, 0), "{connack:02x?}");
    }

    /// Subscribes with QoS 0, so that deliveries need no answer.
    pub async fn subscribe(&mut self, filter: &str) {
        self.send(&subscribe(filter)).await;
        assert_eq!(self.next().await.unwrap(), [0x90, 4, 0, 1, 0, 0]);
    }

    /// Writes bytes, which the node must accept.
    pub async fn send(&mut self, bytes: &[u8]) {
        self.try_send(bytes).await.unwrap();
    }

    /// Writes bytes. Fails when the node has closed the connection.
    pub async fn try_send(&mut self, bytes: &[u8]) -> io::Result<()> {
        in_time("the node reads", self.0.write_all(bytes)).await
    }

    /// Ends the direction to the node.
    pub async fn half_close(&mut self) {
        self.0.shutdown().await.unwrap();
    }

    /// The next packet, whose body must be shorter than 128 bytes. `None` when the connection has ended.
    pub async fn next(&mut self) -> Option<Vec<u8>> {
        let first = in_time("a packet or the end", self.0.read_u8()).await.ok()?;
        let length = in_time("the length", self.0.read_u8()).await.unwrap();
        assert!(length < 128, "the packet {first:#x} is too long for this client");
        let mut body = vec![0; length.into()];
        in_time("the body", self.0.read_exact(&mut body)).await.unwrap();
        Some(packet(first, &[&body]))
    }

    /// All packets until the node closes the connection.
    pub async fn rest(mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        while let Some(packet) = self.next().await {
            rest.extend(packet);
        }
        rest
    }
}

impl Hello<'_> {
    /// The whole CONNECT.
    pub fn encode(self) -> Vec<u8> {
        let clean_start = if self.session_expiry_s == 0 { 0x02 } else { 0 };
        let has_will = if self.will.is_some() { 0x04 } else { 0 };
        let head = [5, clean_start | has_will, 0, self.keep_alive_s];
        let properties = [&[5, 0x11], &self.session_expiry_s.to_be_bytes()[..]].concat();
        let will = self.will.map(|topic| [vec![0], text(topic), text("gone")].concat());
        packet(CONNECT, &[&text("MQTT"), &head, &properties, &text(self.client_id), &will.unwrap_or_default()])
    }
}

/// A PUBLISH with QoS 1 and the packet id 1.
pub fn publish(topic: &str, payload: &[u8]) -> Vec<u8> {
    packet(0x32, &[&text(topic), &[0, 1, 0], payload])
}

/// A PUBLISH with QoS 0, as a subscriber gets it.
pub fn delivery(topic: &str, payload: &[u8]) -> Vec<u8> {
    packet(0x30, &[&text(topic), &[0], payload])
}

/// A SUBSCRIBE with QoS 0 and the packet id 1.
pub fn subscribe(filter: &str) -> Vec<u8> {
    packet(0x82, &[&[0, 1, 0], &text(filter), &[0]])
}

/// A packet with this first byte, and these fields as its body.
pub fn packet(first: u8, fields: &[&[u8]]) -> Vec<u8> {
    let body = fields.concat();
    let mut packet = vec![first];
    // MQTT encodes lengths as protobuf does.
    prost::encode_length_delimiter(body.len(), &mut packet).unwrap();
    packet.extend(body);
    packet
}

/// A string with its length in front.
pub fn text(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}

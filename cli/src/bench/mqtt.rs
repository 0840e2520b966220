//! Measures any broker over MQTT 3.1.1, without a client library.
//!
//! The keys are the topics. The clients use the addresses in turn. The run deletes its persistent sessions at the end.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, BufMut as _};
use prost::encoding::encode_varint;

use super::args::Mode;
use super::plan::Plan;
use super::run::{Outgoing, Sink};
use super::subject::Subject;
use super::target::{Publish, Receive, Target};
use super::units::wide;
use super::wire::{Wire, in_time, unexpected};

// The first bytes of packets.
const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const DISCONNECT: u8 = 0xe0;

/// The most unacknowledged messages of a publisher. MQTT 3.1.1 cannot negotiate this number.
const IN_FLIGHT_MAX: u16 = 256;
/// The longest keep-alive, so that clients need no pings. Some brokers refuse a client without a keep-alive.
const KEEP_ALIVE_S: u16 = u16::MAX;

/// Opens MQTT publishers and subscribers for one worker thread of the benchmark.
pub(crate) struct Mqtt {
    plan: Plan,
    connections: Cell<usize>,
    persistent_ids: RefCell<Vec<String>>,
}

impl Mqtt {
    async fn connect(&self, client_id: &str, is_clean: bool) -> Result<Connection> {
        let turn = self.connections.replace(self.connections.get() + 1);
        let address = self.plan.addresses.iter().cycle().nth(turn).context("--mqtt has no address")?;
        let id = client_id.as_bytes();
        let flags = [u8::from(is_clean) << 1];
        let mut hello = Vec::new();
        put_packet(&mut hello, CONNECT, &[b"\0\x04MQTT\x04", &flags, &KEEP_ALIVE_S.to_be_bytes(), &length_of(id)?, id]);
        let wire = Wire::open(address, &hello, &[CONNACK, 2, 0, 0]).await;
        Ok(Connection { wire: wire.with_context(|| format!("MQTT at {address}"))?, output: Vec::new(), in_flight: 0 })
    }
}

impl Target for Mqtt {
    type Publisher = Publisher;
    type Subscriber = Connection;
    type Members = Infallible;
    type Requester = Infallible;
    type Responder = Infallible;

    fn new(plan: Plan) -> Self {
        Self { plan, connections: Cell::new(0), persistent_ids: RefCell::default() }
    }

    async fn publisher(&self) -> Result<Publisher> {
        Ok(Publisher {
            connection: self.connect(&new_client_id(), true).await?,
            subject: Subject::with_separator(&self.plan, '/'),
            payload: vec![b'.'; self.plan.size],
            qos: self.plan.qos,
            last_id: 0,
            takes_turns: self.plan.mode == Mode::Throughput,
        })
    }

    async fn subscribers(&self, count: usize) -> Result<Vec<Connection>> {
        ensure!(count == 1, "subscribers of MQTT cannot share a connection");
        let Plan { qos, is_persistent, keys, ref key, .. } = self.plan;
        let id = new_client_id();
        let mut connection = self.connect(&id, !is_persistent).await?;
        self.persistent_ids.borrow_mut().extend(is_persistent.then_some(id));
        let filter = if keys == 1 { key.clone() } else { format!("{key}/+") }.into_bytes();
        put_packet(&mut connection.output, SUBSCRIBE, &[&[0, 1], &length_of(&filter)?, &filter, &[qos]]);
        connection.flush().await?;
        in_time(connection.wire.expect(&[SUBACK, 3, 0, 1, qos])).await.context("subscribing")?;
        Ok(vec![connection])
    }

    async fn describe(&self) -> Result<String> {
        let kind = if self.plan.is_persistent { "persistent" } else { "clean" };
        Ok(format!("MQTT 3.1.1, QoS {}, {kind} sessions", self.plan.qos))
    }

    async fn clean_up(&self) {
        for id in self.persistent_ids.take() {
            // A clean session replaces the persistent one. A failure does not change the result.
            let Ok(mut connection) = self.connect(&id, true).await else { return };
            let _ = connection.wire.send(&[DISCONNECT, 0]).await;
        }
    }
}

pub(crate) struct Publisher {
    connection: Connection,
    subject: Subject,
    payload: Vec<u8>,
    qos: u8,
    last_id: u16,
    /// Whether to yield after each batch. A write rarely waits, so one publisher would otherwise take the whole window.
    takes_turns: bool,
}

impl Publish for Publisher {
    async fn publish(&mut self, outgoing: &mut Outgoing<'_>) -> Result<()> {
        while let Some(stamp) = outgoing.take() {
            if self.connection.in_flight == IN_FLIGHT_MAX {
                self.connection.settle(IN_FLIGHT_MAX - 1).await?;
            }
            stamp.write_to(&mut self.payload);
            self.last_id = self.last_id % u16::MAX + 1;
            self.connection.in_flight += u16::from(self.qos > 0);
            let id: &[u8] = if self.qos > 0 { &self.last_id.to_be_bytes() } else { &[] };
            let topic = self.subject.of(stamp.key);
            let fields = [&length_of(topic)?, topic, id, &self.payload];
            put_packet(&mut self.connection.output, PUBLISH | self.qos << 1, &fields);
        }
        // With QoS 2, a broker may hold a message until its PUBREL.
        self.connection.settle(if self.qos == 2 { 0 } else { IN_FLIGHT_MAX }).await?;
        if self.takes_turns {
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        self.connection.settle(0).await
    }
}

pub(crate) struct Connection {
    wire: Wire,
    output: Vec<u8>,
    /// The published messages that wait for their PUBACK or PUBCOMP.
    in_flight: u16,
}

impl Receive for Connection {
    async fn receive(&mut self, sink: &mut Sink) -> Result<()> {
        self.wire.read().await?;
        sink.arrived();
        self.handle_input(|payload| sink.message(0, payload))?;
        self.flush().await
    }
}

impl Connection {
    /// Sends the output, and waits until at most this many messages are in flight.
    async fn settle(&mut self, in_flight_max: u16) -> Result<()> {
        self.flush().await?;
        while self.in_flight > in_flight_max {
            self.wire.read().await?;
            self.handle_input(|_| {})?;
            self.flush().await?;
        }
        Ok(())
    }

    /// Takes all complete packets from the input, and queues their answers.
    fn handle_input(&mut self, mut deliver: impl FnMut(&[u8])) -> Result<()> {
        let mut input = &*self.wire.input;
        while let Some((first, body)) = take_packet(&mut input)? {
            match first {
                PUBLISH..PUBACK => {
                    let qos = first >> 1 & 3;
                    let (id, payload) = split_publish(body, qos).ok_or_else(|| unexpected(body))?;
                    deliver(payload);
                    if qos > 0 {
                        put_packet(&mut self.output, if qos == 1 { PUBACK } else { PUBREC }, &[id]);
                    }
                }
                PUBREC => put_packet(&mut self.output, PUBREL, &[body]),
                PUBREL => put_packet(&mut self.output, PUBCOMP, &[body]),
                PUBACK | PUBCOMP => {
                    self.in_flight = self.in_flight.checked_sub(1).context("more answers than messages")?;
                }
                _ => return Err(unexpected(&[first])),
            }
        }
        let taken = self.wire.input.len() - input.len();
        self.wire.input.advance(taken);
        Ok(())
    }

    async fn flush(&mut self) -> Result<()> {
        self.wire.send(&self.output).await?;
        self.output.clear();
        Ok(())
    }
}

/// Every broker must accept ids of up to 23 letters and digits.
fn new_client_id() -> String {
    format!("bench{:016x}", RandomState::new().hash_one(()))
}

fn length_of(text: &[u8]) -> Result<[u8; 2]> {
    Ok(u16::try_from(text.len())?.to_be_bytes())
}

fn put_packet(output: &mut Vec<u8>, first: u8, fields: &[&[u8]]) {
    output.push(first);
    encode_varint(fields.iter().map(|field| wide(field.len())).sum(), output);
    fields.iter().for_each(|field| output.put_slice(field));
}

/// Removes the first packet, and returns its first byte and its body. `None` when it is incomplete.
fn take_packet<'a>(input: &mut &'a [u8]) -> Result<Option<(u8, &'a [u8])>> {
    let Some((first, mut rest)) = input.split_first() else { return Ok(None) };
    let mut length = 0;
    for shift in [0, 7, 14, 21] {
        let Some(byte) = rest.split_off_first() else { return Ok(None) };
        length |= usize::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            let Some(body) = rest.split_off(..length) else { return Ok(None) };
            *input = rest;
            return Ok(Some((*first, body)));
        }
    }
    Err(unexpected(input))
}

/// The packet id and the payload.
fn split_publish(body: &[u8], qos: u8) -> Option<(&[u8], &[u8])> {
    let (topic_bytes, rest) = body.split_first_chunk()?;
    rest.get(usize::from(u16::from_be_bytes(*topic_bytes))..)?.split_at_checked(if qos > 0 { 2 } else { 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_is_complete_only_with_its_last_byte() {
        let mut packet = Vec::new();
        put_packet(&mut packet, PUBLISH, &[&[7; 200]]);
        for length in 0..packet.len() {
            assert_eq!(take_packet(&mut packet.split_at(length).0).unwrap(), None);
        }
        assert_eq!(take_packet(&mut &*packet).unwrap(), Some((PUBLISH, [7; 200].as_slice())));
    }
}

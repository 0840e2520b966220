//! The task that serves the TCP connection of one service instance. Its buffers are bounded.

use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use broky_client::{GroupError, GroupEvent, GroupMessage};
use broky_shell::say;
use bytes::BytesMut;
use futures_util::FutureExt as _;
use thiserror::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::MissedTickBehavior;

use super::Fanout;
use super::frames::{FrameError, Greeting, Record, take_ack, take_greeting};
use super::group::{EXTEND_EVERY, Membership, id_of, report};
use super::instance::{Acked, Action, Instance};
use super::slots::Slot;

/// Time limit for a new connection to send its first line: the id of a service instance, or a health check.
const GREETING_WITHIN: Duration = Duration::from_secs(10);
/// How long a health check waits for the daemon to become ready. Then the daemon closes the connection.
const READY_WITHIN: Duration = Duration::from_secs(30);
/// While this many bytes wait for the socket, the instance gets no further record.
const UNSENT_BYTES_MAX: usize = 256 << 10;
/// Size of the read buffer, which holds hundreds of acknowledgements.
const RECEIVED_BYTES: usize = 8 << 10;

/// Why a connection ended.
#[derive(Debug, Error)]
enum End {
    #[error("it closed the connection")]
    Closed,
    #[error("it closed the connection in the middle of a line or frame")]
    Truncated,
    #[error("a newer connection has its id")]
    Replaced,
    #[error("it no longer answers")]
    Silent,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("it sent no id within {GREETING_WITHIN:?}")]
    NoGreeting,
    #[error("its health check failed, because the daemon has no position in Kafka yet")]
    NotReady,
    #[error("it cannot join the group: {0}")]
    Group(#[from] GroupError),
}

impl End {
    /// The reason to report when the instance has closed the connection. `unread` is the input after the last whole
    /// frame.
    fn closed(unread: &[u8]) -> Self {
        if unread.is_empty() { Self::Closed } else { Self::Truncated }
    }

    /// Whether the connection ended in a normal way. Normal ends are logged only with `-v`.
    fn is_normal(&self) -> bool {
        match self {
            Self::Closed | Self::Replaced | Self::Silent | Self::Io(_) | Self::NotReady => true,
            Self::Truncated | Self::Frame(_) | Self::NoGreeting | Self::Group(_) => false,
        }
    }
}

/// Serves a connection until it ends.
pub(crate) async fn serve(fanout: &Fanout, mut stream: TcpStream) {
    let mut name = stream.peer_addr().map_or_else(|_| "a client".to_owned(), |address| address.to_string());
    let mut received = BytesMut::with_capacity(RECEIVED_BYTES);
    let greeting = tokio::time::timeout(GREETING_WITHIN, greet(&mut stream, &mut received));
    let end = match greeting.await.unwrap_or(Err(End::NoGreeting)) {
        Ok(Greeting::Ping) => match answer_ping(fanout, &mut stream).await {
            Ok(()) => return,
            Err(end) => end,
        },
        Ok(Greeting::Instance(id)) => {
            let id = String::from_utf8_lossy(&id).trim_end_matches('\r').to_owned();
            fanout.report(1, || format!("{id}: connected from {name}"));
            let slot = fanout.slots.take(&id);
            name.clone_from(&id);
            let mut connection = Connection::new(fanout, id, received);
            let Err(end) = connection.run(stream, slot).await;
            connection.suspend();
            end
        }
        Err(end) => end,
    };
    if end.is_normal() {
        fanout.report(1, || format!("{name}: disconnected: {end}"));
    } else {
        say!("fanout: {name}: disconnected: {end}");
    }
}

/// Answers a health check once the daemon is ready.
async fn answer_ping(fanout: &Fanout, stream: &mut TcpStream) -> Result<(), End> {
    tokio::time::timeout(READY_WITHIN, fanout.until_ready()).await.map_err(|_| End::NotReady)?;
    Ok(stream.write_all(b"+PONG\n").await?)
}

async fn greet(stream: &mut TcpStream, received: &mut BytesMut) -> Result<Greeting, End> {
    loop {
        if let Some(greeting) = take_greeting(received)? {
            return Ok(greeting);
        }
        if stream.read_buf(received).await? == 0 {
            return Err(End::closed(received));
        }
    }
}

struct Connection<'a> {
    fanout: &'a Fanout,
    id: String,
    weight: u32,
    instance: Instance<GroupMessage>,
    membership: Membership,
    received: BytesMut,
    /// Frames that are not yet written to the socket.
    unsent: BytesMut,
}

impl<'a> Connection<'a> {
    fn new(fanout: &'a Fanout, id: String, received: BytesMut) -> Self {
        let weight = fanout.weights.of(&id);
        Self {
            instance: Instance::new(Instant::now(), fanout.limits),
            membership: Membership::join(&fanout.group, &id, weight),
            unsent: BytesMut::new(),
            fanout,
            id,
            weight,
            received,
        }
    }

    /// Runs until the connection ends.
    async fn run(&mut self, mut stream: TcpStream, mut slot: Slot<'_>) -> Result<std::convert::Infallible, End> {
        stream.set_nodelay(true)?;
        let (mut reader, mut writer) = stream.split();
        let mut extension = tokio::time::interval(EXTEND_EVERY);
        extension.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        self.handle_received()?;
        loop {
            let next = self.instance.next_timeout().into();
            if timer.deadline() != next {
                timer.as_mut().reset(next);
            }
            let has_room = self.has_room();
            tokio::select! {
                () = slot.replaced() => return Err(End::Replaced),
                read = reader.read_buf(&mut self.received) => {
                    if read? == 0 {
                        return Err(End::closed(&self.received));
                    }
                    self.handle_received()?;
                }
                written = writer.write_buf(&mut self.unsent), if !self.unsent.is_empty() => drop(written?),
                event = self.membership.next(&self.fanout.group, &self.id, self.weight), if has_room => {
                    self.handle_event(event?);
                    self.take_ready()?;
                }
                () = &mut timer => {
                    // If this process was paused, the socket may hold acknowledgements that arrived in time. Read them
                    // before checking the deadlines.
                    if reader.try_read_buf(&mut self.received).is_ok_and(|bytes| bytes > 0) {
                        self.handle_received()?;
                    }
                    self.handle_timeout()?;
                }
                _ = extension.tick() => {
                    self.instance.records().for_each(GroupMessage::extend);
                    if let Membership::In(member) = &self.membership {
                        self.fanout.report_outage(member);
                    }
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        self.instance.has_room() && self.unsent.len() < UNSENT_BYTES_MAX
    }

    /// Takes the group's messages that are available without waiting, so that one write sends many records.
    fn take_ready(&mut self) -> Result<(), End> {
        while self.has_room() {
            let next = self.membership.next(&self.fanout.group, &self.id, self.weight).now_or_never();
            let Some(event) = next else { break };
            self.handle_event(event?);
        }
        Ok(())
    }

    fn handle_event(&mut self, event: GroupEvent) {
        let message = match event {
            GroupEvent::Message(message) => message,
            GroupEvent::Gap(gap) => return report(&gap),
        };
        let (id, attempt) = (id_of(&message), message.attempt());
        let record = Record::new(id, message.payload_bytes());
        if let Err(message) = self.instance.handle_record(Instant::now(), id, message) {
            // An acknowledgement of this id would be ambiguous: an unacknowledged record has the same id, or the id is
            // reserved for probes. Return the message to the group. Delay its redelivery, so that the other record is
            // acknowledged or has timed out by then.
            message.nack_after(self.fanout.limits.ack);
            return;
        }
        // `append` cannot fail, because a broky message is far smaller than the largest frame (2 GiB).
        record.append(&mut self.unsent);
        let level = if attempt > 1 { 2 } else { 3 };
        self.fanout.report(level, || {
            format!("{}: gets partition {}, offset {} (delivery {attempt})", self.id, id.partition, id.offset)
        });
    }

    fn handle_received(&mut self) -> Result<(), End> {
        let now = Instant::now();
        while let Some(id) = take_ack(&mut self.received)? {
            match self.instance.handle_ack(now, id) {
                Acked::Record(message) => message.ack(),
                Acked::Nothing => {}
                Acked::Resumed => {
                    self.fanout.report(1, || format!("{}: answers again", self.id));
                    self.membership = Membership::join(&self.fanout.group, &self.id, self.weight);
                }
            }
        }
        self.received.reserve(RECEIVED_BYTES);
        Ok(())
    }

    fn handle_timeout(&mut self) -> Result<(), End> {
        match self.instance.handle_timeout(Instant::now()) {
            None => {}
            Some(Action::Close) => return Err(End::Silent),
            // Skip the liveness probe while the send buffer is full. The instance is not reading, so repeated probes
            // would grow the buffer without limit.
            Some(Action::Ask) if self.unsent.len() >= UNSENT_BYTES_MAX => {}
            Some(Action::Ask) => drop(Record::ack_request().append(&mut self.unsent)),
            Some(Action::Suspend) => {
                let wait = self.fanout.limits.ack;
                self.fanout.report(1, || format!("{}: suspended: no acknowledgement within {wait:?}", self.id));
                self.suspend();
            }
        }
        Ok(())
    }

    /// Leaves the group, which then delivers the instance's records to other instances.
    fn suspend(&mut self) {
        // Dropping the records returns them to the group. Leave the group first, so that it does not redeliver them to
        // this instance.
        self.membership = Membership::Out;
        drop(self.instance.take_records());
    }
}
